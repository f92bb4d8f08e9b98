//! One connection to a member: opens it, and starts calls. It knows neither the messages nor other endpoints.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cored_http2::client::{self, Call, PREFIX_BYTES, WeakClient, put_prefix};
use cored_proto::CODE_NAMES;
use futures_lite::future::or;
use prost::Message;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

/// HTTP/2 flow control: bytes that the server may send before this client has read them. Large, for connections with
/// a high latency.
const WINDOW_BYTES: u32 = 4 << 20;

/// Members close connections that ping more often, or without a call. etcd's clients have this limit, too.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The parameters of a connection.
#[derive(Clone, Debug)]
pub struct Target {
    /// `host:port`, with or without `http://` or `https://`.
    pub endpoint: String,
    /// The TLS settings; `None` without TLS.
    pub tls: Option<ClientConfig>,
    /// The name that the server's certificate must have, if it is not its host.
    pub server_name: Option<String>,
    /// Time to connect.
    pub dial_timeout: Duration,
    /// Time between pings.
    pub ping_every: Duration,
    /// Time to answer a ping. A server that does not is treated as dead.
    pub ping_patience: Duration,
    /// Largest message that is accepted.
    pub receive_bytes_max: usize,
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The endpoint is not valid.
    #[error("not an endpoint: {0}")]
    Endpoint(String),
    /// The connection could not be opened.
    #[error("cannot connect: {0}")]
    Connect(#[from] io::Error),
    /// The connection or the stream broke.
    #[error(transparent)]
    Broken(client::Error),
    /// The server does not answer pings.
    #[error("the server does not answer any more")]
    Silent,
    /// The server answered with an error.
    #[error("{}", status_text(*.code, .message))]
    Status {
        /// The gRPC status code.
        code: u32,
        /// The server's message.
        message: String,
    },
    /// The login was refused.
    #[error(transparent)]
    Login(Box<Error>),
    /// The answer is not valid gRPC.
    #[error("not a gRPC answer: {0}")]
    NotGrpc(String),
    /// A message of the server is longer than is accepted.
    #[error("the server sent a message of {len} bytes; at most {max} are accepted")]
    TooLong {
        /// Its length.
        len: usize,
        /// The longest one that is accepted.
        max: usize,
    },
    /// The server has no such page. Only cored has those that this program needs.
    #[error("the server has no page {path} (HTTP status {status:?}); is it an etcd?")]
    Page {
        /// The path.
        path: String,
        /// The HTTP status.
        status: String,
    },
    /// The command has timed out. The text is that of etcdctl.
    #[error("context deadline exceeded")]
    Deadline {
        /// The endpoint and the error of the last attempt to connect, if there was one.
        last: Option<(String, Box<Error>)>,
    },
}

impl Error {
    /// Whether the server has refused the call. Then it would also refuse the next one.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        match self {
            Error::Status { code, message } => {
                let is_busy = message == "etcdserver: too many requests";
                ![DEADLINE_EXCEEDED, UNAVAILABLE].contains(code) && !is_busy
            }
            Error::Login(error) => error.is_refusal(),
            Error::Endpoint(_) | Error::NotGrpc(_) | Error::TooLong { .. } | Error::Page { .. } => {
                true
            }
            _ => false,
        }
    }

    /// Whether another endpoint may answer.
    pub(super) fn is_transient(&self) -> bool {
        matches!(self, Error::Broken(_) | Error::Silent | Error::Status { code: UNAVAILABLE, .. })
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Error {
        match error {
            client::Error::Status { code, message } => Error::Status { code, message },
            client::Error::NotGrpc(why) => Error::NotGrpc(why),
            client::Error::TooLong { len, max } => Error::TooLong { len, max },
            client::Error::Lost(why) if why == SILENT => Error::Silent,
            broken => Error::Broken(broken),
        }
    }
}

/// Why a connection was closed whose server answers no pings.
const SILENT: &str = "silent";

const DEADLINE_EXCEEDED: u32 = 4;
/// The code of a server that cannot answer now.
pub const UNAVAILABLE: u32 = 14;

/// The server's own errors are shown as etcd's client does, by their message alone.
fn status_text(code: u32, message: &str) -> String {
    if message.starts_with("etcdserver: ") {
        return message.to_owned();
    }
    match CODE_NAMES.get(code as usize) {
        Some(name) => format!("rpc error: code = {name} desc = {message}"),
        None => format!("rpc error: code = Code({code}) desc = {message}"),
    }
}

/// An open connection. When it closes, all its calls fail.
#[derive(Clone, Debug)]
pub struct Connection {
    client: client::Client,
    address: String,
}

impl Connection {
    /// Connects.
    ///
    /// # Errors
    /// [`Error`], also when the server does not answer in `dial_timeout`.
    pub async fn open(target: &Target) -> Result<Connection, Error> {
        let address = address(&target.endpoint)?.to_owned();
        let socket = timeout(target.dial_timeout, dial(target)).await.map_err(late)??;
        let (client, served) = client::Client::new(socket, WINDOW_BYTES, target.receive_bytes_max);
        let silence = silence(client.downgrade(), target.ping_every, target.ping_patience);
        // Reads and writes until the connection breaks or the server is silent.
        tokio::task::spawn_local(or(served, silence));
        Ok(Connection { client, address })
    }

    /// Whether this call runs on this connection.
    pub(super) fn has(&self, stream: &Stream) -> bool {
        stream.0.is_of(&self.client)
    }

