//! gRPC calls over connections that many clients share: unary calls and streams. Reconnects when a
//! connection breaks.
//!
//! Everything here runs on one thread; clients share a connection through `Rc`.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use cored_http2::client::{self, Call, Client, Error};
use cored_http2::{Head, Reason};
use cored_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use prost::Message as _;

use crate::endpoint::Endpoint;
use crate::wire::frame;

/// The user name and password with which connections log in.
#[derive(Clone)]
pub struct Login {
    request: Bytes,
}

impl Login {
    /// Sends nothing yet.
    pub fn new(name: String, password: String) -> Login {
        Login { request: frame(&AuthenticateRequest { name, password }) }
    }
}

impl fmt::Debug for Login {
    /// Does not show the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Login")
    }
}

/// The gRPC methods that the load uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rpc {
    /// `KV.Range`
    Range,
    /// `KV.Put`
    Put,
    /// `KV.DeleteRange`
    DeleteRange,
    /// `KV.Txn`
    Txn,
    /// `Watch.Watch`
    Watch,
    /// `Lease.LeaseGrant`
    LeaseGrant,
    /// `Lease.LeaseKeepAlive`
    LeaseKeepAlive,
    /// `Auth.Authenticate`
    Authenticate,
}

impl Rpc {
    const ALL: [Rpc; 8] = [
        Rpc::Range,
        Rpc::Put,
        Rpc::DeleteRange,
        Rpc::Txn,
        Rpc::Watch,
        Rpc::LeaseGrant,
        Rpc::LeaseKeepAlive,
        Rpc::Authenticate,
    ];

    /// The HTTP/2 path of the method.
    pub fn path(self) -> &'static str {
        match self {
            Rpc::Range => "/etcdserverpb.KV/Range",
            Rpc::Put => "/etcdserverpb.KV/Put",
            Rpc::DeleteRange => "/etcdserverpb.KV/DeleteRange",
            Rpc::Txn => "/etcdserverpb.KV/Txn",
            Rpc::Watch => "/etcdserverpb.Watch/Watch",
            Rpc::LeaseGrant => "/etcdserverpb.Lease/LeaseGrant",
            Rpc::LeaseKeepAlive => "/etcdserverpb.Lease/LeaseKeepAlive",
            Rpc::Authenticate => "/etcdserverpb.Auth/Authenticate",
        }
    }
}

