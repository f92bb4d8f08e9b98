//! Tests for parsing command lines and environment variables.

use std::time::Duration;

use super::*;

mod etcd;
mod file;
mod ignored;
mod tls;
mod unused_input;

fn with(
    arguments: &[&str],
    environment: &[(&str, &str)],
) -> Result<(Config, Vec<Notice>), EarlyExit> {
    let own = |text: &&str| (*text).to_owned();
    read(
        arguments.iter().map(own),
        environment.iter().map(|(name, value)| (own(name), own(value))),
        4,
    )
}

fn config(arguments: &[&str]) -> Config {
    with(arguments, &[]).expect("a valid command line").0
}

fn invalid(arguments: &[&str]) -> String {
    match with(arguments, &[]) {
        Err(EarlyExit::Invalid(error)) => error.to_string(),
        other => panic!("{arguments:?} gave {other:?}"),
    }
}

/// Returns the first line of the usage error for an invalid command line.
fn usage(arguments: &[&str]) -> String {
    match with(arguments, &[]) {
        Err(EarlyExit::Usage(text)) => {
            let (line, rest) = text.split_once('\n').expect("a line and the usage");
            assert_eq!(rest, help::USAGE);
            line.to_owned()
        }
        other => panic!("{arguments:?} gave {other:?}"),
    }
}

#[test]
fn defaults_match_etcd() {
    let config = config(&[]);
    assert_eq!(config.name, "default");
    assert_eq!(config.data_dir, PathBuf::from("default.etcd"));
    assert_eq!(config.wal_dir, PathBuf::from("default.etcd/member/wal"));
    assert_eq!(config.listen_client_urls[0].to_string(), "http://localhost:2379");
    assert_eq!(config.max_request_bytes, 1_572_864);
    assert_eq!(config.max_txn_ops, 128);
    assert_eq!(config.max_concurrent_streams, u32::MAX);
    assert_eq!(config.quota_bytes, 2 << 30);
    assert_eq!(config.keepalive_interval, Duration::from_secs(7200));
    assert_eq!(config.watch_progress_interval, Duration::from_secs(600));
    assert_eq!(config.log, LogConfig::default());
    assert_eq!((config.cores, config.lanes), (4, None));
}

#[test]
fn zero_has_etcds_meaning() {
    let config = config(&[
        "--max-concurrent-streams=0",
        "--warning-unary-request-duration=0",
        "--grpc-keepalive-timeout=0",
        "--quota-backend-bytes=0",
        "--auth-token-ttl=0",
        "--watch-progress-notify-interval=0",
    ]);
    assert_eq!(config.watch_progress_interval, Duration::from_secs(600));
    assert_eq!(config.max_concurrent_streams, u32::MAX);
    assert_eq!(config.slow_request, Duration::from_millis(300));
    assert_eq!(config.keepalive_interval, Duration::ZERO, "no client is disconnected");
    assert_eq!(config.quota_bytes, 2 << 30);
    assert_eq!(config.auth_token_ttl, Duration::from_secs(300));
}

#[test]
fn every_go_flag_syntax_is_accepted() {
    for arguments in [
        &["--name", "a"][..],
        &["-name", "a"],
        &["--name=a"],
        &["-name=a"],
        &["--name", "b", "-name", "a"],
        &["--pre-vote", "--name=a"],
        &["--pre-vote=false", "-name", "a"],
    ] {
        assert_eq!(config(arguments).name, "a", "{arguments:?}");
    }
    assert_eq!(config(&["--name", "-x"]).name, "-x", "a value may begin with a dash");
    assert_eq!(config(&["--name="]).name, "");
    assert_eq!(config(&["--name", "n"]).data_dir, PathBuf::from("n.etcd"));
    assert_eq!(config(&["--data-dir", "d", "--wal-dir=w"]).wal_dir, PathBuf::from("w"));
}

#[test]
fn a_control_character_in_a_path_or_a_name_is_an_error() {
    for flag in ["data-dir", "wal-dir", "name", "initial-cluster-token", "log-outputs", "audit-log"]
        .into_iter()
        .chain(["follow-user", "discovery-user"])
    {
        for value in ["a\r", "a\nb", "\u{1b}[2J", "a\u{9b}"] {
            let text = invalid(&[&format!("--{flag}={value}")]);
            assert!(text.starts_with(&format!("--{flag} has a control character")), "{text}");
            assert!(!text.contains(char::is_control), "{text:?}");
        }
    }
    assert!(with(&[], &[("ETCD_DATA_DIR", "data\r")]).is_err());
    assert!(invalid(&["--listen-metrics-urls=unix://a\rb"]).contains("control character"));
    assert!(!invalid(&["--follow-user=a\r:secret"]).contains("secret"));
    assert!(with(&["--follow-user=a:b\r", "--follow-password=\t"], &[]).is_ok());
    assert_eq!(config(&["--name=é 名"]).name, "é 名");
}

