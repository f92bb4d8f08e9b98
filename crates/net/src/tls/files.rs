//! Reads certificates, keys and revocation lists from files.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cored_config::tls::Pair;
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};
use x509_parser::prelude::FromDer as _;
use x509_parser::revocation_list::CertificateRevocationList;

use super::certificate::Certificate;
use super::chain::Roots;
use super::{Error, pem};

/// Detects changes to a file: mtime (seconds and nanoseconds), size and inode. `None` if the file
/// does not exist.
pub(super) type FileStamp = Option<(i64, i64, u64, u64)>;

pub(super) fn stamp(path: &Path) -> FileStamp {
    let found = fs::metadata(path).ok()?;
    Some((found.mtime(), found.mtime_nsec(), found.size(), found.ino()))
}

/// Files are read again for new connections, but a pipe yields its content only once, so that is kept.
fn read(path: &Path) -> Result<Vec<u8>, Error> {
    static PIPES: Mutex<BTreeMap<PathBuf, Vec<u8>>> = Mutex::new(BTreeMap::new());
    let failed = |source| Error::Open { path: path.to_owned(), source };
    if path.is_file() {
        return fs::read(path).map_err(failed);
    }
    let mut pipes = PIPES.lock();
    if !pipes.contains_key(path) {
        pipes.insert(path.to_owned(), fs::read(path).map_err(failed)?);
    }
    Ok(pipes[path].clone())
}

fn invalid_file(path: &Path, why: impl ToString) -> Error {
    Error::File { path: path.to_owned(), why: why.to_string() }
}

/// Reads a certificate chain and its private key.
pub(super) fn pair(pair: &Pair, provider: &CryptoProvider) -> Result<CertifiedKey, Error> {
    let Pair { cert_file, key_file } = pair;
    let chain = chain(cert_file)?;
    let public = Certificate::parse(&chain[0]).and_then(|leaf| leaf.key());
    let public = public.map_err(|error| invalid_file(cert_file, format!("x509: {error}")))?;
    let key = private_key(key_file, provider)?;
    if key.public_key().is_some_and(|own| own != public) {
        return Err(invalid_file(key_file, "tls: private key does not match public key"));
    }
    Ok(CertifiedKey::new(chain, key))
}

/// Reads the first private key in a PEM file. As in Go, the PEM label may be anything that ends in
/// `PRIVATE KEY` (Talos writes `ED25519 PRIVATE KEY`). The label does not determine the format:
/// PKCS #8, PKCS #1 and SEC 1 are all tried.
fn private_key(path: &Path, provider: &CryptoProvider) -> Result<Arc<dyn SigningKey>, Error> {
    let blocks = blocks(path)?;
    let block = blocks.iter().find(|block| block.label.ends_with("PRIVATE KEY"));
    let text = block.map(|block| block.text_as("PRIVATE KEY")).unwrap_or_default();
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|_| invalid_file(path, "tls: failed to find any PEM data in key input"))?;
    let der = || key.secret_der().to_vec();
    let load = |key| provider.key_provider.load_private_key(key);
    load(PrivateKeyDer::Pkcs8(der().into()))
        .or_else(|_| load(PrivateKeyDer::Pkcs1(der().into())))
        .or_else(|_| load(PrivateKeyDer::Sec1(der().into())))
        .map_err(|error| invalid_file(path, format!("tls: failed to parse private key: {error}")))
}

fn blocks(path: &Path) -> Result<Vec<pem::Block>, Error> {
    pem::blocks(&read(path)?).map_err(|error| invalid_file(path, error))
}

/// Decodes a block of the file at `path` as if it had this `label`.
fn decode<T: PemObject>(path: &Path, block: &pem::Block, label: &str) -> Result<T, Error> {
    T::from_pem_slice(block.text_as(label).as_bytes()).map_err(|error| {
        invalid_file(path, format!("the PEM block in line {}: {error}", block.line))
    })
}

/// Reads the certificates of a PEM file, of which there is at least one.
pub(super) fn chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    /// The ends of the labels of blocks that cannot contain a certificate.
    const OTHERS: [&str; 4] = ["KEY", "PARAMETERS", "CRL", "REQUEST"];
    let mut found = Vec::new();
    for block in blocks(path)? {
        let pem::Block { label, line, .. } = &block;
        // OpenSSL also writes `TRUSTED CERTIFICATE` and `X509 CERTIFICATE`.
        if label.ends_with("CERTIFICATE") {
            found.push(decode(path, &block, "CERTIFICATE")?);
        } else if !OTHERS.iter().any(|end| label.ends_with(end)) {
            let why = format!("line {line} begins a block of type {label:?}, not a certificate");
            return Err(invalid_file(path, why));
        }
    }
    if found.is_empty() {
        Err(invalid_file(path, "tls: failed to find any PEM data in certificate input"))
    } else {
        Ok(found)
    }
}

