//! The `--discovery-…` flags, which let a new member find its peers without `--initial-cluster`,
//! and the `--follow` flags.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use super::flag_values::{ITEM_END, Values};
use super::tls::Pair;
use super::{Error, Level, Notice};

/// How the members of a new cluster find each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Discovery {
    Dns {
        /// `--discovery-srv`.
        domain: String,
        /// `--discovery-srv-name`, the suffix of the record names.
        service_name: String,
    },
    Service(Box<Service>),
}

/// How to reach another cluster: a discovery service, or the source for `--follow`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    pub endpoints: Vec<String>,
    /// `--discovery-token`: the new cluster's name in the service.
    pub token: String,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    /// `--discovery-keepalive-time` and `--discovery-keepalive-timeout`.
    pub keepalive: (Duration, Duration),
    /// Whether endpoints without `http://` or `https://` use TLS.
    pub is_secure: bool,
    /// `--discovery-insecure-skip-tls-verify`.
    pub skips_verification: bool,
    pub trusted_ca_file: Option<PathBuf>,
    /// `--discovery-cert` and `--discovery-key`.
    pub pair: Option<Pair>,
    pub user: Option<Credentials>,
}

impl Service {
    /// Whether the member shows a client certificate to any of the endpoints.
    pub fn presents_certificate(&self) -> bool {
        self.pair.is_some() && self.endpoints.iter().any(|it| !it.starts_with("http://"))
    }
}

/// A user's name and password.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub name: String,
    pub password: String,
}

impl fmt::Debug for Credentials {
    /// Omits the password.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Credentials").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Reads the source cluster named by `--follow`.
pub(super) fn source(values: &Values) -> Result<Option<Box<Service>>, Error> {
    let text = |flag: &str| values.text(flag).to_owned();
    let endpoints = text("follow");
    if endpoints.is_empty() {
        return Ok(None);
    }
    // Reject discovery: `--initial-cluster` must determine which member copies the source.
    if !text("discovery-srv").is_empty() || !text("discovery-endpoints").is_empty() {
        return Err(Error::SeveralDiscoveries);
    }
    let pair = Pair::read(values, "follow-cert", "follow-key", Error::FollowPair)?;
    let trusted_ca_file = values.path("follow-cacert");
    Ok(Some(Box::new(Service {
        endpoints: endpoints.split(',').map(|endpoint| endpoint.trim().to_owned()).collect(),
        token: String::new(),
        dial_timeout: Duration::from_secs(2),
        request_timeout: Duration::from_secs(5),
        keepalive: (Duration::from_secs(10), Duration::from_secs(6)),
        is_secure: trusted_ca_file.is_some() || pair.is_some(),
        skips_verification: false,
        trusted_ca_file,
        pair,
        user: user(text("follow-user"), text("follow-password")),
    })))
}

pub(super) fn read(values: &Values, notices: &mut Vec<Notice>) -> Result<Option<Discovery>, Error> {
    let text = |flag: &str| values.text(flag).to_owned();
    let domain = text("discovery-srv");
    let endpoints = text("discovery-endpoints");
    let token = text("discovery-token");
    let sources = [values.initial_cluster(), &domain, &endpoints];
    if sources.iter().filter(|source| !source.is_empty()).count() > 1 {
        return Err(Error::SeveralDiscoveries);
    }
    if token.is_empty() != endpoints.is_empty() {
        return Err(Error::DiscoveryToken);
    }
    if !domain.is_empty() {
        return Ok(Some(Discovery::Dns { domain, service_name: text("discovery-srv-name") }));
    }
    if endpoints.is_empty() {
        return Ok(None);
    }
    let endpoints = endpoints.strip_suffix(ITEM_END).unwrap_or(&endpoints);
    let endpoints: Vec<_> =
        endpoints.split([',', ITEM_END]).map(|endpoint| endpoint.trim().to_owned()).collect();
    if endpoints.iter().any(String::is_empty) {
        return Err(Error::DiscoveryEndpoint);
    }
    let trusted_ca_file = values.path("discovery-cacert");
    let pair = Pair::read(values, "discovery-cert", "discovery-key", Error::DiscoveryPair)?;
    let skips_verification = values.boolean("discovery-insecure-skip-tls-verify");
    if skips_verification {
        notices.push(Notice {
            level: Level::Warn,
            text: "the certificate of the discovery service is not verified",
            key: "flag",
            value: "--discovery-insecure-skip-tls-verify".to_owned(),
        });
    }
    let insecure = values.boolean("discovery-insecure-transport");
    Ok(Some(Discovery::Service(Box::new(Service {
        endpoints,
        token,
        dial_timeout: values.duration("discovery-dial-timeout"),
        request_timeout: values.duration("discovery-request-timeout"),
        keepalive: (
            values.duration("discovery-keepalive-time"),
            values.duration("discovery-keepalive-timeout"),
        ),
        is_secure: !insecure || skips_verification || trusted_ca_file.is_some() || pair.is_some(),
        skips_verification,
        trusted_ca_file,
        pair,
        user: user(text("discovery-user"), text("discovery-password")),
    }))))
}

/// `name` may include the password, as `name:password`.
fn user(name: String, password: String) -> Option<Credentials> {
    if name.is_empty() {
        return None;
    }
    match name.split_once(':') {
        Some((name, inline_password)) if password.is_empty() => {
            Some(Credentials { name: name.to_owned(), password: inline_password.to_owned() })
        }
        _ => Some(Credentials { name, password }),
    }
}