#[test]
fn the_byte_order_mark_of_an_environment_file_hides_no_variable() {
    let (config, _) = with(&[], &[("\u{feff}ETCD_DATA_DIR", "data")]).expect("valid");
    assert_eq!(config.data_dir, PathBuf::from("data"));
}

#[test]
fn usage_errors_match_go() {
    assert_eq!(usage(&["--nope"]), "flag provided but not defined: -nope");
    assert_eq!(usage(&["-nope=3"]), "flag provided but not defined: -nope");
    assert_eq!(usage(&["-x"]), "flag provided but not defined: -x");
    assert_eq!(usage(&["--name"]), "flag needs an argument: -name");
    assert_eq!(
        usage(&["--heartbeat-interval=x"]),
        "invalid value \"x\" for flag -heartbeat-interval: parse error"
    );
    assert_eq!(
        usage(&["--max-request-bytes", "-1"]),
        "invalid value \"-1\" for flag -max-request-bytes: parse error"
    );
    assert_eq!(
        usage(&["--max-txn-ops", "99999999999999999999999"]),
        "invalid value \"99999999999999999999999\" for flag -max-txn-ops: value out of range"
    );
    assert_eq!(
        usage(&["--pre-vote=maybe"]),
        "invalid boolean value \"maybe\" for -pre-vote: parse error"
    );
    assert_eq!(
        usage(&["--initial-cluster-state=foo"]),
        "invalid value \"foo\" for flag -initial-cluster-state: invalid value"
    );
    assert_eq!(
        usage(&["--listen-client-urls", "127.0.0.1:2379"]),
        "invalid value \"127.0.0.1:2379\" for flag -listen-client-urls: parse \
         \"127.0.0.1:2379\": first path segment in URL cannot contain colon"
    );
}

#[test]
fn stray_arguments_are_reported() {
    assert_eq!(invalid(&["foo"]), "\"foo\" is not a valid flag");
    assert_eq!(invalid(&["--pre-vote", "false"]), "\"false\" is not a valid flag");
    assert_eq!(invalid(&["--name", "a", "foo", "--nope"]), "\"foo\" is not a valid flag");
}

#[test]
fn invalid_values_are_rejected_with_etcds_messages() {
    assert_eq!(
        invalid(&["--election-timeout", "200"]),
        "--election-timeout[200ms] should be at least as 5 times as --heartbeat-interval[100ms]"
    );
    assert_eq!(
        invalid(&["--election-timeout", "60000"]),
        "--election-timeout[60000ms] is too long, and should be set less than 50000ms"
    );
    assert_eq!(
        invalid(&["--heartbeat-interval", "0"]),
        "--heartbeat-interval must be >0 (set to 0ms)"
    );
    assert_eq!(
        invalid(&["--listen-client-urls", "http://127.0.0.1:1"]),
        "--advertise-client-urls is required when --listen-client-urls is set explicitly"
    );
    let named = ["--listen-client-urls=http://example.com:1", "--advertise-client-urls=http://a:1"];
    assert_eq!(invalid(&named), "expected IP in URL for binding (http://example.com:1)");
    assert_eq!(
        invalid(&["--log-format", "x"]),
        "unknown log format: x, supported values json, console"
    );
    assert_eq!(invalid(&["--log-level", "foo"]), "unrecognized level: \"foo\"");
    assert_eq!(
        invalid(&["--initial-cluster", "a=foo"]),
        "error setting up initial cluster: URL scheme must be http, https, unix, or unixs: foo"
    );
    assert_eq!(invalid(&["--cores", "1025"]), "--cores[1025] must be between 0 and 1024");
    assert_eq!(invalid(&["--min-shards", "0"]), "--min-shards[0] must be between 1 and 1024");
    let bytes = "--checkpoint-wal-bytes[0] must be between 32768 and 18446744073709551615";
    assert_eq!(invalid(&["--checkpoint-wal-bytes", "0"]), bytes);
    let iops = "--disk-iops[99] must be between 100 and 10000000";
    assert_eq!(invalid(&["--disk-iops", "99"]), iops);
    let years = "--self-signed-cert-validity[8000] must be between 0 and 7900";
    assert_eq!(invalid(&["--self-signed-cert-validity", "8000"]), years);
    assert_eq!(invalid(&["--lanes", "257"]), "--lanes[257] must be between 0 and 256");
}

