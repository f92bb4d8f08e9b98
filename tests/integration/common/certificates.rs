//! Certificate authorities and TLS clients for tests.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cored_client::Endpoint;
use cored_config::tls::Pair;
use cored_net::tls::{Trust, client};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use super::http::socket;

/// A certificate authority. It writes all files into a directory.
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    directory: PathBuf,
    /// The CA certificate.
    pub file: PathBuf,
}

impl Authority {
    pub fn new(directory: &Path, name: &str) -> Authority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let file = directory.join(format!("{name}.crt"));
        fs::write(&file, issuer.pem()).unwrap();
        Authority { issuer, directory: directory.to_owned(), file }
    }

    /// Issues a certificate with `name` as its common name and as a host name.
    pub fn issue(&self, name: &str) -> Pair {
        self.issue_with(name, |_| ())
    }

    /// Like [`Authority::issue`], with changed parameters.
    pub fn issue_with(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) -> Pair {
        let hosts = [name, "localhost", "127.0.0.1"].map(str::to_owned);
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let file = |extension| self.directory.join(format!("{name}.{extension}"));
        let pair = Pair { cert_file: file("crt"), key_file: file("key") };
        fs::write(&pair.cert_file, certificate.pem()).unwrap();
        fs::write(&pair.key_file, key.serialize_pem()).unwrap();
        pair
    }

    /// Writes a CRL that revokes these serial numbers.
    pub fn revoke(&self, serials: &[u64]) -> PathBuf {
        let revoked = |serial: &u64| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(4000, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let file = self.directory.join("revoked.crl");
        // etcd accepts only DER.
        fs::write(&file, params.signed_by(&self.issuer).unwrap().der()).unwrap();
        file
    }

    /// A client that trusts this authority and presents `pair`.
    pub fn client(&self, pair: Option<&Pair>) -> Arc<ClientConfig> {
        Arc::new(client(Trust::File(&self.file), pair).expect("certificates that can be read"))
    }
}

/// A TLS connection. The handshake happens on the first read or write.
pub type TlsStream = StreamOwned<ClientConnection, std::net::TcpStream>;

pub fn connect(port: u16, client: &Arc<ClientConfig>) -> TlsStream {
    let name = ServerName::try_from("localhost").unwrap();
    StreamOwned::new(ClientConnection::new(Arc::clone(client), name).unwrap(), socket(port))
}

/// Sends a GET on an open connection and returns the status line.
pub fn get_status_line(connection: &mut TlsStream, path: &str) -> io::Result<String> {
    write!(connection, "GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n")?;
    let mut response = Vec::new();
    let mut buffer = [0; 4096];
    while !response.windows(4).any(|end| end == b"\r\n\r\n") {
        match connection.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => response.extend_from_slice(&buffer[..count]),
        }
    }
    let response = String::from_utf8_lossy(&response).into_owned();
    Ok(response.lines().next().unwrap_or_default().to_owned())
}

/// Forwards each plaintext connection at the port `plain` to the port `secure`, as `client`.
pub fn tunnel(plain: u16, secure: u16, client: &ClientConfig) {
    let listener = std::net::TcpListener::bind(("127.0.0.1", plain)).expect("a free port");
    let endpoint = Endpoint::new(&format!("127.0.0.1:{secure}"), Some(client.clone())).unwrap();
    let forward = move |near: std::net::TcpStream| {
        near.set_nonblocking(true)?;
        cored_client::runtime()?.block_on(async {
            let mut near = tokio::net::TcpStream::from_std(near)?;
            let mut far = endpoint.dial().await.map_err(io::Error::other)?;
            tokio::io::copy_bidirectional(&mut near, &mut far).await
        })
    };
    std::thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let forward = forward.clone();
            std::thread::spawn(move || forward(near));
        }
    });
}
