//! Applies a revocation list to new connections, and to those that are open.
//!
//! The process keeps the latest contents of each list's file. A session compares its certificates with
//! them whenever they have changed, before it encrypts or decrypts anything. A revoked client or member
//! thus neither sends nor receives further data, at the cost of one atomic load for each read or write.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use cored_config::tls::Tls;
use parking_lot::Mutex;
use rustls::CertificateError;
use rustls::pki_types::CertificateDer;

use super::certificate::Certificate;
use super::{Error, files};

/// The serial numbers of revoked certificates. As in etcd, the issuer is not compared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Revoked(Arc<HashSet<Vec<u8>>>);

impl Revoked {
    /// Reads the file, and applies it to the open sessions too.
    pub(super) fn load(tls: &Tls) -> Result<Revoked, Error> {
        let Some(path) = &tls.crl_file else { return Ok(Revoked::default()) };
        let list = List::at(path);
        let _reading = list.reading.lock();
        let revoked = Revoked(Arc::new(files::revoked_serials(path)?));
        if revoked != list.latest() {
            *list.latest.lock() = revoked.clone();
            list.version.fetch_add(1, SeqCst);
        }
        Ok(revoked)
    }

    /// Fails if any of the certificates that the other side has presented is revoked.
    pub(super) fn check(
        &self,
        leaf: &Certificate<'_>,
        intermediates: &[Certificate<'_>],
    ) -> Result<(), CertificateError> {
        if intermediates.iter().chain([leaf]).any(|it| self.contains(it)) {
            return Err(CertificateError::Revoked);
        }
        Ok(())
    }

    fn contains(&self, certificate: &Certificate<'_>) -> bool {
        self.0.contains(certificate.x509.raw_serial())
    }
}

/// Applies the current revocation list of `tls` to the open sessions. If the file is unusable, the
/// previous list stays in effect.
pub fn reload_revocations(tls: &Tls) -> Result<(), Error> {
    Revoked::load(tls).map(drop)
}

/// The latest usable contents of one file.
#[derive(Debug, Default)]
struct List {
    /// Held while the file is read, so that older contents never replace newer ones. Cores do not take it.
    reading: Mutex<()>,
    latest: Mutex<Revoked>,
    /// Incremented after each change of `latest`.
    version: AtomicU64,
}

impl List {
    fn at(path: &Path) -> Arc<List> {
        static LISTS: Mutex<BTreeMap<PathBuf, Arc<List>>> = Mutex::new(BTreeMap::new());
        let mut lists = LISTS.lock();
        Arc::clone(lists.entry(path.to_owned()).or_default())
    }

    fn latest(&self) -> Revoked {
        self.latest.lock().clone()
    }
}

/// One session's view of a revocation list.
#[derive(Debug)]
pub(super) struct RevocationWatch {
    list: Arc<List>,
    /// The latest version that has none of the session's certificates.
    passed_version: u64,
}

impl RevocationWatch {
    /// Returns `None` if `tls` has no list.
    pub(super) fn of(tls: &Tls) -> Option<RevocationWatch> {
        Some(RevocationWatch { list: List::at(tls.crl_file.as_ref()?), passed_version: 0 })
    }

    /// Fails if one of `presented` is revoked. They must be the same in each call.
    pub(super) fn check(
        &mut self,
        presented: &[CertificateDer<'_>],
    ) -> Result<(), CertificateError> {
        let version = self.list.version.load(SeqCst);
        if version != self.passed_version {
            let revoked = self.list.latest();
            if files::parse_all(presented).iter().any(|it| revoked.contains(it)) {
                return Err(CertificateError::Revoked);
            }
            self.passed_version = version;
        }
        Ok(())
    }
}