    /// Starts a call of the method `path`.
    ///
    /// # Errors
    /// The connection is broken.
    pub async fn start(&self, path: &str, token: Option<&str>) -> Result<Stream, Error> {
        // With `hasleader`, a member that has lost its leader ends the watch. The client can then continue it on another
        // member.
        let leader = path.ends_with("/Watch").then_some(("hasleader", "true"));
        let token = token.map(|token| ("token", token));
        self.start_with(path, token.into_iter().chain(leader)).await
    }

    /// Starts a call of the method `path` with these metadata.
    ///
    /// # Errors
    /// The connection is broken.
    pub async fn start_with<'a>(
        &self,
        path: &str,
        metadata: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<Stream, Error> {
        let head = client::head(&self.address, path, "coredctl");
        let head = metadata.fold(head.extended(), |head, (name, value)| head.with(name, value));
        Ok(Stream(self.client.start(&Rc::new(head), Bytes::new(), false).await?))
    }
}

/// A call: messages in both directions.
#[derive(Debug)]
pub struct Stream(Call);

impl Stream {
    /// Sends a message, and ends this direction after the last one.
    pub fn send(&mut self, message: &impl Message, is_last: bool) {
        self.0.send(frame(message), is_last);
    }

    /// Sends an encoded message.
    pub fn send_encoded(&mut self, message: &[u8], is_last: bool) {
        let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
        put_prefix(&mut framed, message.len());
        framed.extend_from_slice(message);
        self.0.send(framed.freeze(), is_last);
    }

    /// Sets the size of the largest message that is received, in bytes.
    pub fn accept(&mut self, bytes_max: usize) {
        self.0.accept(bytes_max);
    }

    /// Ends this direction after the last message.
    pub fn end(&mut self) {
        self.0.send(Bytes::new(), true);
    }

    /// Sends the only message of a call. Returns the only one of the answer, which has at most `bytes_max`.
    ///
    /// # Errors
    /// [`Error`], with the status of the call.
    pub async fn only_encoded(&mut self, message: &[u8], bytes_max: usize) -> Result<Bytes, Error> {
        self.send_encoded(message, true);
        self.resume_only(bytes_max).await
    }

    /// Continues [`Stream::only_encoded`] with a higher limit, after it has returned [`Error::TooLong`].
    ///
    /// # Errors
    /// [`Error`], with the status of the call.
    pub async fn resume_only(&mut self, bytes_max: usize) -> Result<Bytes, Error> {
        self.0.accept(bytes_max);
        Ok(self.0.only().await?)
    }

    /// As [`Stream::next`], without decoding the message.
    ///
    /// # Errors
    /// [`Error`], with the status of the call.
    pub async fn next_encoded(&mut self) -> Result<Option<Bytes>, Error> {
        Ok(self.0.next().await?)
    }

    /// Receives the next message, or `None` at the end. Nothing is lost if the future is dropped.
    ///
    /// # Errors
    /// [`Error`], with the status of the call.
    pub async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Error> {
        let Some(message) = self.0.next().await? else { return Ok(None) };
        M::decode(message).map(Some).map_err(|error| Error::NotGrpc(error.to_string()))
    }
}

/// A socket, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

/// Opens a socket, without a timeout.
///
/// # Errors
/// [`Error::Connect`], and [`Error::Endpoint`].
pub async fn dial(target: &Target) -> Result<Box<dyn Socket>, Error> {
    let address = address(&target.endpoint)?;
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    // Names that were found in DNS end with a dot.
    let host = host.trim_end_matches('.');
    let socket = TcpStream::connect(format!("{host}:{port}")).await?;
    socket.set_nodelay(true)?;
    let Some(config) = &target.tls else { return Ok(Box::new(socket)) };
    let host = host.trim_matches(['[', ']']);
    let host = target.server_name.as_deref().unwrap_or(host).to_owned().try_into();
    let host = host.map_err(|_| Error::Endpoint(address.to_owned()))?;
    Ok(Box::new(TlsConnector::from(Arc::new(config.clone())).connect(host, socket).await?))
}

/// The error of a connection that takes too long.
pub fn late<E>(_: E) -> Error {
    Error::Connect(io::ErrorKind::TimedOut.into())
}

/// Completes when the server does not answer a ping in time.
async fn silence(client: WeakClient, every: Duration, patience: Duration) {
    let mut asked = None;
    loop {
        sleep(if asked.is_some() { patience } else { every.max(PING_INTERVAL_MIN) }).await;
        // Otherwise the connection ends by itself.
        let Some(client) = client.upgrade() else { return std::future::pending().await };
        let heard = client.heard();
        if asked.take() == Some(heard) {
            return client.close(SILENT);
        }
        if client.open_calls() > 0 {
            client.ping();
            asked = Some(heard);
        }
    }
}

fn address(endpoint: &str) -> Result<&str, Error> {
    let no = |why: &str| Err(Error::Endpoint(format!("{endpoint:?}: {why}")));
    if endpoint.starts_with("unix") {
        return no("only TCP is spoken here");
    }
    let address = endpoint.trim_start_matches("http://").trim_start_matches("https://");
    let address = address.trim_end_matches('/');
    if address.is_empty() || !address.contains(':') {
        return no("it is host:port");
    }
    Ok(address)
}

fn frame(message: &impl Message) -> Bytes {
    let len = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + len);
    put_prefix(&mut framed, len);
    message.encode(&mut framed).expect("the buffer grows as needed");
    framed.freeze()
}
