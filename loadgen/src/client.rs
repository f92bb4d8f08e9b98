//! gRPC calls over connections that the clients of one thread share.
//!
//! Sockets and TLS come from [`cored_client`]. Its `Client` sends no load, because it retries
//! calls and fails over to other endpoints, which would hide errors from the measurement. It also
//! sends no deadlines.

use std::cell::RefCell;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use cored_client::{Call as _, Credentials, Endpoint, Socket, frame};
use cored_http2::client::{Call, Channel, Error};
use cored_http2::{Reason, RequestHead};
use cored_proto::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, CompactionRequest, DeleteRangeRequest,
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, TxnRequest, WatchRequest,
};
use prost::Message as _;

use crate::headers::HeaderEncoder;
use crate::invocation::{Invocation, StopReason};

/// Large enough that flow control does not affect the measurement.
const STREAM_WINDOW_BYTES: u32 = 16 << 20;
/// The gRPC status code for an invalid or expired token.
const UNAUTHENTICATED: u32 = 16;
const AUTH_NOT_ENABLED: &str = "etcdserver: authentication is not enabled";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// The servers, and how all connections reach them.
#[derive(Debug)]
pub struct Target {
    /// Connections are assigned to these round-robin.
    pub endpoints: Vec<Endpoint>,
    /// The connections to each endpoint are assigned to these local addresses round-robin. Without
    /// any, the kernel chooses.
    pub sources: Vec<IpAddr>,
    /// With credentials, a connection authenticates each time it connects.
    pub credentials: Option<Credentials>,
    /// An existing token, instead of credentials.
    pub token: Option<String>,
    /// The deadline of unary calls. Only the server enforces it.
    pub call_timeout: Option<Duration>,
    /// Whether the load stops when the cluster rejects a call for lack of space.
    pub stops_without_space: bool,
    /// A fill then sends no further requests in any case, and reports how many keys have fit.
    pub is_fill: bool,
    pub invocation: Arc<Invocation>,
}

impl Target {
    /// The endpoint and the source address of the connection with this index.
    pub fn route(&self, index: u32) -> (&Endpoint, Option<IpAddr>) {
        let index = index as usize;
        let endpoints = self.endpoints.len();
        let source = (index / endpoints).checked_rem(self.sources.len());
        (&self.endpoints[index % endpoints], source.map(|at| self.sources[at]))
    }

    pub(crate) async fn dial(&self, index: u32) -> Result<Box<dyn Socket>, CallError> {
        let (endpoint, source) = self.route(index);
        let dialed = match source {
            Some(source) => endpoint.dial_from(source).await,
            None => endpoint.dial().await,
        };
        dialed.map_err(|error| {
            let source = match error {
                cored_client::Error::Connect(source) => source,
                other => io::Error::other(other),
            };
            CallError::Connect { address: endpoint.address.clone(), source }
        })
    }
}

/// The gRPC methods that the workloads use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rpc {
    Range,
    Put,
    DeleteRange,
    Txn,
    Watch,
    LeaseGrant,
    LeaseKeepAlive,
    Compact,
    Authenticate,
}

/// The path of each [`Rpc`], in the order of the variants.
pub(crate) const PATHS: [&str; 9] = [
    RangeRequest::PATH,
    PutRequest::PATH,
    DeleteRangeRequest::PATH,
    TxnRequest::PATH,
    WatchRequest::PATH,
    LeaseGrantRequest::PATH,
    LeaseKeepAliveRequest::PATH,
    CompactionRequest::PATH,
    AuthenticateRequest::PATH,
];

/// Why a call failed. After any error except [`CallError::Status`], a write may or may not have
/// been applied.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("{message} (code {code})")]
    Status { code: u32, message: String },
    #[error("connect to {address}: {source}")]
    Connect { address: String, source: io::Error },
    /// The connection was lost or the stream was reset.
    #[error("http/2: {0}")]
    Http2(Error),
    #[error("not a gRPC response: {0}")]
    NotGrpc(String),
    #[error("a call has failed; without --cheap, the reason is shown")]
    NoMessage,
    #[error("reply: {0}")]
    Decode(#[from] prost::DecodeError),
}

impl From<Error> for CallError {
    fn from(error: Error) -> CallError {
        match error {
            Error::Status { code, message } => CallError::Status { code, message },
            Error::NotGrpc(why) => CallError::NotGrpc(why),
            broken => CallError::Http2(broken),
        }
    }
}

#[derive(Debug)]
struct Session {
    client: Channel,
    headers: RefCell<HeaderEncoder>,
}

impl Session {
    async fn open(target: &Target, index: u32) -> Result<Session, CallError> {
        let socket = target.dial(index).await?;
        let (endpoint, _) = target.route(index);
        let (client, driver) = Channel::new(socket, STREAM_WINDOW_BYTES, usize::MAX);
        tokio::task::spawn_local(driver);
        let headers = HeaderEncoder::new(&endpoint.address, &PATHS, target.call_timeout).into();
        let mut session = Session { client, headers };
        let mut token = target.token.clone();
        if let Some(Credentials { name, password }) = target.credentials.clone() {
            let request = frame(&AuthenticateRequest { name, password });
            let mut call = session.start(Rpc::Authenticate, request, true).await?;
            match call.only().await {
                // Like `coredctl`, accept a cluster that needs no credentials.
                Err(Error::Status { message, .. }) if message == AUTH_NOT_ENABLED => {}
                reply => token = Some(AuthenticateResponse::decode(reply?)?.token),
            }
        }
        if let Some(token) = token {
            session.headers.get_mut().add("token", &token);
        }
        Ok(session)
    }

