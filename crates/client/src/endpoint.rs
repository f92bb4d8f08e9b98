//! A server's address, and plain or TLS sockets to it.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio_rustls::TlsConnector;

use super::Error;

/// A socket, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

/// A server to connect to. It is displayed as the user wrote it.
#[derive(Clone, Debug)]
pub struct Endpoint {
    text: String,
    /// `host:port`.
    pub address: String,
    pub tls: Option<ClientConfig>,
    /// Overrides the host name that the server certificate is verified against.
    pub server_name: Option<String>,
}

impl Endpoint {
    /// Parses `host:port`, with or without `http://` or `https://`. The scheme is ignored: `tls`
    /// decides whether connections are encrypted.
    pub fn new(text: &str, tls: Option<ClientConfig>) -> Result<Endpoint, Error> {
        let invalid = |why: &str| Err(Error::Endpoint(format!("{text:?}: {why}")));
        if text.starts_with("unix:") || text.starts_with("unixs:") {
            return invalid("only TCP is supported");
        }
        let address = text.trim_start_matches("http://").trim_start_matches("https://");
        let address = address.trim_end_matches('/').to_owned();
        if !address.contains(':') {
            return invalid("expected host:port");
        }
        Ok(Endpoint { text: text.to_owned(), address, tls, server_name: None })
    }

    /// Opens a socket, without a timeout.
    pub async fn dial(&self) -> Result<Box<dyn Socket>, Error> {
        let (host, port) = self.host_and_port();
        self.set_up(TcpStream::connect(format!("{host}:{port}")).await?).await
    }

    /// Like [`Endpoint::dial`], from this local address.
    pub async fn dial_from(&self, source: IpAddr) -> Result<Box<dyn Socket>, Error> {
        let mut addresses = lookup_host(&self.address).await?;
        let address = addresses.find(|address| address.is_ipv4() == source.is_ipv4());
        let address = address.ok_or(io::Error::from(io::ErrorKind::AddrNotAvailable))?;
        let socket = if source.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind(SocketAddr::new(source, 0))?;
        self.set_up(socket.connect(address).await?).await
    }

    async fn set_up(&self, socket: TcpStream) -> Result<Box<dyn Socket>, Error> {
        socket.set_nodelay(true)?;
        let Some(config) = &self.tls else { return Ok(Box::new(socket)) };
        let connector = TlsConnector::from(Arc::new(config.clone()));
        Ok(Box::new(connector.connect(self.tls_name()?, socket).await?))
    }

    /// The name that the server certificate must be valid for.
    pub fn tls_name(&self) -> Result<ServerName<'static>, Error> {
        let host = self.host_and_port().0.trim_matches(['[', ']']);
        let name = self.server_name.as_deref().unwrap_or(host).to_owned();
        name.try_into().map_err(|_| Error::Endpoint(self.address.clone()))
    }

    fn host_and_port(&self) -> (&str, &str) {
        let (host, port) = self.address.rsplit_once(':').unwrap_or((&self.address, ""));
        // Names from DNS records end with a dot.
        (host.trim_end_matches('.'), port)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