#[test]
fn flags_override_cored_variables_which_override_etcd_variables() {
    let both = [("ETCD_NAME", "etcd"), ("CORED_NAME", "cored")];
    let name = |arguments: &[&str], environment: &[(&str, &str)]| {
        with(arguments, environment).expect("valid").0.name
    };
    assert_eq!(name(&[], &both[..1]), "etcd");
    assert_eq!(name(&[], &both), "cored");
    assert_eq!(name(&["--name", "flag"], &both), "flag");
    assert_eq!(name(&[], &[("ETCD_NAME", "")]), "default", "empty means unset");
}

#[test]
fn unknown_variables_only_warn() {
    let environment = [
        ("ETCD_FOO", "bar"),
        ("ETCD_CORES", "2"),
        ("CORED_CORES", "1"),
        ("ETCD_VERSION", "3.7"),
        ("HOME", "/"),
    ];
    let (config, notices) = with(&["--name", "n"], &environment).expect("valid");
    assert_eq!(config.cores, 1);
    let warned: Vec<_> = notices
        .iter()
        .filter(|notice| notice.level == Level::Warn)
        .map(|notice| (notice.text, notice.value.as_str()))
        .collect();
    let text = "unrecognized environment variable";
    assert_eq!(warned, [(text, "ETCD_CORES"), (text, "ETCD_FOO")]);
}

#[test]
fn secrets_never_appear_in_messages() {
    const SECRET: &str = "77001";
    for flag in flag::SECRETS {
        let (long, short) = (format!("--{flag}"), format!("-{flag}={SECRET}"));
        let variable = format!("ETCD_{}", flag.replace('-', "_").to_uppercase());
        let endpoint = ["--discovery-endpoints=http://h:1", "--discovery-token=t"];
        let value = format!("ann:{SECRET}");
        let flags = [&endpoint[..], &[&*long, &*value, "--name=n"]].concat();
        let environment = [(&*variable, &*value), ("ETCD_ROOT_PASSWORD", SECRET)];
        for (flags, environment) in
            [(&flags[..], &environment[1..]), (&endpoint[..], &environment[..])]
        {
            let (config, notices) = with(flags, environment).expect("valid");
            assert!(!format!("{config:?} {notices:?}").contains(SECRET), "{config:?} {notices:?}");
        }
        let wrong = [&flags[..], &["--election-timeout=x"]].concat();
        assert!(!format!("{:?}", with(&wrong, &environment)).contains(SECRET));
        // A number where a string is expected.
        let rejection = file::rejected(&format!("{flag}: {SECRET}"));
        assert!(rejection.contains(flag) && !rejection.contains(SECRET), "{rejection}");

        let flags = ["cored", &*long, SECRET, "--pre-vote", &*short, "--name", "n"];
        let shown = without_secrets(flags.map(str::to_owned));
        let short = format!("-{flag}=…");
        assert_eq!(shown, ["cored", &*long, "…", "--pre-vote", &*short, "--name", "n"]);
    }
}

#[test]
fn a_malformed_variable_is_reported_by_name() {
    let stop = with(&[], &[("ETCD_HEARTBEAT_INTERVAL", "zz")]).expect_err("no number");
    let EarlyExit::Invalid(error) = stop else { panic!("{stop:?}") };
    assert_eq!(error.to_string(), "invalid value \"zz\" for ETCD_HEARTBEAT_INTERVAL: parse error");
}

#[test]
fn an_advertised_url_from_the_environment_counts_as_given() {
    let listen = ["--listen-client-urls", "http://0.0.0.0:1"];
    assert!(with(&listen, &[("ETCD_ADVERTISE_CLIENT_URLS", "http://h:1")]).is_ok());
}

#[test]
fn urls_have_a_scheme_a_host_and_a_port() {
    let listen = |urls: &str| {
        usage(&["--initial-advertise-peer-urls", urls])
            .split_once(": ")
            .expect("a reason")
            .1
            .to_owned()
    };
    assert_eq!(listen("ftp://h:1"), "URL scheme must be http, https, unix, or unixs: ftp://h:1");
    assert_eq!(listen("http://h"), "URL address does not have the form \"host:port\": http://h");
    assert_eq!(
        listen("http://h:70000"),
        "URL address does not have the form \"host:port\": http://h:70000"
    );
    assert_eq!(listen("http://h:1/p"), "URL must not contain a path: http://h:1/p");
    let config = config(&["--advertise-client-urls", "http://[::1]:2, http://b:1,unix:///s"]);
    let urls: Vec<String> = config.advertise_client_urls.iter().map(Url::to_string).collect();
    assert_eq!(urls, ["http://[::1]:2", "http://b:1", "unix:///s"].map(str::to_owned).sorted());
    assert!(config.advertise_client_urls.iter().any(|url| url.address().is_some()));
}

