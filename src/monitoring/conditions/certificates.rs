//! Finds out when the certificates in this member's flags expire, and whether they are usable. The
//! files are read again and again, because they can be replaced at any time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use cored_conditions::{Finding, Kind, of_member};
use cored_config::Config;
use cored_net::tls;

use crate::tls::{check_certificates, own_certificates};

const DAY_S: i64 = 86_400;
const WARNED_S: i64 = 14 * DAY_S;

static EXPIRIES: Mutex<Vec<(String, i64)>> = Mutex::new(Vec::new());

/// Each readable file at the last [`read`], with the Unix time in seconds at which it expires.
pub(crate) fn expiries() -> Vec<(String, i64)> {
    EXPIRIES.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Reads the files, and returns when each is valid. A core must not wait for that.
pub(crate) fn read(config: &Config) -> Vec<(String, Range<i64>)> {
    let own = [&config.client_tls, &config.peer_tls];
    let mut uses: Vec<_> = own.iter().map(|it| (&it.pair, &it.trusted_ca_file)).collect();
    let presented = own.iter().filter(|it| it.client_pair.is_some());
    uses.extend(presented.map(|it| (&it.client_pair, &it.trusted_ca_file)));
    uses.extend(config.follow.as_deref().map(|it| (&it.pair, &it.trusted_ca_file)));
    let mut files: BTreeMap<String, Range<i64>> = BTreeMap::new();
    let mut add = |path: &Path, valid_s: Option<Range<i64>>| {
        let Some(valid_s) = valid_s else { return };
        // One bundle can have several uses, and must be valid for each.
        let known = files.entry(path.display().to_string()).or_insert(valid_s.clone());
        *known = known.start.max(valid_s.start)..known.end.min(valid_s.end);
    };
    for (pair, bundle) in uses {
        let chain = pair.as_ref().map(|pair| pair.cert_file.as_path());
        if let Some(chain) = chain {
            add(chain, tls::chain_validity_s(chain));
        }
        if let Some(bundle) = bundle {
            add(bundle, tls::bundle_validity_s(bundle, chain));
        }
    }
    // A client may trust this file. That of `--peer-auto-tls` is never verified.
    if config.client_tls.auto && config.client_tls.pair.is_none() {
        let generated = own_certificates(config).join("cert.pem");
        add(&generated, tls::chain_validity_s(&generated));
    }
    let found: Vec<_> = files.into_iter().collect();
    let expiries = found.iter().map(|(file, valid_s)| (file.clone(), valid_s.end)).collect();
    *EXPIRIES.lock().unwrap_or_else(PoisonError::into_inner) = expiries;
    found
}

pub(super) fn look(config: &Config) -> Vec<Finding> {
    let files = read(config);
    let now_s = (cored_os::unix_ms() / 1000).cast_signed();
    let mut found: Vec<Finding> = files
        .into_iter()
        .filter_map(|(file, valid_s)| of_validity(&file, valid_s, now_s))
        .collect();
    if let Err(failure) = check_certificates(config) {
        let cause = format!("{} cannot load its certificates: {failure}", of_member().member());
        found.push(Finding::new(Kind::CertificateUnusable, cause));
    }
    found
}

fn of_validity(file: &str, valid_s: Range<i64>, now_s: i64) -> Option<Finding> {
    let left_s = valid_s.end - now_s;
    let (kind, when) = match left_s {
        _ if now_s < valid_s.start => {
            let minutes = (valid_s.start - now_s) / 60 + 1;
            (Kind::CertificateExpired, format!("is not valid for another {minutes} minutes"))
        }
        ..0 => (Kind::CertificateExpired, "has expired".to_owned()),
        0..DAY_S => (Kind::CertificateExpires, format!("expires in {} minutes", left_s / 60)),
        DAY_S..WARNED_S => {
            (Kind::CertificateExpires, format!("expires in {} hours", left_s / 3600))
        }
        _ => return None,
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

    #[test]
    fn a_certificate_is_reported_two_weeks_before_it_expires() {
        let kinds = [WARNED_S, WARNED_S - 1, -1]
            .map(|left_s| of_validity("a", -9..left_s, 0).map(|it| it.kind));
        assert_eq!(kinds, [None, Some(Kind::CertificateExpires), Some(Kind::CertificateExpired)]);
    }

    #[test]
    fn a_certificate_that_is_not_valid_yet_is_reported() {
        let found = of_validity("a", 100..2 * WARNED_S, 0).expect("a finding");
        assert!(found.cause.ends_with("is not valid for another 2 minutes"), "{}", found.cause);
    }
}
