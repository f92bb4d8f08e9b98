//! Finds out which CAs a server trusts. A server that asks for a client certificate lists their names
//! in its request. It does not reveal its revocation list or its allowed names.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use rustls::client::ResolvesClientCert;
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
    /// none, or if the server has listed no CAs.
    pub fn missing_from(&self, bundle: &Path) -> Result<Option<String>, Error> {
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
        Ok(all.iter().find(|ca| !is_covered(ca)).map(Certificate::label))
    }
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
