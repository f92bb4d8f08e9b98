//! Parses the TLS flags for client and peer connections. It does not read the certificates.

use std::path::PathBuf;

use super::flag_values::Values;
use super::url::Url;
use super::{Level, Notice};

/// TLS settings for client or peer connections. The flags named below are the client ones; the peer
/// flags are prefixed with `peer-`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tls {
    /// `--cert-file` and `--key-file`: this member's certificate.
    pub pair: Option<Pair>,
    /// `--client-cert-file` and `--client-key-file`: a separate certificate for outgoing
    /// connections.
    pub client_pair: Option<Pair>,
    pub trusted_ca_file: Option<PathBuf>,
    pub crl_file: Option<PathBuf>,
    /// `--client-cert-auth`: the other side must present a certificate, and is identified by its
    /// common name.
    pub client_cert_auth: bool,
    pub allowed: CertificateFilter,
    /// `--auto-tls`: generate a self-signed certificate. The flag has no effect beside `--cert-file`.
    pub auto: bool,
    /// `--self-signed-cert-validity`.
    pub auto_years: u64,
    /// Whether a peer must connect from an address listed in its certificate. Off for clients and
    /// with `--peer-skip-client-san-verification`.
    pub check_address: bool,
    /// Whether whoever connects needs a certificate that a server could use too. No flag sets this.
    pub admits_only_servers: bool,
    pub min: Version,
    pub max: Version,
    /// `--cipher-suites`, by their Go names. Empty allows all.
    pub cipher_suites: Vec<String>,
}

impl Default for Tls {
    fn default() -> Tls {
        Tls {
            pair: None,
            client_pair: None,
            trusted_ca_file: None,
            crl_file: None,
            client_cert_auth: false,
            allowed: CertificateFilter::All,
            auto: false,
            auto_years: 1,
            check_address: false,
            admits_only_servers: false,
            min: Version::Tls12,
            max: Version::Tls13,
            cipher_suites: Vec::new(),
        }
    }
}

impl Tls {
    /// Whether the member has a certificate or will generate one.
    pub fn has_certificate(&self) -> bool {
        self.pair.is_some() || self.auto
    }

    pub fn requires_certificate(&self) -> bool {
        self.trusted_ca_file.is_some() || self.client_cert_auth
    }

    /// Whether only those with a certificate can connect to the listener at `url`.
    pub fn guards(&self, url: &Url) -> bool {
        url.is_secure() && self.requires_certificate()
    }
}

/// A certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    /// The certificate, followed by intermediate certificates.
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
}

impl Pair {
    /// Reads the flags `cert` and `key`. Fails with `error` if only one of them is set.
    pub(super) fn read<E>(
        values: &Values,
        cert: &str,
        key: &str,
        error: E,
    ) -> Result<Option<Pair>, E> {
        match (values.path(cert), values.path(key)) {
            (Some(cert_file), Some(key_file)) => Ok(Some(Pair { cert_file, key_file })),
            (None, None) => Ok(None),
            _ => Err(error),
        }
    }
}

/// Which of the otherwise valid certificates are accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateFilter {
    All,
    /// Those with one of these common names: `--peer-cert-allowed-cn`, or `allowed-cn` in the
    /// configuration file.
    CommonNames(Vec<String>),
    /// Those that are valid for one of these hosts: `--client-cert-allowed-hostname`.
    Hostnames(Vec<String>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    Tls12,
    Tls13,
}

/// Why the TLS flags are invalid. Where etcd has the same check, the text matches etcd's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")]
    Pair { key: String, cert: String },
    #[error(
        "ClientKeyFile and ClientCertFile must both be present or both absent: key: {key}, cert: {cert}]"
    )]
    ClientPair { key: String, cert: String },
    #[error(
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns={common}, hostnames={hosts})"
    )]
    CertificateFilter { common: String, hosts: String },
    #[error("unexpected TLS version {0:?} (must be one of: TLS1.2, TLS1.3)")]
    Version(String),
    #[error("min version ({min}) is greater than max version ({max})")]
    Versions { min: String, max: String },
    #[error("cipher suites cannot be configured when only TLS1.3 is enabled")]
    SuitesOf13,
    #[error("selfSignedCertValidity is invalid,it should be greater than 0")]
    Validity,
    #[error("unexpected TLS cipher suite {0:?}")]
    Suite(String),
    /// etcd starts, and admits those whom the setting was meant to keep out.
    #[error("{setting} would restrict nobody, because {why}")]
    NoEffect { setting: &'static str, why: &'static str },
    /// etcd starts, and trusts the system's CAs.
    #[error(
        "--{prefix}client-cert-auth would admit anyone with a certificate from a public CA. Name \
         your own CA in --{prefix}trusted-ca-file"
    )]
    PublicAuthorities { prefix: &'static str },
}

