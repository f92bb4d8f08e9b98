//! Tests for `--config-file`. The expected errors are etcd 3.7.5's for the same files.

use super::*;
use crate::discovery::{Credentials, Discovery};
use crate::tls::CertificateFilter;

/// Parses a configuration file with this content, alongside `arguments` and one environment
/// variable.
pub fn file(content: &str, arguments: &[&str]) -> Result<(Config, Vec<Notice>), EarlyExit> {
    saved(content.as_bytes(), arguments)
}

fn saved(content: &[u8], arguments: &[&str]) -> Result<(Config, Vec<Notice>), EarlyExit> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("etcd.yml");
    std::fs::write(&path, content).expect("written");
    let path = path.display().to_string();
    with(&[&["--config-file", &path], arguments].concat(), &[("ETCD_NAME", "variable")])
}

pub fn rejected(content: &str) -> String {
    match file(content, &[]) {
        Err(EarlyExit::Invalid(error)) => error.to_string(),
        other => panic!("{content:?} gave {other:?}"),
    }
}

#[test]
fn a_file_replaces_flags_and_variables() {
    let yaml = "\
name: 'a'
listen-client-urls: http://127.0.0.1:1
max-txn-ops: 7
grpc-keepalive-interval: 5000000000
strict-reconfig-check: false
log-outputs: [stdout, /a/b]
initial-cluster:
quota-backend-bytes: -1
";
    let (config, _) = file(yaml, &["--max-txn-ops=9", "--data-dir=x"]).expect("valid");
    assert_eq!((config.name.as_str(), config.data_dir), ("a", PathBuf::from("a.etcd")));
    assert_eq!(config.listen_client_urls[0].to_string(), "http://127.0.0.1:1");
    assert_eq!((config.max_txn_ops, config.quota_bytes), (7, -1));
    assert_eq!(config.keepalive_interval, Duration::from_secs(5));
    assert_eq!(config.log.outputs, ["stdout", "/a/b"]);
    let json = "{\n\t\"name\": \"a\",\n\t\"pre-vote\": true, \"max-txn-ops\": 8}";
    assert_eq!(file(json, &[]).expect("valid").0.max_txn_ops, 8);
    assert_eq!(file("", &[]).expect("valid").0.name, "default");
}

/// A single member tolerates its peer port being in use, unless the URLs were set explicitly.
#[test]
fn peer_urls_in_a_file_count_as_explicit() {
    let urls = "listen-peer-urls: http://127.0.0.1:1";
    assert!(file(urls, &[]).expect("valid").0.has_explicit_peer_urls);
    assert!(!file("", &[]).expect("valid").0.has_explicit_peer_urls);
}

#[test]
fn a_file_can_be_named_by_a_variable() {
    let environment = [("ETCD_CONFIG_FILE", "/no/such/file")];
    let Err(EarlyExit::Invalid(error)) = with(&[], &environment) else {
        panic!("expected an error")
    };
    assert!(error.to_string().starts_with("open /no/such/file: "), "{error}");
}

#[test]
fn flags_in_nested_sections_are_found() {
    let content = "socket-options: {reuse-port: true}";
    assert!(valid(content).reuse_port);
    let client = "{endpoints: [a, b], secure: {cacert: c}, auth: {username: 'u:p'}}";
    let content = format!("discovery-config: {{token: t, client: {client}}}");
    let Some(Discovery::Service(service)) = file(&content, &[]).expect("valid").0.discovery else {
        panic!("expected a discovery service");
    };
    assert_eq!(
        (service.token.as_str(), service.endpoints.len(), service.is_secure),
        ("t", 2, true)
    );
    assert_eq!(service.trusted_ca_file, Some("c".into()));
    assert_eq!(service.user, Some(Credentials { name: "u".into(), password: "p".into() }));
    let yaml = "\
listen-client-urls: https://127.0.0.1:1
listen-peer-urls: https://127.0.0.1:2
client-transport-security:
  cert-file:
  auto-tls: true
  client-cert-auth: true
  allowed-hostname: [a, b]
peer-transport-security: {cert-file: c, key-file: k, trusted-ca-file: ca, allowed-cn: [c]}
";
    let (config, _) = file(yaml, &[]).expect("valid");
    assert!(config.client_tls.client_cert_auth && !config.peer_tls.client_cert_auth);
    assert!(config.client_tls.auto && config.client_tls.pair.is_none());
    let names = |names: &[&str]| names.iter().map(ToString::to_string).collect();
    assert_eq!(config.client_tls.allowed, CertificateFilter::Hostnames(names(&["a", "b"])));
    assert_eq!(config.peer_tls.allowed, CertificateFilter::CommonNames(names(&["c"])));
}

