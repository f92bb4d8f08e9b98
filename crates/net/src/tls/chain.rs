//! Validates certificate chains by the rules of Go's `crypto/x509` (`Certificate.Verify` in Go
//! 1.26), so that the certificates that work with etcd work here, except for weak keys. The verdicts
//! can differ for malformed chains.
//!
//! The webpki crate is not used for this because it implements the stricter browser rules. It
//! rejects version 1 certificates (`openssl x509 -req`), leaves with `CA:TRUE`
//! (`openssl req -x509`), `anyExtendedKeyUsage`, critical policies, and a leaf that is itself in
//! the trusted file. It also ignores a root's expiry and constraints, which Go enforces.

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, DistinguishedName};
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::certificate::{Certificate, invalid};
use super::policies;

/// Maximum number of candidate issuers tried per leaf, as in Go. Each costs a signature check.
const CANDIDATES_MAX: usize = 100;

/// The side of a connection that presents a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Server,
    Client,
}

#[derive(Debug, Default)]
pub(super) struct Roots {
    /// The subject of each entry in `certificates`, so that only matching roots need parsing.
    subjects: Vec<DistinguishedName>,
    certificates: Vec<CertificateDer<'static>>,
}

impl Roots {
    pub(super) fn add(&mut self, der: CertificateDer<'static>) -> Result<(), CertificateError> {
        self.subjects.push(Certificate::parse(&der)?.subject().to_vec().into());
        self.certificates.push(der);
        Ok(())
    }

    pub(super) fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    /// Accepts `leaf` if it is itself trusted, or chains to a root through any of `intermediates`,
    /// in any order. Does not check the host name. If several chains fail, returns the first error.
    pub(super) fn verify(
        &self,
        leaf: &Certificate<'_>,
        intermediates: &[Certificate<'_>],
        purpose: Purpose,
        now: UnixTime,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<(), CertificateError> {
        check_alone(leaf, now)?;
        if self.certificates.iter().any(|root| **root == *leaf.x509.as_raw()) {
            return check_chain(&[leaf], purpose);
        }
        let mut search = Search {
            roots: self,
            intermediates,
            purpose,
            now,
            algorithms,
            candidates: 0,
            error: None,
        };
        if search.completes(&[leaf]) {
            Ok(())
        } else {
            Err(search.error.unwrap_or(CertificateError::UnknownIssuer))
        }
    }
}

/// A depth-first search for a valid chain. Chains start with the leaf.
struct Search<'a> {
    roots: &'a Roots,
    intermediates: &'a [Certificate<'a>],
    purpose: Purpose,
    now: UnixTime,
    algorithms: &'a WebPkiSupportedAlgorithms,
    candidates: usize,
    error: Option<CertificateError>,
}

impl Search<'_> {
    /// Whether `chain` can be extended to a valid one that ends in a root.
    fn completes(&mut self, chain: &[&Certificate<'_>]) -> bool {
        let issuer = chain[chain.len() - 1].issuer();
        let roots = self.roots.subjects.iter().zip(&self.roots.certificates);
        let mut roots = roots
            .filter(|(subject, _)| subject.as_ref() == issuer)
            .filter_map(|(_, der)| Certificate::parse(der).ok());
        let mut intermediates = self.intermediates.iter().filter(|it| it.subject() == issuer);
        roots.any(|root| self.completes_with(chain, &root, true))
            || intermediates.any(|intermediate| self.completes_with(chain, intermediate, false))
    }

    fn completes_with(
        &mut self,
        chain: &[&Certificate<'_>],
        issuer: &Certificate<'_>,
        is_root: bool,
    ) -> bool {
        self.candidates += 1;
        let is_same = |other: &&Certificate<'_>| {
            other.subject() == issuer.subject()
                && other.x509.public_key().raw == issuer.x509.public_key().raw
                && other.names == issuer.names
        };
        if self.candidates > CANDIDATES_MAX || chain.iter().any(is_same) {
            return false;
        }
        let longer = [chain, &[issuer]].concat();
        let checked = issuer.verify_signature_of(chain[chain.len() - 1], self.algorithms);
        let checked = checked
            .and_then(|()| check_alone(issuer, self.now))
            .and_then(|()| check_issuer(issuer, chain.len() - 1, is_root))
            .and_then(|()| if is_root { check_chain(&longer, self.purpose) } else { Ok(()) });
        match checked {
            Ok(()) => is_root || self.completes(&longer),
            // A different CA with the issuer's name. This error is not worth reporting.
            Err(CertificateError::BadSignature) => false,
            Err(error) => {
                self.error.get_or_insert(error);
                false
            }
        }
    }
}

/// The checks for every certificate of a chain, including the root.
fn check_alone(certificate: &Certificate<'_>, time: UnixTime) -> Result<(), CertificateError> {
    if certificate.has_unhandled_critical_extension {
        return Err(CertificateError::UnhandledCriticalExtension);
    }
    let unix = |time: ASN1Time| {
        let seconds = time.timestamp().max(0).unsigned_abs();
        UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds))
    };
    let validity = certificate.x509.validity();
    let not_before = unix(validity.not_before);
    let not_after = unix(validity.not_after);
    if time < not_before {
        return Err(CertificateError::NotValidYetContext { time, not_before });
    }
    if time > not_after {
        return Err(CertificateError::ExpiredContext { time, not_after });
    }
    Ok(())
}

/// Checks that `issuer` may sign a chain with this many `intermediates` below it.
fn check_issuer(
    issuer: &Certificate<'_>,
    intermediates: usize,
    is_root: bool,
) -> Result<(), CertificateError> {
    let (is_ca, intermediates_max) = match &issuer.basic_constraints {
        Some(constraints) => (constraints.ca, constraints.path_len_constraint),
        // Versions 1 and 2 have no extensions, so they count as a CA only if they are a root.
        None => (is_root && issuer.x509.version() != X509Version::V3, None),
    };
    if !is_ca || !issuer.may_sign_certificates {
        return Err(invalid(format!("{} is not authorized to sign certificates", issuer.label())));
    }
    if intermediates_max.is_some_and(|max| intermediates > max as usize) {
        return Err(invalid(format!("too many intermediates below {}", issuer.label())));
    }
    Ok(())
}

/// The checks that need the whole chain.
fn check_chain(chain: &[&Certificate<'_>], purpose: Purpose) -> Result<(), CertificateError> {
    for (at, certificate) in chain.iter().enumerate() {
        let is_allowed =
            certificate.extended_key_usage.as_ref().is_none_or(|usage| match purpose {
                Purpose::Server => usage.any || usage.server_auth,
                Purpose::Client => usage.any || usage.client_auth,
            });
        if !is_allowed {
            return Err(CertificateError::InvalidPurpose);
        }
        let mut names = chain[..at].iter().flat_map(|below| &below.names);
        if let Some(constraints) = &certificate.name_constraints
            && let Some(name) = names.find(|name| !constraints.permit(name))
        {
            let issuer = certificate.label();
            return Err(invalid(format!("the name constraints of {issuer} do not permit {name}")));
        }
    }
    if policies::are_valid(chain) {
        Ok(())
    } else {
        Err(invalid("the chain lacks a certificate policy that an issuer requires"))
    }
}
