//! Explains why a certificate was rejected, on both sides of the connection.
//!
//! The side that rejects has the certificate and the failed check. The rejected side gets only a TLS
//! alert, such as `unknown_ca`, and looks at its own certificate for the rest. Both describe the
//! certificate in the same words, so that two reports of one fault can be recognized as such.

use std::cell::Cell;
use std::{fmt, io};

use cored_config::tls::{CertificateFilter, Pair};
use rustls::{AlertDescription, CertificateError};
use x509_parser::time::ASN1Time;

use super::certificate::Certificate;
use super::chain::Purpose;
use super::files;

/// A list in a message is shortened after this many bytes, because the other side controls it.
const LIST_BYTES_MAX: usize = 300;

thread_local! {
    /// Carries a fault from a verifier to [`with_fault`]. The verifier's error cannot, because rustls
    /// derives the alert from its variant, and most variants have no fields.
    static RECORDED: Cell<Option<CertificateFault>> = const { Cell::new(None) };
}

/// The check that a certificate has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// It is for the address from which the connection comes.
    SourceAddress,
    /// The DNS lookups for [`Check::SourceAddress`] finish in time.
    SourceLookup,
    /// It is for the host that was dialed.
    Host,
    /// A trusted CA has signed it.
    Issuer,
    /// The current time is within the validity period of its whole chain.
    Validity,
    KeyUsage,
    Revocation,
    /// It has one of the names that the flags allow.
    AllowedName,
    /// Any other check, or one that the alert does not reveal.
    Other,
}

/// A rejected certificate, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFault {
    pub check: Check,
    /// Its subject and its names, such as `the certificate "CN=member" for 10.0.0.1`.
    pub certificate: String,
    /// What was compared, as a sentence without its period.
    pub detail: String,
    /// Whether the other side has rejected this side's certificate.
    pub is_own: bool,
}

impl fmt::Display for CertificateFault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.is_own { "rejects" } else { "presents" };
        write!(out, "the other side {verb} {}: {}", self.certificate, self.detail)
    }
}

impl std::error::Error for CertificateFault {}

impl CertificateFault {
    /// Identifies the fault in the same words on both sides. Members may share a certificate, which can
    /// then lack several addresses or hosts, so the missing one follows after a colon. The results of
    /// lookups are left out, because they differ between members.
    pub fn subject(&self) -> String {
        if !matches!(self.check, Check::SourceAddress | Check::SourceLookup | Check::Host) {
            return self.certificate.clone();
        }
        let compared = self.detail.split_once(" (").map_or(&*self.detail, |(start, _)| start);
        format!("{}: {compared}", self.certificate)
    }

    /// Explains an alert about `own`, which this side has presented for `purpose`. Returns `None` if
    /// the alert is not about a certificate, or the file has become unreadable.
    pub fn of_alert(alert: AlertDescription, own: &Pair, purpose: Purpose) -> Option<Self> {
        let check = match alert {
            AlertDescription::UnknownCA => Check::Issuer,
            AlertDescription::CertificateExpired => Check::Validity,
            AlertDescription::UnsupportedCertificate => Check::KeyUsage,
            AlertDescription::CertificateRevoked => Check::Revocation,
            AlertDescription::AccessDenied => Check::AllowedName,
            AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => Check::Other,
            _ => return None,
        };
        CertificateFault::of_own(own, check, |leaf| {
            explain(check, leaf, purpose)
                .unwrap_or_else(|| format!("only its log has the reason (TLS alert {alert:?})"))
        })
    }

    /// The fault that the other side has found in `own` with [`check_source_address`], given the
    /// `check` and `detail` that it has sent. Returns `None` if the file has become unreadable.
    ///
    /// [`check_source_address`]: super::Session::check_source_address
    pub fn of_source_address(own: &Pair, check: Check, detail: String) -> Option<CertificateFault> {
        CertificateFault::of_own(own, check, |_| detail)
    }

