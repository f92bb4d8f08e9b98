//! The TLS settings of a connecting side: which servers it accepts, and the certificate that it
//! sends.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme,
    SupportedProtocolVersion,
};

use super::certificate::Certificate;
use super::chain::{Purpose, Roots};
use super::{Error, Session, files, names, provider, versions};
use crate::config::tls::{Allowed, Pair, Tls};

/// Which certificates of servers are accepted.
#[derive(Clone, Copy, Debug)]
pub enum Trust<'a> {
    /// Those signed by an authority in this file.
    File(&'a Path),
    /// Those signed by an authority that this machine trusts.
    System,
    /// All certificates.
    All,
}

/// The settings of a client. If there is a `pair`, the client sends this certificate.
///
/// # Errors
/// A file is missing or invalid.
pub fn client(trust: Trust<'_>, pair: Option<&Pair>) -> Result<ClientConfig, Error> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    connecting(provider, rustls::DEFAULT_VERSIONS, trust, &Allowed::All, pair)
}

/// The files of a client that connects again and again. It reads them for each connection, so that new certificates are
/// used without a restart.
#[derive(Clone, Debug)]
pub struct Files {
    /// The authorities that sign certificates of servers. `None` for those that this machine trusts.
    pub trusted_ca_file: Option<PathBuf>,
    /// Accept all certificates instead.
    pub trusts_all: bool,
    /// The certificate of the client.
    pub pair: Option<Pair>,
}

impl Files {
    /// The settings for a connection with HTTP/2.
    ///
    /// # Errors
    /// A file is missing or invalid.
    pub fn read(&self) -> Result<ClientConfig, Error> {
        let trust = match &self.trusted_ca_file {
            _ if self.trusts_all => Trust::All,
            Some(path) => Trust::File(path),
            None => Trust::System,
        };
        let mut config = client(trust, self.pair.as_ref())?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

/// The settings of a member that connects to another one. Reads the files again for each
/// connection, so that new certificates are used without a restart.
///
/// # Errors
/// A file is missing or invalid.
pub fn member(tls: &Tls) -> Result<ClientConfig, Error> {
    let trust = match &tls.trusted_ca_file {
        // The certificates that members make for themselves are not signed by an authority.
        _ if tls.auto => Trust::All,
        Some(path) => Trust::File(path),
        None => Trust::System,
    };
    let pair = tls.client_pair.as_ref().or(tls.pair.as_ref());
    connecting(provider(tls), &versions(tls), trust, &tls.allowed, pair)
}

/// Does the handshake with the listening side, whose certificate must be valid for `host`, the host
/// in its URL. [`Trust::All`] skips this check. `socket` must block.
///
/// # Errors
/// The certificate is not accepted, or `host` is not a valid name, or reading or writing fails. If
/// the listening side refuses the certificate of this side, the error may only be returned by the
/// first read.
pub fn connect(
    config: ClientConfig,
    host: &str,
    socket: &mut (impl Read + Write),
) -> io::Result<Box<Session>> {
    let host = host.trim_matches(['[', ']']).to_owned().try_into().map_err(io::Error::other)?;
    let connection = ClientConnection::new(Arc::new(config), host);
    let mut connection = connection.map_err(io::Error::other)?;
    while connection.is_handshaking() || connection.wants_write() {
        connection.complete_io(socket)?;
    }
    Ok(Box::new(Session::new(connection.into(), None)))
}

fn connecting(
    provider: Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
    trust: Trust<'_>,
    allowed: &Allowed,
    pair: Option<&Pair>,
) -> Result<ClientConfig, Error> {
    let roots = match trust {
        Trust::File(path) => Some(files::authorities(Some(path))?),
        Trust::System => Some(files::authorities(None)?),
        Trust::All => None,
    };
    let servers = ServerVerifier {
        roots,
        algorithms: provider.signature_verification_algorithms,
        allowed: allowed.clone(),
    };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
    let builder = builder.with_protocol_versions(versions)?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(servers));
    Ok(match pair {
        Some(pair) => {
            let pair = files::pair(pair, &provider)?;
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair)))
        }
        None => builder.with_no_client_auth(),
    })
}

/// Checks the certificates of servers.
#[derive(Debug)]
struct ServerVerifier {
    /// `None` accepts certificates of all issuers. The server must still have the key.
    roots: Option<Roots>,
    algorithms: WebPkiSupportedAlgorithms,
    allowed: Allowed,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let leaf = Certificate::parse(end_entity)?;
        names::check_allowed(&leaf, &self.allowed)?;
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let intermediates = Certificate::parse_all(intermediates)?;
        roots.verify(&leaf, &intermediates, Purpose::Server, now, &self.algorithms)?;
        if !names::is_for_host(&leaf, &name.to_str()) {
            let expected = name.to_owned();
            let presented = leaf.names.iter().map(ToString::to_string).collect();
            return Err(CertificateError::NotValidForNameContext { expected, presented }.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Certificate::parse(certificate)?.verify_tls12(message, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Certificate::parse(certificate)?.verify_tls13(message, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