/// URLs are kept sorted by scheme, host and port.
trait SortedUrls {
    fn sorted(self) -> Self;
}

impl<const N: usize> SortedUrls for [String; N] {
    fn sorted(mut self) -> Self {
        self.sort();
        self
    }
}

#[test]
fn durations_are_parsed_as_in_go() {
    let parse = |text: &str| {
        with(&["--grpc-keepalive-timeout", text], &[]).map(|(config, _)| config.keepalive_timeout)
    };
    assert_eq!(parse("1h30m"), Ok(Duration::from_secs(5400)));
    assert_eq!(parse("1.5s"), Ok(Duration::from_millis(1500)));
    assert_eq!(parse("100us"), Ok(Duration::from_micros(100)));
    assert_eq!(parse("0"), Ok(Duration::ZERO));
    assert_eq!(parse("-1s"), Ok(Duration::ZERO));
    for wrong in ["", "1", "s", "1x", "--1s", "1s2", "99999999999h", "."] {
        assert!(parse(wrong).is_err(), "{wrong:?}");
    }
}

#[test]
fn integers_are_parsed_as_in_go() {
    let ops = |text: &str| with(&["--max-txn-ops", text], &[]).map(|(it, _)| it.max_txn_ops);
    for (text, number) in
        [("0", 0), ("0x1F", 31), ("0o17", 15), ("017", 15), ("0b11", 3), ("1_000", 1000)]
    {
        assert_eq!(ops(text), Ok(number), "{text}");
    }
    for wrong in ["", "0x", "08", "_1", "1_", "1__0", "0x+1", "1e3"] {
        assert!(ops(wrong).is_err(), "{wrong:?}");
    }
}

#[test]
fn log_outputs_are_deduplicated() {
    let outputs = |list: &str| config(&["--log-outputs", list]).log.outputs;
    assert_eq!(outputs("default"), ["stderr"]);
    assert_eq!(outputs("stdout,default,stderr,/a/b"), ["stdout", "stderr", "/a/b"]);
}

#[test]
fn rotation_needs_one_file_and_valid_json() {
    let flags = |outputs, json| {
        ["--enable-log-rotation", "--log-outputs", outputs, "--log-rotation-config-json", json]
    };
    let json = r#"{"MaxSize": 2, "maxage": 1, "maxbackups": -1, "compress": true, "other": 1}"#;
    let expected = Rotation {
        size_bytes_max: 2 << 20,
        age_max: Some(Duration::from_secs(86_400)),
        backups_max: None,
        local_time: false,
        compress: true,
    };
    assert_eq!(config(&flags("stderr,a", json)).log.rotation, Some(expected));
    for outputs in ["default", "a,b"] {
        assert!(invalid(&flags(outputs, json)).contains("requires a single file path"));
    }
    for json in ["", "[]", r#"{"maxsize": "1"}"#, r#"{"compress": 1}"#] {
        assert!(invalid(&flags("a", json)).starts_with("invalid log rotation config"), "{json}");
    }
    assert_eq!(config(&["--log-rotation-config-json=x"]).log.rotation, None);
}

#[test]
fn help_and_version_print_without_starting() {
    for arguments in [["--help"], ["-h"], ["-help"]] {
        let Err(EarlyExit::Print(text)) = with(&arguments, &[]) else { panic!("{arguments:?}") };
        for flag in table::flags() {
            let name = format!("--{}", flag.name);
            assert!(text.split_whitespace().any(|word| word == name), "{name}");
        }
    }
    let Err(EarlyExit::Print(text)) = with(&["--version"], &[]) else { panic!("no version") };
    assert!(text.starts_with("etcd Version: 3.7.5\n"));
    assert!(text.contains(&format!("cored Version: {VERSION}\n")));
}

#[test]
fn flags_have_unique_names_and_valid_defaults() {
    let mut names: Vec<_> = table::flags().map(|flag| flag.name).collect();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), table::flags().count(), "duplicate flag name");
    for flag in table::flags() {
        assert_eq!(value::check(flag.form, flag.default), Ok(()), "default of {}", flag.name);
    }
}