/// Reads the flags that start with `prefix`, which is empty or `peer-`.
pub(super) fn read(values: &Values, prefix: &str) -> Result<Tls, Error> {
    let path = |name: &str| values.path(&format!("{prefix}{name}"));
    let pair = |kind: &str, error: fn(String, String) -> Error| {
        let [cert, key] = ["cert", "key"].map(|name| format!("{prefix}{kind}{name}-file"));
        Pair::read(values, &cert, &key, error(values.text(&key).into(), values.text(&cert).into()))
    };
    let min = version(values.text("tls-min-version"), Version::Tls12)?;
    let max = version(values.text("tls-max-version"), Version::Tls13)?;
    if min > max {
        return Err(Error::Versions {
            min: values.text("tls-min-version").to_owned(),
            max: values.text("tls-max-version").to_owned(),
        });
    }
    let cipher_suites = values.list("cipher-suites");
    if min == Version::Tls13 && !cipher_suites.is_empty() {
        return Err(Error::SuitesOf13);
    }
    if let Some(unknown) = cipher_suites.iter().find(|suite| !SUITES.contains(&suite.as_str())) {
        return Err(Error::Suite(unknown.clone()));
    }
    let auto = values.boolean(&format!("{prefix}auto-tls"));
    let auto_years = values.count("self-signed-cert-validity");
    // In a file, 0 means the default.
    if auto && auto_years == 0 && values.is_given("self-signed-cert-validity") {
        return Err(Error::Validity);
    }
    let auto_years = auto_years.max(1);
    let is_peer = !prefix.is_empty();
    let own = pair("", |key, cert| Error::Pair { key, cert })?;
    Ok(Tls {
        auto: auto && own.is_none(),
        pair: own,
        client_pair: pair("client-", |key, cert| Error::ClientPair { key, cert })?,
        trusted_ca_file: path("trusted-ca-file"),
        crl_file: path(if is_peer { "crl-file" } else { "client-crl-file" }),
        client_cert_auth: values.boolean(&format!("{prefix}client-cert-auth")),
        allowed: allowed(values, is_peer)?,
        auto_years,
        check_address: is_peer && !values.boolean("peer-skip-client-san-verification"),
        admits_only_servers: false,
        min,
        max,
        cipher_suites,
    })
}

/// Fails if a setting that restricts clients would not be applied. `is_secure` says whether any of their
/// listeners for gRPC uses TLS. One for metrics or HTTP does not count, because gRPC would stay open.
pub(super) fn check_client_restrictions(tls: &Tls, is_secure: bool) -> Result<(), Error> {
    let demands = [
        (tls.client_cert_auth, "--client-cert-auth"),
        (tls.trusted_ca_file.is_some(), "--trusted-ca-file"),
    ];
    let filters = [
        (tls.crl_file.is_some(), "--client-crl-file"),
        (tls.allowed != CertificateFilter::All, "the list of allowed client names"),
    ];
    if !is_secure {
        let why = "no client URL uses TLS for gRPC. Put https:// into --listen-client-urls, or remove the setting";
        reject_any(&[demands, filters].concat(), why)
    } else if !tls.requires_certificate() {
        reject_any(&filters, "clients need no certificate. Add --trusted-ca-file")
    } else {
        reject_public_authorities(tls, "")
    }
}

