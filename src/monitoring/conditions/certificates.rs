//! Finds out when the certificates in this member's flags expire, and whether they are usable. The
//! files are read again and again, because they can be replaced at any time.

use std::collections::BTreeMap;
use std::path::Path;

use cored_conditions::{Finding, Kind, of_member};
use cored_config::Config;
use cored_net::tls::{self, Validity};
use parking_lot::Mutex;

use crate::failure::Failure;
use crate::tls::{check_certificates, own_certificates};

const DAY_S: i64 = 86_400;

/// A certificate expires soon in the last fifth of its lifetime, and at most in its last two weeks. A
/// tool that renews it after two thirds of its lifetime, as cert-manager does, thus causes no warning.
const WARNED_DIVISOR: i64 = 5;
const WARNED_S_MAX: i64 = 14 * DAY_S;

static EXPIRIES: Mutex<Vec<(String, i64)>> = Mutex::new(Vec::new());

/// Each readable file at the last [`read`], with the Unix time in seconds at which it expires.
pub(crate) fn expiries() -> Vec<(String, i64)> {
    EXPIRIES.lock().clone()
}

/// Reads the files, and returns the periods in all of which each must be valid: one for each certificate
/// of a chain, and one for each use of a bundle. A core must not wait for that.
pub(crate) fn read(config: &Config) -> BTreeMap<String, Vec<Validity>> {
    let own = [&config.client_tls, &config.peer_tls];
    let mut uses: Vec<_> = own.iter().map(|it| (&it.pair, &it.trusted_ca_file)).collect();
    let presented = own.iter().filter(|it| it.client_pair.is_some());
    uses.extend(presented.map(|it| (&it.client_pair, &it.trusted_ca_file)));
    uses.extend(config.follow.as_deref().map(|it| (&it.pair, &it.trusted_ca_file)));
    let mut files: BTreeMap<String, Vec<Validity>> = BTreeMap::new();
    let mut add = |path: &Path, periods: Vec<Validity>| {
        files.entry(path.display().to_string()).or_default().extend(periods);
    };
    for (pair, bundle) in uses {
        let chain = pair.as_ref().map(|pair| pair.cert_file.as_path());
        if let Some(chain) = chain {
            add(chain, tls::chain_validity(chain));
        }
        if let Some(bundle) = bundle {
            add(bundle, Vec::from_iter(tls::bundle_validity(bundle, chain)));
        }
    }
    // A client may trust this file. That of `--peer-auto-tls` is never verified.
    if config.client_tls.auto {
        let generated = own_certificates(config).join("cert.pem");
        add(&generated, tls::chain_validity(&generated));
    }
    let expiry = |(file, periods): (&String, &Vec<Validity>)| {
        Some((file.clone(), periods.iter().map(|it| it.period_s.end).min()?))
    };
    *EXPIRIES.lock() = files.iter().filter_map(expiry).collect();
    files
}

pub(super) fn look(config: &Config) -> Vec<Finding> {
    let files = read(config);
    let now_s = (cored_os::unix_ms() / 1000).cast_signed();
    let mut found: Vec<Finding> =
        files.into_iter().filter_map(|(file, periods)| of_file(&file, periods, now_s)).collect();
    // Open connections must notice a revocation even if nobody connects, or another file is unusable.
    let reloaded = [&config.client_tls, &config.peer_tls].map(tls::reload_revocations);
    let reloaded = reloaded.into_iter().try_for_each(|result| result.map_err(Failure::from));
    if let Err(failure) = check_certificates(config).and(reloaded) {
        let cause = format!("{} cannot load its certificates: {failure}", of_member().member());
        found.push(Finding::new(Kind::CertificateUnusable, cause));
    }
    found.extend(of_open_peer_url(config));
    found
}

/// A cluster that switches to TLS passes through this state, so it cannot be an error at startup.
fn of_open_peer_url(config: &Config) -> Option<Finding> {
    config.peer_tls.trusted_ca_file.as_ref()?;
    let url = config.listen_peer_urls.iter().find(|url| !url.is_secure() && !url.is_local())?;
    let own = of_member().member();
    let cause = format!("{own} has a CA for peers, but admits anyone as a member at {url}");
    Some(Finding::about(Kind::AccessUnrestricted, "peers", cause))
}

/// The worst finding among the certificates of a file or, of equal ones, that which expires first.
fn of_file(file: &str, mut periods: Vec<Validity>, now_s: i64) -> Option<Finding> {
    periods.sort_by_key(|it| it.period_s.end);
    periods.iter().filter_map(|it| of_validity(file, it, now_s)).min_by_key(|it| it.kind)
}

fn of_validity(file: &str, validity: &Validity, now_s: i64) -> Option<Finding> {
    let Validity { period_s, lifetime_s } = validity;
    let left_s = period_s.end - now_s;
    let (kind, when) = if now_s < period_s.start {
        let minutes = (period_s.start - now_s) / 60 + 1;
        (Kind::CertificateExpired, format!("is not valid for another {minutes} minutes"))
    } else if left_s < 0 {
        (Kind::CertificateExpired, "has expired".to_owned())
    } else if left_s >= WARNED_S_MAX.min(lifetime_s / WARNED_DIVISOR) {
        return None;
    } else if left_s < DAY_S {
        (Kind::CertificateExpires, format!("expires in {} minutes", left_s / 60))
    } else {
        (Kind::CertificateExpires, format!("expires in {} hours", left_s / 3600))
    };
    Some(Finding::about(
        kind,
        file,
        format!("{}'s certificate {file} {when}", of_member().member()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_S: i64 = 3600;

    fn validity(lifetime_s: i64, left_s: i64) -> Validity {
        Validity { period_s: left_s - lifetime_s..left_s, lifetime_s }
    }

    #[test]
    fn a_certificate_is_reported_in_its_last_fifth_but_at_most_two_weeks_ahead() {
        for (lifetime_s, warned_s) in [(HOUR_S, 720), (DAY_S, 17_280), (365 * DAY_S, 14 * DAY_S)] {
            let kind = |left_s| Some(of_validity("a", &validity(lifetime_s, left_s), 0)?.kind);
            let kinds = [lifetime_s, warned_s, warned_s - 1, -1].map(kind);
            let expires = Some(Kind::CertificateExpires);
            assert_eq!(kinds, [None, None, expires, Some(Kind::CertificateExpired)]);
        }
    }

    #[test]
    fn a_new_leaf_does_not_hide_that_its_issuer_expires() {
        let chain = |left_s| vec![validity(DAY_S, DAY_S), validity(365 * DAY_S, left_s)];
        assert_eq!(of_file("a", chain(100 * DAY_S), 0), None);
        let found = of_file("a", chain(12 * HOUR_S), 0).expect("a finding");
        assert!(found.cause.ends_with("expires in 720 minutes"), "{}", found.cause);
    }

    #[test]
    fn a_certificate_that_is_not_valid_yet_is_reported() {
        let found = of_validity("a", &validity(DAY_S, DAY_S + 100), 0).expect("a finding");
        assert!(found.cause.ends_with("is not valid for another 2 minutes"), "{}", found.cause);
    }
}
