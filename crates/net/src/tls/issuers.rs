//! Finds out which CAs a server trusts. A server that asks for a client certificate lists their names
//! in its request. It does not reveal its revocation list or its allowed names.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use rustls::client::ResolvesClientCert;
use rustls::crypto::aws_lc_rs;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, SignatureScheme};

use super::certificate::Certificate;
use super::{Error, files};

/// The CAs that a server has listed in a handshake.
#[derive(Debug)]
pub struct AcceptedIssuers {
    resolver: Arc<dyn ResolvesClientCert>,
    /// In DER.
    subjects: OnceLock<Vec<Vec<u8>>>,
}

impl AcceptedIssuers {
    /// Records the list of the first handshake that uses `config`.
    pub fn record(config: &mut ClientConfig) -> Arc<AcceptedIssuers> {
        let resolver = Arc::clone(&config.client_auth_cert_resolver);
        let issuers = Arc::new(AcceptedIssuers { resolver, subjects: OnceLock::new() });
        config.client_auth_cert_resolver = Arc::clone(&issuers) as _;
        issuers
    }

    /// Returns the name of a CA in `bundle` whose clients the server would reject. `None` if there is
    /// none, or if the server has listed no CAs. `own` is a certificate chain that the server accepts.
    ///
    /// A CA that was generated again has the same name and another key. A server lists a name once for
    /// each of its CAs, so it cannot trust more keys of that name, and one of them has signed `own`.
    pub fn missing_from(&self, bundle: &Path, own: &Path) -> Result<Option<String>, Error> {
        let Some(listed) = self.subjects.get().filter(|listed| !listed.is_empty()) else {
            return Ok(None);
        };
        let is_listed = |name: &[u8]| listed.iter().any(|it| it == name);
        let all = files::chain(bundle)?;
        let all = files::parse_all(&all);
        // An intermediate CA is covered by its issuer, which has its own turn if it is in the bundle.
        let is_covered = |ca: &&Certificate<'_>| {
            let has_issuer = all.iter().any(|other| other.subject() == ca.issuer());
            is_listed(ca.subject())
                || is_listed(ca.issuer())
                || has_issuer && ca.subject() != ca.issuer()
        };
        let own = files::chain(own)?;
        let own = files::parse_all(&own);
        let is_surplus = |ca: &&Certificate<'_>| {
            let count = listed.iter().filter(|name| *name == ca.subject()).count();
            count > 0 && count_keys(ca.subject(), &all, &own) > count
        };
        Ok(all.iter().find(|ca| !is_covered(ca) || is_surplus(ca)).map(Certificate::label))
    }
}

/// The number of different CAs named `subject` among those of `bundle` and the issuers of `chain`.
fn count_keys(subject: &[u8], bundle: &[Certificate<'_>], chain: &[Certificate<'_>]) -> usize {
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
    let named: Vec<_> = bundle.iter().filter(|ca| ca.subject() == subject).collect();
    let keys: BTreeSet<_> = named.iter().map(|ca| ca.x509.public_key().raw).collect();
    let has_other_issuer = |issued: &Certificate<'_>| {
        issued.issuer() == subject
            && named.iter().all(|ca| ca.verify_signature_of(issued, &algorithms).is_err())
    };
    keys.len() + usize::from(chain.iter().any(has_other_issuer))
}

impl ResolvesClientCert for AcceptedIssuers {
    fn resolve(
        &self,
        subjects: &[&[u8]],
        schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        self.subjects.get_or_init(|| subjects.iter().map(|it| it.to_vec()).collect());
        self.resolver.resolve(subjects, schemes)
    }

    fn has_certs(&self) -> bool {
        self.resolver.has_certs()
    }
}
