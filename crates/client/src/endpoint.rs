//! A server's address, and plain or TLS sockets to it.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cored_net::dns;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::Error;
use super::page::Head;

/// The delay between the attempts to connect to a host's addresses that RFC 8305 recommends.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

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
        let socket = match &self.proxy {
            Some(proxy) => proxy.tunnel(&self.address).await?,
            None => connect(lookup_host(&self.address).await?, None).await?,
        };
        self.set_up(socket).await
    }

    /// Like [`Endpoint::dial`], from this local address.
    pub async fn dial_from(&self, source: IpAddr) -> Result<Box<dyn Socket>, Error> {
        let addresses = lookup_host(&self.address).await?;
        let addresses = addresses.filter(|address| address.is_ipv4() == source.is_ipv4());
        self.set_up(connect(addresses, Some(source)).await?).await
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
        let host = self.address.rsplit_once(':').map_or(&*self.address, |(host, _)| host);
        // A final dot matters only for the lookup. Certificates and SNI have none.
        let host = host.trim_matches(['[', ']']).trim_end_matches('.');
        let name = self.server_name.as_deref().unwrap_or(host).to_owned();
        name.try_into().map_err(|_| Error::Endpoint(self.address.clone()))
    }
}

async fn lookup_host(address: &str) -> io::Result<impl Iterator<Item = SocketAddr> + use<>> {
    if let Ok(address) = address.parse::<SocketAddr>() {
        return Ok(vec![address].into_iter());
    }
    let address = address.to_owned();
    Ok(tokio::task::spawn_blocking(move || dns::resolve(&address)).await??.into_iter())
}

/// Connects to whichever of a host's addresses accepts first. An attempt starts when an earlier one has
/// failed, or after [`ATTEMPT_DELAY`]. Otherwise one address that drops packets would use up the
/// caller's timeout. If all attempts fail, returns the last error.
async fn connect(
    addresses: impl Iterator<Item = SocketAddr>,
    source: Option<IpAddr>,
) -> io::Result<TcpStream> {
    let mut addresses = addresses.peekable();
    let mut attempts = JoinSet::new();
    let mut last = io::ErrorKind::AddrNotAvailable.into();
    loop {
        if let Some(address) = addresses.next() {
            attempts.spawn(connect_to(address, source));
        }
        let finished = if addresses.peek().is_some() {
            let Ok(finished) = timeout(ATTEMPT_DELAY, attempts.join_next()).await else { continue };
            finished
        } else {
            attempts.join_next().await
        };
        let Some(finished) = finished else { return Err(last) };
        match finished? {
            Ok(socket) => return Ok(socket),
            Err(error) => last = error,
        }
    }
}

async fn connect_to(address: SocketAddr, source: Option<IpAddr>) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(source) = source {
        socket.bind(SocketAddr::new(source, 0))?;
    }
    socket.connect(address).await
}

impl Proxy {
    /// An error never looks like a refused connection, which would prove that the server is down.
    async fn tunnel(&self, to: &str) -> Result<TcpStream, Error> {
        let address = &self.address;
        let failed = |error| io::Error::other(format!("the proxy at {address}: {error}"));
        let mut socket =
            connect(lookup_host(address).await.map_err(failed)?, None).await.map_err(failed)?;
        let Head { status, reason, .. } = self.request(&mut socket, to).await.map_err(failed)?;
        let text =
            format!("the proxy at {address} responds to a request for {to} with {status} {reason}");
        match status {
            200..300 => Ok(socket),
            // The proxy is busy, or the server may be restarting.
            429 | 500..600 => Err(io::Error::other(text).into()),
            _ => Err(Error::Endpoint(text)),
        }
    }

    /// It reads no byte beyond the head, since those are the server's.
    async fn request(&self, socket: &mut TcpStream, to: &str) -> io::Result<Head> {
        let mut request = format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n");
        if let Some(authorization) = &self.authorization {
            request += &format!("Proxy-Authorization: {authorization}\r\n");
        }
        socket.write_all((request + "\r\n").as_bytes()).await?;
        let mut response = Vec::new();
        while response.len() < RESPONSE_BYTES_MAX {
            response.push(socket.read_u8().await?);
            if response.ends_with(b"\n")
                && let Some(head) = Head::parse(&response)?
            {
                return Ok(head);
            }
        }
        Err(io::Error::other("its response is too long"))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_is_closed_or_drops_packets_does_not_hide_the_next() {
        let test = async {
            let listen = || {
                let socket = TcpSocket::new_v4()?;
                socket.bind(([127, 0, 0, 1], 0).into())?;
                socket.listen(0)
            };
            // Linux drops the packets for a listener whose backlog is full.
            let full = listen()?;
            let _queued = TcpStream::connect(full.local_addr()?).await?;
            let open = listen()?;
            let addresses = [([127, 0, 0, 1], 1).into(), full.local_addr()?, open.local_addr()?];
            let socket = connect(addresses.into_iter(), None).await?;
            assert_ne!(socket.peer_addr()?, addresses[0]);
            let closed = connect(addresses.into_iter().take(1), None).await.expect_err("closed");
            assert_eq!(closed.kind(), io::ErrorKind::ConnectionRefused);
            io::Result::Ok(())
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(test).expect("sockets");
    }
}
