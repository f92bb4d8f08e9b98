//! Decides whether a member may start when part of its configuration has no effect.
//!
//! etcd ignores unknown keys and variables, all but the first YAML document, the first of two
//! duplicate keys, and all flags given alongside `--config-file`. Real configurations are full of
//! such leftovers, so cored also starts, with a warning. The exception is a setting that requests a
//! protection the member would then lack:
//!
//! ```text
//! enable-v2: true                                  warning
//! client-cert-auht: true                           error
//! client-cert-auht: true, and a trusted-ca-file    warning: clients need a certificate anyway
//! enable-auth: true                                error: an unknown security setting
//! ```

use super::tls::{CertificateFilter, Tls, Version};
use super::{Config, Error, Level, Notice, Url, table};

#[derive(Clone, Debug)]
pub(super) struct IgnoredSetting {
    /// As written: a flag, a variable, or a dotted key path.
    pub name: String,
    /// Never logged: it may be a password.
    pub value: String,
    pub cause: Cause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    UnknownKey,
    InvalidValue,
    ReplacedKey,
    LaterDocument,
    UnknownVariable,
    ShadowedVariable,
    NextToFile,
}

impl Cause {
    /// Returns the log message and its field name.
    fn message(self) -> (&'static str, &'static str) {
        match self {
            Cause::UnknownKey => ("unknown key in the configuration file", "key"),
            Cause::InvalidValue => ("invalid value of a setting that etcd ignores", "name"),
            Cause::ReplacedKey => ("key is overridden elsewhere in the configuration file", "key"),
            Cause::LaterDocument => ("only the first YAML document is used", "key"),
            Cause::UnknownVariable => ("unrecognized environment variable", "environment-variable"),
            Cause::ShadowedVariable => (
                "environment variable is shadowed by a flag or another variable",
                "environment-variable",
            ),
            Cause::NextToFile => ("flags and variables are ignored with --config-file", "name"),
        }
    }
}

/// An unknown key that contains one of these is treated as a security setting. Variables are
/// exempt, because images and scripts define their own under `ETCD_`.
const SECURITY_WORDS: &[&str] = &["secur", "tls", "ssl", "cert", "auth", "trust", "allowed"];

/// Security-related names that are safe to ignore, because these settings do not restrict access.
/// If a certificate or key setting is ignored, an `https` URL fails to start anyway.
const UNRESTRICTING: &[&str] = &["certfile", "keyfile", "autotls", "sanverification"];

/// Adds a warning for each ignored setting. Fails with [`Error::Ignored`] on the first one whose
/// absence could weaken `config`'s security.
pub(super) fn check(
    settings: Vec<IgnoredSetting>,
    config: &Config,
    notices: &mut Vec<Notice>,
) -> Result<(), Error> {
    for setting in settings {
        let (text, key) = setting.cause.message();
        if setting.is_needed_by(config) {
            return Err(Error::Ignored { name: setting.name, reason: text });
        }
        // Warn only once for all items of a list.
        let event = Notice { level: Level::Warn, text, key, value: setting.name };
        if notices.last() != Some(&event) {
            notices.push(event);
        }
    }
    Ok(())
}

impl IgnoredSetting {
    /// Whether this setting requests a protection that `config` lacks or that cored does not know.
    fn is_needed_by(&self, config: &Config) -> bool {
        let key = self.name.rsplit('.').next().unwrap_or_default();
        let path = letters(&self.name);
        let name = letters(key);
        let is = |names: &[&str]| names.iter().any(|known| resembles(&name, known));
        let value = self.value.trim().to_lowercase();
        if ["false", "f", "0", "no", "off"].contains(&value.as_str()) {
            return is(&["grpcgateway"]) && config.has_gateway;
        }
        if value.is_empty() {
            return false;
        }
        let is_key =
            matches!(self.cause, Cause::UnknownKey | Cause::ReplacedKey | Cause::LaterDocument);
        let is_unknown_key = is_key && table::find(&key.to_lowercase()).is_none();
        let has_tls = |urls: &[Url]| urls.iter().any(Url::is_secure);
        let client_urls = [&config.listen_client_urls, &config.listen_client_http_urls];
        let clients = client_urls.iter().any(|urls| has_tls(urls)).then_some(&config.client_tls);
        let peers = has_tls(&config.listen_peer_urls).then_some(&config.peer_tls);
        // The client and peer TLS settings, each only if the name refers to it and it is in use.
        let sides = match (path.contains("peer"), path.contains("client")) {
            (true, _) => [None, peers],
            (false, false) if is_unknown_key || key != self.name => [clients, peers],
            (false, _) => [clients, None],
        };
        // Without TLS, a side has none of the restrictions.
        let side_is =
            |test: fn(&Tls) -> bool| sides == [None, None] || sides.into_iter().flatten().any(test);
        let any_is = |test: fn(&Tls) -> bool| [clients, peers].into_iter().flatten().any(test);
        let requests_tls = value.contains("https:") || value.contains("unixs:");
        if is(&["clientcertauth", "certauth", "clientauth"]) {
            side_is(|tls| !tls.requires_certificate())
        } else if is(&["trustedcafile", "trustedca", "cafile"]) {
            side_is(|tls| tls.trusted_ca_file.is_none())
        } else if is(&["crl"]) {
            side_is(|tls| tls.crl_file.is_none())
        } else if is(&["allowedcn", "allowedhostname"]) {
            side_is(|tls| tls.allowed == CertificateFilter::All)
        } else if is(&["ciphersuites", "cipher"]) {
            any_is(|tls| tls.cipher_suites.is_empty() && tls.min < Version::Tls13)
        } else if is(&["minversion", "tlsmin", "mintls"]) {
            value.ends_with('3') && any_is(|tls| tls.min < Version::Tls13)
        } else if is(&["hostwhitelist"]) {
            let hosts = &config.host_whitelist;
            value != "*" && (hosts.is_empty() || hosts.iter().any(|host| host == "*"))
        } else if name.ends_with("cors") {
            value != "*" && config.cors.iter().any(|origin| origin == "*")
        } else if is(&["listenclienturls"]) {
            requests_tls && !has_tls(&config.listen_client_urls)
        } else if is(&["listenpeerurls"]) {
            requests_tls && peers.is_none()
        } else {
            let is_about_security = SECURITY_WORDS.iter().any(|word| path.contains(word));
            is_unknown_key && is_about_security && !is(UNRESTRICTING)
        }
    }
}

/// Normalizes a name to lowercase letters, so that `clientCertAuth` equals `CLIENT_CERT_AUTH`.
fn letters(name: &str) -> String {
    name.to_lowercase().chars().filter(char::is_ascii_alphabetic).collect()
}

/// Whether `name` contains `known`, allowing one typo if `known` has at least 8 letters, and two if
/// it has at least 12. Computes the edit distance to the best-matching substring (Sellers, 1980).
fn resembles(name: &str, known: &str) -> bool {
    let typos_max = (known.len().saturating_sub(4) / 4).min(2);
    // `edits[i]` is the distance between the prefix of `known` seen so far and the best match
    // ending at `i` in `name`.
    let mut edits = vec![0; name.len() + 1];
    for wanted in known.bytes() {
        let mut diagonal = edits[0];
        edits[0] += 1;
        for (at, letter) in name.bytes().enumerate() {
            let substituted = diagonal + usize::from(letter != wanted);
            diagonal = edits[at + 1];
            edits[at + 1] = substituted.min(diagonal + 1).min(edits[at] + 1);
        }
    }
    edits.iter().any(|edits| *edits <= typos_max)
}