    async fn start(&self, rpc: Rpc, first: Bytes, is_unary: bool) -> Result<Call, Error> {
        let encode =
            |out: &mut Vec<u8>| self.headers.borrow_mut().encode(rpc as usize, is_unary, out);
        self.client.start(RequestHead::Encoded(&encode), first, is_unary).await
    }
}

/// A connection to one endpoint. It connects on the first call, and reconnects after a failure.
#[derive(Debug)]
pub struct Connection {
    target: Arc<Target>,
    /// See [`Target::route`].
    index: u32,
    session: RefCell<Option<Rc<Session>>>,
    /// Held while connecting, so that concurrent calls share one attempt.
    connecting: tokio::sync::Mutex<()>,
}

impl Connection {
    pub fn new(target: &Arc<Target>, index: u32) -> Rc<Connection> {
        let (session, connecting) = Default::default();
        Rc::new(Connection { target: Arc::clone(target), index, session, connecting })
    }

    /// Establishes the connections with the given indexes.
    pub async fn establish(
        target: &Arc<Target>,
        indexes: impl Iterator<Item = u32>,
    ) -> Result<Vec<Rc<Connection>>, CallError> {
        let mut connections = Vec::new();
        for index in indexes {
            let connection = Connection::new(target, index);
            connection.session().await?;
            connections.push(connection);
        }
        Ok(connections)
    }

    async fn session(&self) -> Result<Rc<Session>, CallError> {
        let _connecting = self.connecting.lock().await;
        if let Some(session) = self.session.borrow().clone() {
            return Ok(session);
        }
        match Session::open(&self.target, self.index).await {
            Ok(session) => Ok(Rc::clone(self.session.borrow_mut().insert(Rc::new(session)))),
            Err(error) => {
                // Keep the lock, so that all clients together make one attempt per delay.
                tokio::time::sleep(RECONNECT_DELAY).await;
                Err(error)
            }
        }
    }

    /// Closes `failed`, unless it has already been replaced.
    fn disconnect(&self, failed: &Rc<Session>) {
        if self.session.borrow_mut().take_if(|current| Rc::ptr_eq(current, failed)).is_some() {
            failed.client.close("it is replaced");
        }
    }
}

/// Makes one client's calls on a shared connection.
#[derive(Debug)]
pub struct Caller {
    connection: Rc<Connection>,
    session: Option<Rc<Session>>,
}

impl Caller {
    pub fn new(connection: Rc<Connection>) -> Caller {
        Caller { connection, session: None }
    }

    /// Sends a message with its length prefix, and returns the response without one.
    pub async fn unary(&mut self, rpc: Rpc, framed: Bytes) -> Result<Bytes, CallError> {
        self.connection.target.invocation.pending_calls.fetch_add(1, Ordering::Relaxed);
        let reply = self.exchange(rpc, framed).await;
        let target = &self.connection.target;
        target.invocation.pending_calls.fetch_sub(1, Ordering::Relaxed);
        if matches!(&reply, Err(CallError::Status { message, .. }) if message == NO_SPACE) {
            target.invocation.note_no_space();
            if target.stops_without_space {
                target.invocation.stop_for(StopReason::NoSpace);
            } else if target.is_fill {
                target.invocation.stop.store(true, Ordering::Relaxed);
            }
        }
        reply
    }

    async fn exchange(&mut self, rpc: Rpc, framed: Bytes) -> Result<Bytes, CallError> {
        let mut call = self.start(rpc, framed, true).await?;
        let outcome = call.only().await;
        self.check_connection(outcome)
    }

    /// Opens a bidirectional stream.
    pub async fn open(&mut self, rpc: Rpc) -> Result<Call, CallError> {
        self.start(rpc, Bytes::new(), false).await
    }

    async fn start(&mut self, rpc: Rpc, first: Bytes, is_unary: bool) -> Result<Call, CallError> {
        let session = match &self.session {
            Some(session) => session,
            None => self.session.insert(self.connection.session().await?),
        };
        let started = session.start(rpc, first, is_unary).await;
        self.check_connection(started)
    }

    /// Disconnects if the error shows that the connection is broken or its token has expired.
    fn check_connection<T>(&mut self, outcome: Result<T, Error>) -> Result<T, CallError> {
        let must_reconnect = match &outcome {
            Err(Error::Lost(_) | Error::Reset(Reason::REFUSED_STREAM)) => true,
            Err(Error::Status { code, .. }) => *code == UNAUTHENTICATED,
            _ => false,
        };
        if must_reconnect && let Some(session) = self.session.take() {
            self.connection.disconnect(&session);
        }
        Ok(outcome?)
    }
}
