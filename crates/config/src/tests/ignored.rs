//! Tests for ignored settings: the member starts unless its security would be weakened.

use super::file::file;
use super::*;

/// TLS for clients and peers, without client authentication. Appended keys go into the client
/// section.
const OPEN: &str = "\
listen-client-urls: https://127.0.0.1:1
listen-peer-urls: https://127.0.0.1:2
peer-transport-security: {cert-file: c, key-file: k}
client-transport-security:
  cert-file: c
  key-file: k
";

/// Returns the name of the setting that prevents startup.
fn rejected(outcome: Result<(Config, Vec<Notice>), EarlyExit>) -> Option<String> {
    match outcome {
        Ok(_) => None,
        Err(EarlyExit::Invalid(Error::Ignored { name, .. })) => Some(name),
        Err(other) => panic!("{other:?}"),
    }
}

#[test]
fn an_ignored_security_key_prevents_startup() {
    for more in [
        "  client-cert-auht: true",
        "  client_cert_auth: 'yes'",
        "  clientCertAuth: true",
        "  ca-file: ca",
        "  trusted-ca: ca",
        "  allowed-cns: [a]",
        "  revoked: list",
        "  tls-min-version: TLS1.3",
        "  nested: {client-cert-auth: true}",
        "  '<<': {client-cert-auth: true}",
        "  client-cert-auth: true\n  client-cert-auth: false",
        "  Client-Cert-Auth: true\n  client-cert-auth: false",
        "  client-cert-auth: true\n  <<: {client-cert-auth: false}",
        "  client-cert-auth: false\nclient-cert-auth: true",
        "  trusted-ca-file: ca\nclient-transport-security: {cert-file: c, key-file: k}",
        "  <<: &tls {trusted-ca-file: ca}\npeer-transport-securty: *tls",
        "  <<: {trusted-ca-file: &ca ca}\npeer-security: &tls {ca-file: *ca}\nx: *tls",
        "  trusted-ca-file: ca\ntransport-security: {trusted-ca-file: ca}",
        "client-transport-securty: {client-cert-auth: true}",
        "client-transport-security.client-cert-auth: true",
        "unused: &tls {client-cert-auth: true}",
        "ClientTLSInfo: {AllowedCN: a}",
        "allowed-cn: [a]",
        "cipher-suite: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256]",
        "host_whitelist: a",
        "enable_grpc_gateway: no",
        "enable-auth: true",
        "---\nclient-transport-security: {client-cert-auth: true}",
    ] {
        assert!(rejected(file(&format!("{OPEN}{more}"), &[])).is_some(), "{more}");
    }
    let url = "listen-client-url: https://127.0.0.1:1";
    assert_eq!(rejected(file(url, &[])).as_deref(), Some("listen-client-url"));
}

#[test]
fn a_harmless_ignored_key_only_warns() {
    for more in [
        "  ca-file:",
        "  ca-file: ''",
        "  client-cert-auht: false",
        "  skip-client-san-verification: true",
        "  trusted-ca-file: ca\n  ca-file: ca\n  client_cert_auth: true",
        "  client-cert-auth: false\n  client-cert-auth: true\n  allowed-cn: [a]",
        "  <<: {client-cert-auth: true}\n  client-cert-auth: false",
        "x-tls: &tls {trusted-ca-file: ca}\npeer-transport-security: {<<: *tls, cert-file: c, key-file: k}",
        "certificates: {client-cert: &c c}\nname: *c",
        "enable-v2: true\ndebug: false\nlog-package-levels: etcdmain=DEBUG",
        "auth-token-ttl: 1\nauth-token-ttl: 2\ntls-max-version: TLS1.3\ntls-max-version: TLS1.3",
        "---\n",
    ] {
        assert_eq!(rejected(file(&format!("{OPEN}{more}"), &[])), None, "{more}");
    }
}

#[test]
fn an_ignored_restriction_prevents_startup_without_tls_too() {
    let key = "client-cert-auht";
    assert_eq!(rejected(file(&format!("{key}: true"), &[])).as_deref(), Some(key));
    let flag = "--client-cert-auth";
    assert_eq!(rejected(file("name: a", &[flag])).as_deref(), Some(flag));
    let variable = "ETCD_PEER_CA_FILE";
    assert_eq!(rejected(with(&[], &[(variable, "ca")])).as_deref(), Some(variable));
}

#[test]
fn flags_stricter_than_the_config_file_prevent_startup() {
    for flag in ["--client-cert-auth=true", "--peer-trusted-ca-file=ca"] {
        assert_eq!(rejected(file(OPEN, &[flag])).as_deref(), flag.split('=').next());
    }
    assert_eq!(rejected(file("cors: '*'", &["--cors=http://a:1"])).as_deref(), Some("--cors"));
    assert_eq!(rejected(file(OPEN, &["--cors=http://a:1"])), None, "no origin is listed");
    let harmless = ["--name=a", "--client-cert-auth=false", "--cert-file=x", "--cors=*"];
    assert_eq!(rejected(file(OPEN, &harmless)), None);
    let protected = format!("{OPEN}  trusted-ca-file: ca");
    assert_eq!(rejected(file(&protected, &["--client-cert-auth", "--trusted-ca-file=x"])), None);
}

#[test]
fn an_ignored_security_variable_prevents_startup() {
    let flags = [
        "--listen-client-urls=https://127.0.0.1:1",
        "--advertise-client-urls=https://127.0.0.1:1",
        "--auto-tls",
        "--client-cert-auth=false",
    ];
    for name in
        ["ETCD_CLIENT_CERT_AUTH", "ETCD_CLIENT_CERTS_AUTH", "ETCD_CA_FILE", "CORED_TRUSTED_CA"]
    {
        assert_eq!(rejected(with(&flags, &[(name, "true")])).as_deref(), Some(name));
    }
    for name in ["ETCD_ROOT_PASSWORD", "ETCD_SSL_DIR", "ETCD_CERT", "ETCD_CLIENT_SERVICE_PORT"] {
        assert_eq!(rejected(with(&flags, &[(name, "x")])), None, "{name}");
    }
}
