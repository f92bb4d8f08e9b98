//! Decides whether a certificate is valid for a host name, an address, or the names that the flags
//! allow.

use std::net::IpAddr;

use cored_config::tls::CertificateFilter;
use rustls::CertificateError;

use super::certificate::Certificate;
use super::names::Name;

pub(super) fn is_for_host(certificate: &Certificate<'_>, host: &str) -> bool {
    let mut names = certificate.names.iter();
    if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        return names.any(|name| name.address() == Some(address.to_canonical()));
    }
    let relative = host.strip_suffix('.').unwrap_or(host);
    let parent = relative.split_once('.').map(|(_, parent)| parent);
    names.any(|name| match *name {
        Name::Dns("" | ".") => false,
        Name::Dns(name) if name.eq_ignore_ascii_case(host) => true,
        Name::Dns(name) if is_host_name(relative) => match name.strip_prefix("*.") {
            Some(domain) => parent.is_some_and(|parent| parent.eq_ignore_ascii_case(domain)),
            None => name.eq_ignore_ascii_case(relative),
        },
        _ => false,
    })
}

/// Checks `--peer-cert-allowed-cn` and `--…-allowed-hostname`.
pub(super) fn check_allowed(
    certificate: &Certificate<'_>,
    allowed: &CertificateFilter,
) -> Result<(), CertificateError> {
    let is_allowed = match allowed {
        CertificateFilter::All => true,
        CertificateFilter::CommonNames(names) => {
            certificate.common_name().is_some_and(|it| names.contains(&it))
        }
        CertificateFilter::Hostnames(hosts) => {
            hosts.iter().any(|host| is_for_host(certificate, host))
        }
    };
    if is_allowed { Ok(()) } else { Err(CertificateError::ApplicationVerificationFailure) }
}

/// Whether a wildcard can match this name.
pub(super) fn is_host_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    name.split('.').all(|it| !it.is_empty() && !it.starts_with('-') && it.bytes().all(is_allowed))
}
