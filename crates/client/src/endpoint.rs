//! A server's address, and plain or TLS sockets to it.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, UnixStream, lookup_host};
use tokio_rustls::TlsConnector;

use super::Error;

/// A socket, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

/// A server to connect to. It is displayed as the user wrote it.
#[derive(Clone, Debug)]
pub struct Endpoint {
    text: String,
    /// `host:port`. As in etcd, that of a Unix socket is the name of its file.
    pub address: String,
    unix_socket: Option<PathBuf>,
    pub proxy: Option<Proxy>,
    pub tls: Option<ClientConfig>,
    /// Overrides the host name that the server certificate is verified against.
    pub server_name: Option<String>,
}

/// An HTTP proxy that opens tunnels with `CONNECT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proxy {
    /// `host:port`.
    pub address: String,
    /// The value of `Proxy-Authorization`.
    pub authorization: Option<String>,
}

/// Returns the proxy for an [`Endpoint::address`], or why the settings for proxies are invalid.
pub type ChooseProxy = fn(&str) -> Result<Option<Proxy>, String>;

/// Limits the headers of a proxy's response.
const RESPONSE_BYTES_MAX: usize = 16 << 10;

impl Endpoint {
    /// Parses `host:port`, with or without `http://` or `https://`, or a path after `unix://`, `unix:`,
    /// `unixs://` or `unixs:`. Only `tls` decides whether connections are encrypted.
    pub fn new(text: &str, tls: Option<ClientConfig>) -> Result<Endpoint, Error> {
        let path = text.strip_prefix("unix:").or(text.strip_prefix("unixs:"));
        let path = path.map(|path| path.strip_prefix("//").unwrap_or(path));
        let address = match path {
            Some(path) => path.rsplit('/').next().unwrap_or(path),
            None => text.trim_start_matches("http://").trim_start_matches("https://"),
        };
        let address = address.trim_end_matches('/').to_owned();
        if address.is_empty() || path.is_none() && !address.contains(':') {
            return Err(Error::Endpoint(format!("{text:?}: expected host:port or unix://PATH")));
        }
        let unix_socket = path.map(PathBuf::from);
        let text = text.to_owned();
        Ok(Endpoint { text, address, unix_socket, proxy: None, tls, server_name: None })
    }

    pub fn is_unix_socket(&self) -> bool {
        self.unix_socket.is_some()
    }

    /// Opens a socket, without a timeout.
    pub async fn dial(&self) -> Result<Box<dyn Socket>, Error> {
        if let Some(path) = &self.unix_socket {
            return self.secure(UnixStream::connect(path).await?).await;
        }
        let (host, port) = self.host_and_port();
        let address = format!("{host}:{port}");
        let socket = match &self.proxy {
            Some(proxy) => proxy.tunnel(&address).await?,
            None => TcpStream::connect(address).await?,
        };
        self.set_up(socket).await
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
        self.secure(socket).await
    }

    async fn secure(&self, socket: impl Socket + 'static) -> Result<Box<dyn Socket>, Error> {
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

impl Proxy {
    /// An error never looks like a refused connection, which would prove that the server is down.
    async fn tunnel(&self, to: &str) -> Result<TcpStream, Error> {
        let address = &self.address;
        let failed = |error| io::Error::other(format!("the proxy at {address}: {error}"));
        let mut socket = TcpStream::connect(address).await.map_err(failed)?;
        let status = self.request(&mut socket, to).await.map_err(failed)?;
        let text = format!("the proxy at {address} responds to a request for {to} with {status:?}");
        match status.split(' ').nth(1).and_then(|code| code.parse().ok()) {
            Some(200..300) => Ok(socket),
            // The server may be restarting.
            Some(500..600) => Err(io::Error::other(text).into()),
            _ => Err(Error::Endpoint(text)),
        }
    }

    /// Returns the status line. It reads no byte beyond the headers, since those are the server's.
    async fn request(&self, socket: &mut TcpStream, to: &str) -> io::Result<String> {
        let mut request = format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n");
        if let Some(authorization) = &self.authorization {
            request += &format!("Proxy-Authorization: {authorization}\r\n");
        }
        socket.write_all((request + "\r\n").as_bytes()).await?;
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            if response.len() == RESPONSE_BYTES_MAX {
                return Err(io::Error::other("its response is too long"));
            }
            response.push(socket.read_u8().await?);
        }
        Ok(String::from_utf8_lossy(&response).lines().next().unwrap_or_default().to_owned())
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
