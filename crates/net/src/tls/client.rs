//! Client-side TLS configuration: which servers to accept, and which certificate to present.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cored_config::tls::{CertificateFilter, Pair, Tls};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme,
    SupportedProtocolVersion,
};

use super::algorithms::{provider, versions};
use super::certificate::Certificate;
use super::chain::{Purpose, Roots};
use super::revocation::Revoked;
use super::{Error, Session, fault, files, hosts};

/// Which server certificates are accepted.
#[derive(Clone, Copy, Debug)]
pub enum Trust<'a> {
    /// Those signed by a CA in this file.
    File(&'a Path),
    /// Those signed by a CA in the system trust store.
    System,
    All,
}

/// Builds a client configuration that presents `pair`, if given. Fails if a file is missing or
/// invalid.
pub fn client(trust: Trust<'_>, pair: Option<&Pair>) -> Result<ClientConfig, Error> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let revoked = Revoked::default();
    client_config(provider, rustls::DEFAULT_VERSIONS, trust, &CertificateFilter::All, revoked, pair)
}

/// The TLS files of a client that reconnects. They are reloaded for each connection, so that new
/// certificates take effect without a restart.
#[derive(Clone, Debug)]
pub struct Files {
    /// The CAs for server certificates, or `None` for the system trust store.
    pub trusted_ca_file: Option<PathBuf>,
    pub skips_verification: bool,
    pub pair: Option<Pair>,
}

impl Files {
    /// Loads the files into a configuration for HTTP/2.
    pub fn read(&self) -> Result<ClientConfig, Error> {
        let trust = match &self.trusted_ca_file {
            _ if self.skips_verification => Trust::All,
            Some(path) => Trust::File(path),
            None => Trust::System,
        };
        let mut config = client(trust, self.pair.as_ref())?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

/// Builds the configuration for dialing a peer. Call it for each connection, so that new
/// certificates and revocations take effect without a restart.
pub fn member(tls: &Tls) -> Result<ClientConfig, Error> {
    let trust = match &tls.trusted_ca_file {
        // Auto-generated certificates are self-signed.
        _ if tls.auto => Trust::All,
        Some(path) => Trust::File(path),
        None => Trust::System,
    };
    let pair = tls.client_pair.as_ref().or(tls.pair.as_ref());
    client_config(provider(tls), &versions(tls), trust, &tls.allowed, Revoked::load(tls)?, pair)
}

/// Performs the client handshake on a blocking `socket`. The server's certificate must be valid for
/// `host`, except with [`Trust::All`].
///
/// # Errors
/// If the server's certificate is rejected, `host` is invalid, or I/O fails. If the server rejects
/// our certificate, the error may surface only on the first read.
pub fn connect(
    config: ClientConfig,
    host: &str,
    socket: &mut (impl Read + Write),
) -> io::Result<Box<Session>> {
    let host = host.trim_matches(['[', ']']).to_owned().try_into().map_err(io::Error::other)?;
    let connection = ClientConnection::new(Arc::new(config), host);
    let mut connection = connection.map_err(io::Error::other)?;
    while connection.is_handshaking() || connection.wants_write() {
        if let Err(error) = fault::with_fault(|| connection.complete_io(socket)) {
            // rustls writes only once after an error, which may leave out the alert that tells the
            // server the reason.
            while connection.wants_write() && matches!(connection.write_tls(socket), Ok(1..)) {}
            return Err(error);
        }
    }
    Ok(Box::new(Session::new(connection.into(), None)))
}

fn client_config(
    provider: Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
    trust: Trust<'_>,
    allowed: &CertificateFilter,
    revoked: Revoked,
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
        revoked,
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

#[derive(Debug)]
struct ServerVerifier {
    /// `None` accepts any issuer. The server must still hold the private key.
    roots: Option<Roots>,
    algorithms: WebPkiSupportedAlgorithms,
    allowed: CertificateFilter,
    revoked: Revoked,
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
        let intermediates = Certificate::parse_all(intermediates)?;
        let verify = || {
            hosts::check_allowed(&leaf, &self.allowed)?;
            self.revoked.check(&leaf, &intermediates)?;
            let Some(roots) = &self.roots else { return Ok(()) };
            roots.verify(&leaf, &intermediates, Purpose::Server, now, &self.algorithms)?;
            if !hosts::is_for_host(&leaf, &name.to_str()) {
                let expected = name.to_owned();
                let presented = leaf.names.iter().map(ToString::to_string).collect();
                return Err(CertificateError::NotValidForNameContext { expected, presented });
            }
            Ok(())
        };
        verify()
            .inspect_err(|error| fault::record(error, &leaf, Purpose::Server, &self.allowed))?;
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
