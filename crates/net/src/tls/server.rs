//! Server-side TLS configuration: the certificate, and which clients to accept. Each new connection
//! reloads the files if they have changed. If the new files are unusable, the old configuration
//! stays in effect.

use std::sync::Arc;

use cored_config::tls::Tls;
use parking_lot::Mutex;
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier as _;
use rustls::server::{Acceptor, ProducesTickets};
use rustls::sign::SingleCertAndKey;
use rustls::{HandshakeKind, ServerConfig, ServerConnection};

use super::Error;
use super::algorithms::{provider, versions};
use super::certificate::Certificate;
use super::client_verifier::ClientVerifier;
use super::files::{self, FileStamp};

const HTTP1: &[u8] = b"http/1.1";

/// ALPN protocols, in order of preference.
type Protocols = &'static [&'static [u8]];

/// A listener's TLS configuration.
#[derive(Debug)]
pub struct Server {
    tls: Tls,
    protocols: Protocols,
    /// Encrypts session tickets. Kept across reloads, so that clients can resume their sessions.
    tickets: Arc<dyn ProducesTickets>,
    loaded: Mutex<LoadedConfig>,
}

#[derive(Debug)]
struct LoadedConfig {
    /// Identifies the file versions that were loaded.
    stamps: Vec<FileStamp>,
    config: Arc<ServerConfig>,
    clients: Option<Arc<ClientVerifier>>,
    /// The last reload error, so that it is logged only once.
    last_error: String,
}

impl Server {
    /// Loads the files, and fails if one is missing or invalid. Panics if `tls` names no
    /// certificate.
    pub fn open(tls: Tls) -> Result<Server, Error> {
        Server::with_protocols(tls, &[b"h2", HTTP1])
    }

    /// Like [`Server::open`], but never negotiates HTTP/2.
    pub fn open_for_http1(tls: Tls) -> Result<Server, Error> {
        Server::with_protocols(tls, &[HTTP1])
    }

    fn with_protocols(tls: Tls, protocols: Protocols) -> Result<Server, Error> {
        let tickets = rustls::crypto::aws_lc_rs::Ticketer::new()?;
        let loaded = Mutex::new(load(&tls, protocols, &tickets)?);
        Ok(Server { tls, protocols, tickets, loaded })
    }

    /// The settings. If they have `check_address`, the owner of the listener must call
    /// [`check_source_address`](super::Session::check_source_address) for each session.
    pub fn settings(&self) -> &Tls {
        &self.tls
    }

    /// Creates a connection, after reloading any changed files.
    pub(super) fn accept(&self) -> Result<ServerConnection, rustls::Error> {
        let mut loaded = self.loaded.lock();
        if stamps(&self.tls) != loaded.stamps {
            match load(&self.tls, self.protocols, &self.tickets) {
                Ok(new) => {
                    tracing::info!("reloaded the changed certificates");
                    *loaded = new;
                }
                Err(error) => {
                    let last_error = error.to_string();
                    if last_error != loaded.last_error {
                        tracing::warn!(%error, "cannot use the changed certificates; keeping the old ones");
                        loaded.last_error = last_error;
                    }
                }
            }
        }
        ServerConnection::new(Arc::clone(&loaded.config))
    }

    /// Checks the client after the handshake, and returns its common name if
    /// `--client-cert-auth` is set. rustls does not verify the certificate of a resumed session, so
    /// this function does, against the current CA and revocation files.
    pub(super) fn identify(
        &self,
        connection: &ServerConnection,
    ) -> Result<Option<Arc<str>>, rustls::Error> {
        let clients = self.loaded.lock().clients.clone();
        let Some(clients) = clients else { return Ok(None) };
        let shown = connection.peer_certificates().and_then(<[_]>::split_first);
        let (certificate, others) = shown.ok_or(rustls::Error::NoCertificatesPresented)?;
        if connection.handshake_kind() == Some(HandshakeKind::Resumed) {
            clients.verify_client_cert(certificate, others, UnixTime::now())?;
        }
        let certificate = Certificate::parse(certificate)?;
        if !self.tls.client_cert_auth {
            return Ok(None);
        }
        Ok(certificate.common_name().map(Arc::from))
    }
}

/// Whether the first bytes of a connection start a handshake that may lead to HTTP/1.1. That of a gRPC
/// client does not, because it offers only HTTP/2.
pub fn may_be_http1(mut first_bytes: &[u8]) -> bool {
    let mut acceptor = Acceptor::default();
    match acceptor.read_tls(&mut first_bytes).map(|_| acceptor.accept()) {
        Ok(Ok(Some(accepted))) => {
            accepted.client_hello().alpn().is_none_or(|mut offered| offered.any(|it| it == HTTP1))
        }
        // The rest of the hello has not arrived.
        Ok(Ok(None)) => true,
        Ok(Err(_)) | Err(_) => false,
    }
}

fn stamps(tls: &Tls) -> Vec<FileStamp> {
    let pair = tls.pair.iter().flat_map(|pair| [&pair.cert_file, &pair.key_file]);
    let paths = pair.chain(&tls.trusted_ca_file).chain(&tls.crl_file);
    paths.map(|path| files::stamp(path)).collect()
}

fn load(
    tls: &Tls,
    protocols: Protocols,
    tickets: &Arc<dyn ProducesTickets>,
) -> Result<LoadedConfig, Error> {
    // Stat before reading, so that a concurrent change is noticed next time.
    let stamps = stamps(tls);
    let provider = provider(tls);
    let pair = tls.pair.as_ref().expect("a listener has a certificate");
    let pair = files::pair(pair, &provider)?;
    let clients = ClientVerifier::load(tls)?.map(Arc::new);
    let builder = ServerConfig::builder_with_provider(provider);
    let builder = builder.with_protocol_versions(&versions(tls))?;
    let builder = match &clients {
        Some(clients) => builder.with_client_cert_verifier(Arc::clone(clients) as _),
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    config.ticketer = Arc::clone(tickets);
    Ok(LoadedConfig { stamps, config: Arc::new(config), clients, last_error: String::new() })
}