    fn of_own(
        own: &Pair,
        check: Check,
        detail: impl FnOnce(&Certificate<'_>) -> String,
    ) -> Option<CertificateFault> {
        let chain = files::chain(&own.cert_file).ok()?;
        let leaf = Certificate::parse(&chain[0]).ok()?;
        Some(CertificateFault {
            is_own: true,
            ..CertificateFault::new(check, &leaf, detail(&leaf))
        })
    }

    /// A fault in the other side's certificate.
    pub(super) fn new(check: Check, leaf: &Certificate<'_>, detail: String) -> CertificateFault {
        let names = if leaf.names.is_empty() {
            "without subject alternative names".to_owned()
        } else {
            format!("for {}", list(&leaf.names))
        };
        let certificate = format!("the certificate {:?} {names}", leaf.label());
        CertificateFault { check, certificate, detail, is_own: false }
    }
}

/// Runs a step of a handshake. If a verifier rejects a certificate in it, the error contains a
/// [`CertificateFault`].
pub(super) fn with_fault<T>(step: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    RECORDED.set(None);
    step().map_err(|error| match RECORDED.take() {
        Some(fault) => io::Error::new(io::ErrorKind::InvalidData, fault),
        None => error,
    })
}

/// Notes for [`with_fault`] that a verifier has rejected `leaf`.
pub(super) fn record(
    error: &CertificateError,
    leaf: &Certificate<'_>,
    purpose: Purpose,
    allowed: &CertificateFilter,
) {
    let check = match error {
        CertificateError::NotValidForNameContext { .. } => Check::Host,
        CertificateError::UnknownIssuer => Check::Issuer,
        CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. } => {
            Check::Validity
        }
        CertificateError::InvalidPurpose => Check::KeyUsage,
        CertificateError::Revoked => Check::Revocation,
        CertificateError::ApplicationVerificationFailure => Check::AllowedName,
        _ => Check::Other,
    };
    let detail = match (error, allowed) {
        (CertificateError::NotValidForNameContext { expected, .. }, _) => {
            format!("it is not valid for the host {} that was dialed", expected.to_str())
        }
        (CertificateError::Other(why), _) => why.to_string(),
        (_, CertificateFilter::CommonNames(names)) if check == Check::AllowedName => {
            format!("its common name is not among the allowed ones, which are {}", list(names))
        }
        (_, CertificateFilter::Hostnames(names)) if check == Check::AllowedName => {
            format!("it is valid for none of the allowed host names, which are {}", list(names))
        }
        _ => explain(check, leaf, purpose).unwrap_or_else(|| error.to_string()),
    };
    RECORDED.set(Some(CertificateFault::new(check, leaf, detail)));
}

/// Says why `leaf` fails `check`, if the certificate alone shows that.
fn explain(check: Check, leaf: &Certificate<'_>, purpose: Purpose) -> Option<String> {
    Some(match check {
        Check::Issuer => {
            let issuer: String = leaf.x509.issuer().to_string().chars().take(200).collect();
            format!("no trusted CA has signed it; its issuer is {issuer:?}")
        }
        Check::Validity => explain_validity(leaf),
        Check::KeyUsage => {
            let usage = if purpose == Purpose::Server { "serverAuth" } else { "clientAuth" };
            format!("it, or a CA of its chain, lacks the extended key usage {usage}")
        }
        Check::Revocation => "it, or a CA of its chain, is revoked".to_owned(),
        Check::AllowedName => "it has none of the allowed names".to_owned(),
        Check::SourceAddress | Check::SourceLookup | Check::Host | Check::Other => return None,
    })
}

fn explain_validity(leaf: &Certificate<'_>) -> String {
    let time = |it: ASN1Time| cored_os::timestamp(it.timestamp().max(0).unsigned_abs() * 1_000_000);
    let validity = leaf.x509.validity();
    let start = time(validity.not_before);
    let end = time(validity.not_after);
    let now_s = (cored_os::unix_ms() / 1000).cast_signed();
    if now_s > validity.not_after.timestamp() {
        format!("it expired at {end}")
    } else if now_s < validity.not_before.timestamp() {
        format!("it is not valid before {start}")
    } else {
        format!(
            "it is valid from {start} to {end}, so either a CA of its chain has expired or is not \
             valid yet, or the clocks differ"
        )
    }
}

/// Joins `items` with commas, and replaces the end of a long list with its count.
pub(super) fn list(items: &[impl fmt::Display]) -> String {
    let mut text = String::new();
    for (at, item) in items.iter().enumerate() {
        if text.len() >= LIST_BYTES_MAX {
            return format!("{text} and {} more", items.len() - at);
        }
        if at > 0 {
            text += ", ";
        }
        text.extend(item.to_string().chars().take(LIST_BYTES_MAX));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_that_a_certificate_lacks_is_a_subject() {
        let subject = |check, detail: &str| {
            let certificate = "C".to_owned();
            CertificateFault { check, certificate, detail: detail.into(), is_own: false }.subject()
        };
        assert_eq!(subject(Check::SourceAddress, "no 10.0.0.1 (lookups)"), "C: no 10.0.0.1");
        assert_eq!(subject(Check::Host, "no a.test"), "C: no a.test");
        assert_eq!(subject(Check::Issuer, "foreign"), "C");
    }
}