/// When a certificate, or some CA of a bundle, is valid.
#[derive(Clone, Debug)]
pub struct Validity {
    /// In Unix seconds.
    pub period_s: Range<i64>,
    /// The whole lifetime of the certificate that expires at the end of the period.
    pub lifetime_s: i64,
}

/// The validity of each certificate of the chain at `path`. Empty if the file is unreadable.
pub fn chain_validity(path: &Path) -> Vec<Validity> {
    let all = chain(path).unwrap_or_default();
    parse_all(&all).iter().map(validity).collect()
}

/// When some CA of the bundle at `path` is valid. `None` if it has none.
///
/// If CAs of the bundle have issued the chain at `own`, only they count. The others may belong to a
/// rotation that has not begun, or has ended.
pub fn bundle_validity(path: &Path, own: Option<&Path>) -> Option<Validity> {
    let all = chain(path).ok()?;
    let own = own.and_then(|own| chain(own).ok()).unwrap_or_default();
    let own = parse_all(&own);
    let is_used = |ca: &Certificate<'_>| {
        own.iter().any(|it| it.x509.issuer().as_raw() == ca.x509.subject().as_raw())
    };
    let mut authorities = parse_all(&all);
    if authorities.iter().any(is_used) {
        authorities.retain(is_used);
    }
    let start_s = authorities.iter().map(|it| validity(it).period_s.start).min()?;
    let last = authorities.iter().map(validity).max_by_key(|it| it.period_s.end)?;
    Some(Validity { period_s: start_s..last.period_s.end, ..last })
}

pub(super) fn parse_all<'a>(all: &'a [CertificateDer<'_>]) -> Vec<Certificate<'a>> {
    all.iter().filter_map(|der| Certificate::parse(der).ok()).collect()
}

fn validity(certificate: &Certificate<'_>) -> Validity {
    let validity = certificate.x509.validity();
    let period_s = validity.not_before.timestamp()..validity.not_after.timestamp();
    Validity { lifetime_s: period_s.end - period_s.start, period_s }
}

/// Loads the trusted CAs from `path`, or from the system trust store.
pub(super) fn authorities(path: Option<&Path>) -> Result<Roots, Error> {
    let mut roots = Roots::default();
    match path {
        Some(path) => {
            for certificate in chain(path)? {
                roots
                    .add(certificate)
                    .map_err(|error| invalid_file(path, format!("x509: {error}")))?;
            }
        }
        None => {
            for certificate in rustls_native_certs::load_native_certs().certs {
                // As in Go, skip malformed system certificates.
                let _ = roots.add(certificate);
            }
        }
    }
    Ok(roots)
}

/// Whether the bundles at the two paths have a CA in common.
pub fn share_authority(one: &Path, other: &Path) -> Result<bool, Error> {
    let ones = chain(one)?;
    let others = chain(other)?;
    let others = parse_all(&others);
    let is_shared = |ca: &Certificate<'_>| {
        others.iter().any(|it| it.x509.public_key().raw == ca.x509.public_key().raw)
    };
    Ok(parse_all(&ones).iter().any(is_shared))
}

/// Reads one CRL in DER, or any number in PEM.
pub(super) fn revoked_serials(path: &Path) -> Result<HashSet<Vec<u8>>, Error> {
    let bytes = read(path)?;
    let mut lists: Vec<CertificateRevocationListDer<'_>> = Vec::new();
    if CertificateRevocationList::from_der(&bytes)
        .is_ok_and(|(rest, _)| rest.trim_ascii().is_empty())
    {
        lists.push(bytes.into());
    } else {
        let malformed = |why: &str| invalid_file(path, format!("x509: malformed crl: {why}"));
        let blocks = pem::blocks(&bytes).map_err(|error| {
            malformed(&format!("it is neither one list in DER, nor PEM ({error})"))
        })?;
        for block in blocks.iter().filter(|block| block.label.ends_with("CRL")) {
            lists.push(decode(path, block, "X509 CRL")?);
        }
        if lists.is_empty() {
            return Err(malformed("the file has no list"));
        }
    }
    let mut serials = HashSet::new();
    for list in &lists {
        let (_, list) = CertificateRevocationList::from_der(list)
            .map_err(|error| invalid_file(path, format!("x509: malformed crl: {error}")))?;
        let revoked = list.iter_revoked_certificates();
        serials.extend(revoked.map(|certificate| certificate.raw_serial().to_vec()));
    }
    Ok(serials)
}