#[test]
fn unknown_keys_only_warn() {
    let (_, notices) = file("name: a\nproxy: 'off'\n", &[]).expect("valid");
    let warned = notices.iter().filter(|notice| notice.level == Level::Warn);
    assert_eq!(
        warned.map(|notice| notice.value.as_str()).collect::<Vec<_>>(),
        ["ETCD_NAME", "proxy"]
    );
}

#[test]
fn invalid_file_values_are_rejected_with_etcds_messages() {
    let json = "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal ";
    let field = "into Go struct field configYAML.Config.";
    for (content, found, wanted) in [
        ("heartbeat-interval: x", "string", "heartbeat-interval of type uint"),
        ("heartbeat-interval: -5", "number -5", "heartbeat-interval of type uint"),
        ("heartbeat-interval: 1.5", "number 1.5", "heartbeat-interval of type uint"),
        ("name: true", "bool", "name of type string"),
        ("pre-vote: \"true\"", "string", "pre-vote of type bool"),
        ("log-outputs: stderr", "string", "log-outputs of type []string"),
        ("grpc-keepalive-interval: 10x", "string", "grpc-keepalive-interval of type time.Duration"),
    ] {
        assert_eq!(rejected(content), format!("{json}{found} {field}{wanted}"), "{content}");
    }
    assert_eq!(rejected("[1]"), format!("{json}array into Go value of type embed.configYAML"));
    assert!(rejected("name: [a").starts_with("error converting YAML to JSON: yaml: "));
    assert_eq!(
        rejected("listen-client-urls: foo"),
        "unexpected error setting up listen-client-urls: URL scheme must be http, https, unix, or \
         unixs: foo"
    );
    assert_eq!(
        rejected("election-timeout: 100"),
        "--election-timeout[100ms] should be at least as 5 times as --heartbeat-interval[100ms]"
    );
}

fn valid(content: &str) -> Config {
    file(content, &[]).unwrap_or_else(|stop| panic!("{content:?} gave {stop:?}")).0
}

#[test]
fn merge_key_precedence_matches_go_yaml() {
    let anchors = "a: &a {name: a}\nb: &b {name: b, max-txn-ops: 2}\nc: &c {<<: *b, name: c}\n";
    for (content, name, ops) in [
        ("<<: *b", "b", 2),
        ("<<: *b\nname: own", "own", 2),
        ("name: own\n<<: *b", "b", 2),
        ("<<: [*a, *b]", "a", 2),
        ("<<: *b\n<<: *a", "a", 2),
        ("<<: *c", "c", 2),
        ("<<: {name: inline}", "inline", 128),
        ("!!merge '<<': *a", "a", 128),
        ("'<<': *a", "default", 128),
        ("x: &k name\n*k : *k", "name", 128),
    ] {
        let config = valid(&format!("{anchors}{content}"));
        assert_eq!((config.name.as_str(), config.max_txn_ops), (name, ops), "{content}");
    }
    for content in ["<<: x", "<<:", "<<: [[{}]]"] {
        assert!(rejected(content).ends_with("sequence of maps as the value"), "{content}");
    }
}