/// Like [`check_client_restrictions`], for peers.
///
/// The CA and the CRL also apply to the peers that this member dials. A cluster that switches to TLS
/// needs them on members that still listen without it.
pub(super) fn check_peer_restrictions(tls: &Tls, is_secure: bool) -> Result<(), Error> {
    let demand = (tls.client_cert_auth, "--peer-client-cert-auth");
    let authority = (tls.trusted_ca_file.is_some(), "--peer-trusted-ca-file");
    let revoked = (tls.crl_file.is_some(), "--peer-crl-file");
    let names = (tls.allowed != CertificateFilter::All, "the list of allowed peer names");
    if tls.auto {
        let why = "--peer-auto-tls verifies no certificate. Use --peer-cert-file and --peer-key-file instead";
        reject_any(&[demand, authority, revoked, names], why)
    } else if !is_secure {
        let why =
            "no peer URL uses TLS. Put https:// into --listen-peer-urls, or remove the setting";
        let is_switching = tls.pair.is_some();
        let dialing: &[_] = if is_switching { &[] } else { &[authority, revoked] };
        reject_any(&[&[demand, names], dialing].concat(), why)
    } else if !tls.requires_certificate() {
        reject_any(&[revoked, names], "peers need no certificate. Add --peer-trusted-ca-file")
    } else {
        reject_public_authorities(tls, "peer-")
    }
}

/// Warns of the flags that choose how to encrypt, for a member without a TLS listener. They are no error,
/// because they keep nobody out, and installers pass them whether or not TLS is on.
pub(super) fn warn_of_unused_ciphers(tls: &Tls, notices: &mut Vec<Notice>) {
    let flags = [
        (tls.min != Version::Tls12, "--tls-min-version"),
        (tls.max != Version::Tls13, "--tls-max-version"),
        (!tls.cipher_suites.is_empty(), "--cipher-suites"),
    ];
    for (is_given, flag) in flags {
        if is_given {
            let text = "flag applies to no listener, because none uses TLS";
            notices.push(Notice { level: Level::Warn, text, key: "flag", value: flag.to_owned() });
        }
    }
}

/// Without a CA of its own, a member trusts those of the system. Only allowed names then keep strangers out.
fn reject_public_authorities(tls: &Tls, prefix: &'static str) -> Result<(), Error> {
    if tls.trusted_ca_file.is_none() && tls.allowed == CertificateFilter::All {
        return Err(Error::PublicAuthorities { prefix });
    }
    Ok(())
}

/// Fails with the first of the `settings` that is given.
fn reject_any(settings: &[(bool, &'static str)], why: &'static str) -> Result<(), Error> {
    match settings.iter().find(|(is_given, _)| *is_given) {
        Some(&(_, setting)) => Err(Error::NoEffect { setting, why }),
        None => Ok(()),
    }
}

fn allowed(values: &Values, is_peer: bool) -> Result<CertificateFilter, Error> {
    let side = if is_peer { "peer" } else { "client" };
    let common = values.list(&format!("{side}-cert-allowed-cn"));
    let hosts = values.list(&format!("{side}-cert-allowed-hostname"));
    // A list that is built from unset variables consists of commas.
    let has_comma = |kind| values.text(&format!("{side}-cert-allowed-{kind}")).contains(',');
    match (common.is_empty(), hosts.is_empty()) {
        (true, true) if has_comma("cn") || has_comma("hostname") => {
            Err(Error::NoEffect { setting: "a list of allowed names", why: "its items are empty" })
        }
        (true, true) => Ok(CertificateFilter::All),
        (false, true) => Ok(CertificateFilter::CommonNames(common)),
        (true, false) => Ok(CertificateFilter::Hostnames(hosts)),
        (false, false) => {
            // Format the lists as Go does.
            let [common, hosts] =
                [common, hosts].map(|names| format!("{names:?}").replace(',', ""));
            Err(Error::CertificateFilter { common, hosts })
        }
    }
}

fn version(text: &str, default: Version) -> Result<Version, Error> {
    match text {
        "" => Ok(default),
        "TLS1.2" => Ok(Version::Tls12),
        "TLS1.3" => Ok(Version::Tls13),
        other => Err(Error::Version(other.to_owned())),
    }
}

/// The cipher suite names that Go accepts.
const SUITES: &[&str] = &[
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];