/// Why a call failed. After any error except [`CallError::Status`], a write may or may not have
/// happened.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The server answered with an error.
    #[error("{message} (code {code})")]
    Status {
        /// The gRPC status code.
        code: u32,
        /// The server's message.
        message: String,
    },
    /// No connection.
    #[error("connect to {address}: {source}")]
    Connect {
        /// The address.
        address: String,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The connection or the stream broke.
    #[error("http/2: {0}")]
    Http2(Error),
    /// The answer is not valid gRPC.
    #[error("not a gRPC answer: {0}")]
    NotGrpc(String),
    /// The message has the wrong type.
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

/// The flow-control window of a stream. Large, so that flow control does not affect the measurement.
const STREAM_WINDOW_BYTES: u32 = 16 << 20;
/// gRPC's code for an invalid or expired token.
const UNAUTHENTICATED: u32 = 16;
/// Pause after a failed attempt to connect.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);

/// One HTTP/2 connection to one endpoint. Connects at the first call, and again after the
/// connection broke.
#[derive(Debug)]
pub struct Connection {
    endpoint: Endpoint,
    /// What is sent with each call, by its [`Rpc`]. Contains the token after the connection has logged in.
    heads: RefCell<Vec<Rc<Head>>>,
    login: Option<Login>,
    client: RefCell<Option<Client>>,
    /// Incremented with every connection, so that an error on an old connection does not close the
    /// new one.
    generation: Cell<u64>,
    connecting: tokio::sync::Mutex<()>,
}

impl Connection {
    /// A connection to `endpoint`. With a `login`, it logs in each time it connects. Sends nothing yet.
    pub fn new(endpoint: &Endpoint, login: Option<Login>) -> Rc<Connection> {
        Rc::new(Connection {
            endpoint: endpoint.clone(),
            heads: RefCell::new(heads(endpoint, None)),
            login,
            client: RefCell::new(None),
            generation: Cell::new(0),
            connecting: tokio::sync::Mutex::new(()),
        })
    }

    /// Connects now, not at the first call.
    ///
    /// # Errors
    /// If the server cannot be reached.
    pub async fn establish(&self) -> Result<(), CallError> {
        self.client().await.map(drop)
    }

    fn head(&self, rpc: Rpc) -> Rc<Head> {
        Rc::clone(&self.heads.borrow()[rpc as usize])
    }

    async fn client(&self) -> Result<(Client, u64), CallError> {
        if let Some(client) = self.client.borrow().clone() {
            return Ok((client, self.generation.get()));
        }
        let _only_one = self.connecting.lock().await;
        if let Some(client) = self.client.borrow().clone() {
            return Ok((client, self.generation.get()));
        }
        match self.connect().await {
            Ok(client) => {
                self.generation.set(self.generation.get() + 1);
                *self.client.borrow_mut() = Some(client.clone());
                Ok((client, self.generation.get()))
            }
            Err(error) => {
                // Wait while holding the lock: so all clients together make one attempt per pause.
                tokio::time::sleep(RECONNECT_PAUSE).await;
                Err(error)
            }
        }
    }

    async fn connect(&self) -> Result<Client, CallError> {
        let socket = self.endpoint.connect().await.map_err(|source| {
            let address = self.endpoint.address.clone();
            CallError::Connect { address, source }
        })?;
        let (client, connection) = Client::new(socket, STREAM_WINDOW_BYTES, usize::MAX);
        tokio::task::spawn_local(connection);
        if let Some(login) = &self.login {
            *self.heads.borrow_mut() = heads(&self.endpoint, None);
            let request = login.request.clone();
            let mut call = client.start(&self.head(Rpc::Authenticate), request, true).await?;
            let AuthenticateResponse { token, .. } =
                AuthenticateResponse::decode(call.only().await?)?;
            *self.heads.borrow_mut() = heads(&self.endpoint, Some(&token));
        }
        Ok(client)
    }

    fn disconnect(&self, generation: u64) {
        if self.generation.get() == generation
            && let Some(client) = self.client.take()
        {
            client.close("it is replaced");
        }
    }
}

fn heads(endpoint: &Endpoint, token: Option<&str>) -> Vec<Rc<Head>> {
    let head = |rpc: &Rpc| {
        let head = client::head(&endpoint.address, rpc.path(), "cored-loadgen");
        Rc::new(match token {
            Some(token) => head.with("token", token),
            None => head,
        })
    };
    Rpc::ALL.iter().map(head).collect()
}

/// The calls of one client on a shared connection.
#[derive(Debug)]
pub struct Caller {
    connection: Rc<Connection>,
    client: Option<(Client, u64)>,
}

impl Caller {
    /// A caller on `connection`.
    pub fn new(connection: Rc<Connection>) -> Caller {
        Caller { connection, client: None }
    }

    /// Sends one framed message and waits for the reply message, without its frame.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn unary(&mut self, rpc: Rpc, framed: Bytes) -> Result<Bytes, CallError> {
        let mut call = self.start(rpc, framed, true).await?;
        let outcome = call.only().await;
        self.check_connection(outcome)
    }

    /// Opens a stream in both directions.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn open(&mut self, rpc: Rpc) -> Result<Call, CallError> {
        self.start(rpc, Bytes::new(), false).await
    }

    async fn start(&mut self, rpc: Rpc, first: Bytes, is_last: bool) -> Result<Call, CallError> {
        if self.client.is_none() {
            self.client = Some(self.connection.client().await?);
        }
        let (client, _) = self.client.as_ref().expect("it was just put there");
        let started = client.start(&self.connection.head(rpc), first, is_last).await;
        self.check_connection(started)
    }

    /// Drops the connection if the error shows that it is broken or that its token has expired.
    fn check_connection<T>(&mut self, outcome: Result<T, Error>) -> Result<T, CallError> {
        let is_over = match &outcome {
            Err(Error::Lost(_) | Error::Reset(Reason::REFUSED_STREAM)) => true,
            Err(Error::Status { code, .. }) => *code == UNAUTHENTICATED,
            _ => false,
        };
        if is_over && let Some((_, generation)) = self.client.take() {
            self.connection.disconnect(generation);
        }
        Ok(outcome?)
    }
}