#[test]
fn aliases_and_nesting_are_bounded() {
    let level = |n: usize| format!("a{}: &a{0} [{}]\n", n + 1, format!("*a{n},").repeat(9));
    let laughs = format!("a0: &a0 x\n{}", (0..12).map(level).collect::<String>());
    assert!(rejected(&laughs).ends_with("excessive aliasing"));
    assert!(rejected("a: &a [*a]").ends_with("contains itself"));
    let level = |n: usize| format!("a{}: &a{0} [*a{n}]\n", n + 1);
    let chain = format!("a0: &a0 x\n{}", (0..100).map(level).collect::<String>());
    for content in [chain, format!("a:\n  {}x", "- ".repeat(100_000))] {
        assert!(rejected(&content).ends_with("exceeded max depth of 64"));
    }
}

#[test]
fn scalars_have_the_types_of_yaml_1_1() {
    for (text, is_on) in
        [("yes", true), ("On", true), ("Y", true), ("!!bool 'true'", true), ("NO", false)]
    {
        assert_eq!(valid(&format!("enable-pprof: {text}")).profiles, is_on, "{text}");
    }
    for (text, bytes) in [
        ("8.589934592e+09", 8 << 30),
        ("8_589_934_592", 8 << 30),
        ("0x200000000", 8 << 30),
        ("0100", 64),
        ("1e3", 1000),
        ("-1.0", -1),
        ("!!int '7'", 7),
    ] {
        assert_eq!(valid(&format!("quota-backend-bytes: {text}")).quota_bytes, bytes, "{text}");
    }
    for (text, name) in
        [("!!str 7", "7"), ("!mine yes", "yes"), ("!!binary YQ==", "a"), ("1.2.3", "1.2.3")]
    {
        assert_eq!(valid(&format!("name: {text}")).name, name, "{text}");
    }
    assert!(rejected("enable-pprof: 'yes'").ends_with("of type bool"));
    assert!(rejected("enable-pprof: !!bool 7").ends_with("as a !!bool"));
}

#[test]
fn keys_are_matched_and_overridden_as_in_etcd() {
    for content in [
        "NAME: a",
        "name:\ta",
        "name: >-\n  a",
        "\u{feff}name: a",
        "name: b\nname: a",
        "name: a\nName: b",
        "name: a\n---\nname: b",
    ] {
        assert_eq!(valid(content).name, "a", "{content}");
    }
    let content = "\
listen-client-urls: https://127.0.0.1:1
Client-Transport-Security: {Auto-TLS: true, Client-Cert-Auth: true, allowed-cn: ['Acme, Inc.']}
client-cert-auth: false
ClientTLSInfo: {CRLFile: revoked}
auth-token: ''
watch-progress-notify-interval: 7000000000
experimental-watch-progress-notify-interval: 1000000000
experimental-corrupt-check-time: 10m
";
    let config = valid(content);
    assert!(config.client_tls.client_cert_auth);
    assert_eq!(
        config.client_tls.allowed,
        CertificateFilter::CommonNames(vec!["Acme, Inc.".to_owned()])
    );
    assert_eq!(config.client_tls.crl_file, Some("revoked".into()));
    assert_eq!(config.auth_token, AuthToken::None);
    assert_eq!(config.watch_progress_interval, Duration::from_secs(7));
}

#[test]
fn a_file_is_read_however_it_was_saved() {
    let clean = file("name: a\ndata-dir: b\n", &[]).expect("valid").0;
    let text = "\u{feff}name: a\r\n\u{feff}data-dir: b\r\n";
    let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    for bytes in [text.as_bytes(), &little, &big] {
        assert_eq!(saved(bytes, &[]).expect("valid").0, clean);
    }
}

#[test]
fn an_invisible_character_does_not_turn_a_key_into_an_unknown_one() {
    for line in ["\u{a0}data-dir: b", "data-dir\u{200b}: b", "data-dir:\u{a0}b"] {
        let text = rejected(&format!("name: a\n{line}\n"));
        assert!(text.contains("line 2 has the invisible character U+"), "{text}");
    }
    assert!(file("# a\u{a0}comment\nfollow-password: a\u{a0}b", &[]).is_ok());
}
