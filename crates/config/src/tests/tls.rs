//! Tests for the TLS flags. The expected errors are etcd 3.7.5's for the same flags.

use super::*;
use crate::tls::{Pair, Version};

#[test]
fn tls_flag_errors_match_etcd() {
    for (arguments, text) in [
        (
            &["--tls-min-version=TLS1.1"][..],
            "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)",
        ),
        (
            &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (
            &["--tls-min-version=TLS1.3", "--cipher-suites=TLS_AES_128_GCM_SHA256"],
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
        (&["--cipher-suites=nope"], "unexpected TLS cipher suite \"nope\""),
        (&["--cert-file=c"], "KeyFile and CertFile must both be present[key: , cert: c]"),
        (
            &["--peer-client-key-file=k"],
            "ClientKeyFile and ClientCertFile must both be present or both absent: key: k, cert: ]",
        ),
        (
            &["--peer-cert-allowed-cn=a,b", "--peer-cert-allowed-hostname=c"],
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[\"a\" \"b\"], hostnames=[\"c\"])",
        ),
        (
            &["--auto-tls", "--self-signed-cert-validity=0"],
            "selfSignedCertValidity is invalid,it should be greater than 0",
        ),
        (
            &["--listen-metrics-urls=https://127.0.0.1:1"],
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
        ),
        (
            &["--listen-peer-urls=https://127.0.0.1:1"],
            "cannot listen on TLS for 127.0.0.1:1: KeyFile and CertFile are not presented",
        ),
        (
            &["--listen-client-http-urls=http://localhost:2379"],
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url \
             http://localhost:2379",
        ),
    ] {
        assert_eq!(invalid(arguments), text, "{arguments:?}");
    }
    let secure =
        ["--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://a:1"];
    assert_eq!(
        invalid(&secure),
        "TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:1 \
         with HTTPS scheme"
    );
    assert!(with(&[&secure[..], &["--auto-tls"]].concat(), &[]).is_ok());
}

#[test]
fn client_and_peer_tls_flags_are_separate() {
    let config = config(&[
        "--listen-client-urls=https://127.0.0.1:1",
        "--advertise-client-urls=https://127.0.0.1:1",
        "--trusted-ca-file=ca",
        "--cert-file=c",
        "--key-file=k",
        "--client-crl-file=r",
        "--peer-cert-file=pc",
        "--peer-key-file=pk",
        "--peer-crl-file=pr",
        "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
        "--tls-max-version=TLS1.2",
    ]);
    let pair = |cert: &str, key: &str| Some(Pair { cert_file: cert.into(), key_file: key.into() });
    let (clients, members) = (config.client_tls, config.peer_tls);
    assert_eq!((clients.pair, members.pair), (pair("c", "k"), pair("pc", "pk")));
    assert_eq!((clients.crl_file, members.crl_file), (Some("r".into()), Some("pr".into())));
    assert_eq!((clients.min, clients.max), (Version::Tls12, Version::Tls12));
    assert_eq!((clients.cipher_suites.len(), members.cipher_suites.len()), (2, 2));
}

const CLIENT_TLS: &str = "--listen-client-urls=https://127.0.0.1:1,http://127.0.0.1:2 \
    --advertise-client-urls=https://a:1 --cert-file=c --key-file=k";
const METRICS_TLS: &str = "--listen-metrics-urls=https://127.0.0.1:1 --cert-file=c --key-file=k";
const HTTP_TLS: &str = "--listen-client-http-urls=https://127.0.0.1:1 --cert-file=c --key-file=k";
const PEER_PAIR: &str = "--peer-cert-file=c --peer-key-file=k";
const PEER_URLS: &str = "--listen-peer-urls=https://127.0.0.1:3,http://127.0.0.1:4";

#[test]
fn tls_flags_cause_warnings_for_each_plaintext_url() {
    let flags = format!(
        "{CLIENT_TLS} {PEER_PAIR} {PEER_URLS} --client-cert-auth --peer-client-cert-auth \
         --trusted-ca-file=ca --peer-trusted-ca-file=ca"
    );
    let (_, notices) = with(&flags.split(' ').collect::<Vec<_>>(), &[]).expect("valid");
    for (key, url) in [("client-url", "http://127.0.0.1:2"), ("peer-url", "http://127.0.0.1:4")] {
        let about = |notice: &&Notice| notice.key == key && notice.value == url;
        assert_eq!(notices.iter().filter(about).count(), 2);
    }
}

#[test]
fn a_restriction_that_would_not_apply_is_an_error() {
    let client_filters = ["--client-crl-file=r", "--client-cert-allowed-hostname=a"];
    let client_demands = ["--client-cert-auth", "--trusted-ca-file=ca"];
    let peer_names = ["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=a"];
    let of_listeners = [&peer_names[..], &["--peer-client-cert-auth"]].concat();
    let of_peers =
        [&of_listeners[..], &["--peer-trusted-ca-file=ca", "--peer-crl-file=r"]].concat();
    for (base, restrictions, why) in [
        ("--cert-file=c --key-file=k", [client_filters, client_demands].concat(), "no client URL"),
        (METRICS_TLS, [client_filters, client_demands].concat(), "no client URL"),
        (HTTP_TLS, [client_filters, client_demands].concat(), "no client URL"),
        (CLIENT_TLS, client_filters.into(), "clients need no certificate"),
        ("--name=a", of_peers.clone(), "no peer URL"),
        (PEER_PAIR, of_listeners, "no peer URL"),
        (&format!("{PEER_URLS} --peer-auto-tls"), of_peers, "--peer-auto-tls verifies no"),
        (&format!("{PEER_URLS} {PEER_PAIR}"), peer_names.into(), "peers need no certificate"),
    ] {
        let base: Vec<&str> = base.split(' ').collect();
        assert!(with(&base, &[]).is_ok(), "{base:?}");
        for restriction in restrictions {
            let text = invalid(&[&base[..], &[restriction]].concat());
            assert!(text.contains("would restrict nobody") && text.contains(why), "{text}");
        }
    }
}

#[test]
fn a_member_can_trust_peers_with_tls_before_it_listens_with_it() {
    let flags = format!("{PEER_PAIR} --peer-trusted-ca-file=ca --peer-crl-file=r");
    assert!(with(&flags.split(' ').collect::<Vec<_>>(), &[]).is_ok());
}

fn words(flags: &str) -> Vec<&str> {
    flags.split_whitespace().collect()
}

#[test]
fn a_list_of_empty_names_is_an_error() {
    for flag in ["--client-cert-allowed-hostname=,", "--peer-cert-allowed-cn=,"] {
        assert!(invalid(&[flag]).contains("its items are empty"), "{flag}");
    }
}

#[test]
fn a_certificate_from_a_public_ca_is_not_enough() {
    for (flags, names) in [
        (format!("{CLIENT_TLS} --client-cert-auth"), "--client-cert-allowed-hostname=a"),
        (format!("{PEER_URLS} {PEER_PAIR} --peer-client-cert-auth"), "--peer-cert-allowed-cn=a"),
    ] {
        assert!(invalid(&words(&flags)).contains("public CA"), "{flags}");
        assert!(with(&words(&format!("{flags} {names}")), &[]).is_ok(), "{flags}");
    }
}

/// With `auto`, a member accepts any certificate of a peer that it dials.
#[test]
fn auto_tls_has_no_effect_beside_a_certificate() {
    let flags = format!("{PEER_URLS} {PEER_PAIR} --peer-trusted-ca-file=ca --peer-auto-tls");
    assert!(!config(&words(&flags)).peer_tls.auto);
}

#[test]
fn a_standby_with_a_certificate_requires_one_on_each_client_url() {
    let pair = "--follow-cert=c --follow-key=k";
    let standby = format!(
        "--follow=https://a:1 {pair} --listen-client-urls=https://127.0.0.1:1 \
         --advertise-client-urls=https://b:1 --cert-file=c --key-file=k"
    );
    for more in [
        "",
        "--follow=a:1",
        "--trusted-ca-file=ca --listen-client-urls=https://127.0.0.1:1,http://127.0.0.1:1",
        "--trusted-ca-file=ca --listen-client-urls=https://127.0.0.1:1,unix://socket",
        "--trusted-ca-file=ca --listen-client-http-urls=http://127.0.0.1:2",
    ] {
        let text = invalid(&words(&format!("{standby} {more}")));
        assert!(text.starts_with("clients without a certificate could reach"), "{more}: {text}");
    }
    for more in
        ["--trusted-ca-file=ca --listen-metrics-urls=http://127.0.0.1:2", "--follow=http://a:1"]
    {
        assert!(with(&words(&format!("{standby} {more}")), &[]).is_ok(), "{more}");
    }
}