#[test]
fn retention_accepts_hours_durations_or_revisions() {
    let kept = |arguments: &[&str]| config(arguments).auto_compaction;
    let retention = "--auto-compaction-retention";
    assert_eq!(kept(&[]), None);
    assert_eq!(kept(&[retention, "0s"]), None);
    let hours = |hours: u64| Some(Retention::Period { ms: hours * 3_600_000 });
    assert_eq!(kept(&[retention, "1"]), hours(1));
    assert_eq!(kept(&[retention, "72h"]), hours(72));
    assert_eq!(kept(&[retention, "500ms"]), Some(Retention::Period { ms: 500 }));
    let revision = "--auto-compaction-mode=revision";
    assert_eq!(kept(&[revision, retention, "1000"]), Some(Retention::Revisions(1000)));
    assert_eq!(kept(&[revision]), None);
    let rejected = |value: &str| {
        format!("error parsing CompactionRetention: time: invalid duration {value:?}")
    };
    for value in ["x", "-5", "-5h"] {
        assert_eq!(invalid(&[retention, value]), rejected(value));
    }
    assert_eq!(kept(&[retention, ""]), None);
    assert_eq!(kept(&[revision, retention, "1s"]), Some(Retention::Revisions(1_000_000_000)));
    assert_eq!(invalid(&["--auto-compaction-mode=foo"]), "unknown auto-compaction-mode \"foo\"");
    let undefined = &["--auto-compaction-mode=", retention, "5"];
    assert_eq!(invalid(undefined), "undefined auto-compaction-mode");
}

#[test]
fn the_effective_quota_is_logged() {
    let noted = |bytes: &str| {
        let (config, notices) =
            with(&["--name=n", "--quota-backend-bytes", bytes], &[]).expect("ok");
        let notices = notices.into_iter().filter(|notice| notice.key == "quota-size-bytes");
        (config.quota_bytes, notices.map(|notice| (notice.level, notice.text)).collect::<Vec<_>>())
    };
    let info = |text| (Level::Info, text);
    assert_eq!(noted("0"), (2 << 30, vec![]), "it is logged once the file system is known");
    assert_eq!(noted("-1"), (-1, vec![info("disabled backend quota")]));
    assert_eq!(noted("17179869184"), (16 << 30, vec![info("enabled backend quota")]));
    assert!(config(&[]).scales_quota && config(&["--quota-backend-bytes=0"]).scales_quota);
    assert!(!config(&["--quota-backend-bytes=2147483648"]).scales_quota);
}

#[test]
fn bootstrap_methods_are_mutually_exclusive() {
    let several = "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
                   \"discovery-endpoints\" or \"discovery-srv\"";
    let service = ["--discovery-token=t", "--discovery-endpoints=a:1,b:2"];
    for more in ["--discovery-srv=a.example", "--initial-cluster=default=http://localhost:1"] {
        assert_eq!(invalid(&[service[0], service[1], more]), several);
    }
    for one in service {
        assert_eq!(invalid(&[one]), "both --discovery-token and --discovery-endpoints must be set");
    }
    assert_eq!(
        invalid(&[service[0], "--discovery-endpoints=a:1,,"]),
        "--discovery-endpoints must not contain empty endpoints"
    );
    let domain = config(&["--discovery-srv=a.example", "--discovery-srv-name=x"]).discovery;
    let (domain_name, service_name) = ("a.example".to_owned(), "x".to_owned());
    assert_eq!(domain, Some(discovery::Discovery::Dns { domain: domain_name, service_name }));
}

#[test]
fn a_public_key_alone_implies_an_external_issuer() {
    for (options, expected) in [
        ("pub-key=a", true),
        ("pub-key=a,priv-key=", true),
        ("pub-key=a,priv-key=b", false),
        ("priv-key=b", false),
        ("priv-key=b,external-issuer=true", true),
    ] {
        let flag = format!("--auth-token=jwt,sign-method=RS256,{options}");
        let crate::AuthToken::Jwt(jwt) = config(&[&flag]).auth_token else { panic!("{flag}") };
        assert_eq!(jwt.has_external_issuer, expected, "{options}");
    }
}

#[test]
fn by_default_no_hosts_and_no_origins_are_listed() {
    let allowed = |arguments: &[&str]| {
        let Config { cors, host_whitelist, .. } = config(arguments);
        (cors.join(" "), host_whitelist.join(" "))
    };
    assert_eq!(allowed(&[]), (String::new(), String::new()));
    let some = allowed(&["--cors=http://a:1,http://b:2", "--host-whitelist=a,b"]);
    assert_eq!(some, ("http://a:1 http://b:2".to_owned(), "a b".to_owned()));
    assert_eq!(allowed(&["--cors=*", "--host-whitelist=a,*"]), ("*".to_owned(), "a *".to_owned()));
    let rejected =
        "invalid value \"a\" for flag -cors: URL scheme must be http, https, unix, or unixs: a";
    assert_eq!(usage(&["--cors=a"]), rejected);
}
