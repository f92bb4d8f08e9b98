//! The protocol versions and cipher suites that the flags allow.

use std::sync::Arc;

use cored_config::tls::{Tls, Version};
use rustls::SupportedProtocolVersion;
use rustls::crypto::{CryptoProvider, aws_lc_rs};

/// The cryptography provider, with the cipher suites that `tls` allows.
pub(super) fn provider(tls: &Tls) -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    if !tls.cipher_suites.is_empty() {
        // As in Go, TLS 1.3 suites are always allowed. Two of Go's names lack the `_SHA256` suffix.
        let is_named = |suite: &str| {
            let short = suite.strip_suffix("_SHA256").filter(|short| short.ends_with("POLY1305"));
            tls.cipher_suites.iter().any(|name| name == suite || Some(name.as_str()) == short)
        };
        provider.cipher_suites.retain(|suite| {
            suite.tls13().is_some() || suite.suite().as_str().is_some_and(is_named)
        });
    }
    Arc::new(provider)
}

pub(super) fn versions(tls: &Tls) -> Vec<&'static SupportedProtocolVersion> {
    let all =
        [(Version::Tls12, &rustls::version::TLS12), (Version::Tls13, &rustls::version::TLS13)];
    let allowed = all.into_iter().filter(|(version, _)| (tls.min..=tls.max).contains(version));
    allowed.map(|(_, version)| version).collect()
}
