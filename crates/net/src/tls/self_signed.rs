//! Generates certificates: the self-signed one for `--auto-tls` and `--peer-auto-tls`, which clients
//! must either have a copy of or not verify, and a self-signed CA that issues others.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use cored_config::tls::Pair;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
};

use super::Error;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Returns the certificate in `directory`, as etcd does. If there is none, generates one for
/// `hosts` that is valid for `years` years.
pub fn make_self_signed(directory: &Path, hosts: &[String], years: u64) -> Result<Pair, Error> {
    let pair = Pair { cert_file: directory.join("cert.pem"), key_file: directory.join("key.pem") };
    // An empty file counts as missing.
    let is_non_empty = |path| fs::metadata(path).is_ok_and(|file| file.len() > 0);
    if is_non_empty(&pair.cert_file) && is_non_empty(&pair.key_file) {
        return Ok(pair);
    }
    let failed = |why: String| Error::SelfSigned { path: PathBuf::from(directory), why };
    let (certificate, key) =
        certificate(hosts, years).map_err(|error| failed(error.to_string()))?;
    let write = || {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        // Remove the certificate first and write it last, so that it is never paired with the wrong
        // key.
        match fs::remove_file(&pair.cert_file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        replace_file(&pair.key_file, 0o600, &key)?;
        replace_file(&pair.cert_file, 0o666, &certificate)
    };
    write().map_err(|error| failed(error.to_string()))?;
    tracing::warn!(path = %directory.display(), years, "generated a self-signed certificate");
    Ok(pair)
}

/// A certificate authority that writes its files into one directory. Its own key is only in memory.
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    directory: PathBuf,
    years: u64,
}

impl Authority {
    /// Writes `NAME.crt`. It is valid for `years` years, and so are the certificates that it issues.
    pub fn create(directory: &Path, name: &str, years: u64) -> io::Result<Authority> {
        let mut params = parameters(&[], years).map_err(io::Error::other)?;
        params.distinguished_name.push(DnType::OrganizationName, "cored");
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.extended_key_usages.clear();
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let issuer = CertifiedIssuer::self_signed(params, key).map_err(io::Error::other)?;
        replace_file(&directory.join(format!("{name}.crt")), 0o666, &issuer.pem())?;
        Ok(Authority { issuer, directory: directory.to_owned(), years })
    }

    /// Writes `NAME.crt`, which has the common name `name` and is valid for `hosts`, and `NAME.key`.
    pub fn issue(&self, name: &str, hosts: &[String]) -> io::Result<()> {
        let mut params = parameters(hosts, self.years).map_err(io::Error::other)?;
        params.distinguished_name.push(DnType::CommonName, name);
        // A browser may know several CAs of the same name.
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(io::Error::other)?;
        replace_file(&self.directory.join(format!("{name}.key")), 0o600, &key.serialize_pem())?;
        replace_file(&self.directory.join(format!("{name}.crt")), 0o666, &certificate.pem())
    }
}

/// Replaces a file atomically and durably. The new file has the permissions `mode`, less the umask.
pub fn replace_file(path: &Path, mode: u32, content: &str) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut options = OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(mode).open(&new)?;
    file.write_all(content.as_bytes())?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

fn certificate(hosts: &[String], years: u64) -> Result<(String, String), rcgen::Error> {
    let mut params = parameters(hosts, years)?;
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    let key = KeyPair::generate()?;
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

/// A certificate for both servers and clients, with an empty subject.
fn parameters(hosts: &[String], years: u64) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(hosts.to_vec())?;
    params.distinguished_name = DistinguishedName::new();
    let now = SystemTime::now();
    params.not_before = now.into();
    params.not_after = (now + YEAR * u32::try_from(years).unwrap_or(u32::MAX)).into();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_certificate_pair_is_regenerated() {
        let directory = tempfile::tempdir().expect("a directory");
        let read = || {
            let pair = make_self_signed(directory.path(), &["localhost".into()], 1000);
            let Pair { cert_file, key_file } = pair.expect("made or found");
            [cert_file, key_file].map(|path| fs::read_to_string(path).expect("written"))
        };
        let first = read();
        assert_eq!(read(), first);
        fs::write(directory.path().join("cert.pem"), "").expect("written");
        let second = read();
        assert!(second[0].contains("CERTIFICATE") && second[1] != first[1]);
        fs::remove_file(directory.path().join("key.pem")).expect("removed");
        assert!(read()[0] != second[0], "a certificate for the new key");
    }
}
