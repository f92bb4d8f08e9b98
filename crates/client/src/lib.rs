//! The cluster client: picks an endpoint that is ready, authenticates, and retries read-only calls.
//! `coredctl` is built on it. A new member also uses it to find its peers before its cores start,
//! so it does not run on the [`runtime`](cored_net::runtime) executors.
//!
//! **Invariants.** A call that may have changed something is never retried. All responses that a
//! client returns come from the cluster that it has met first. **It must not know** about the engine
//! or the data directory.
//!
//! - `connect`: chooses an endpoint, and logs in
//! - `turns`: limits how many clients connect at the same time
//! - `pin`: the cluster to which a client belongs
//! - `connection`: gRPC over a single connection
//! - `transport`: replaces the connections that a proxy closes gracefully
//! - `endpoint`: addresses and sockets
//! - `fields`: reads a large message one field at a time
//! - `flags`: the flags and `ETCDCTL_…` variables that name a cluster and a user
//! - `page`: reads the response to an HTTP/1 request
//! - `probe`: finds out whether a member serves, and why not
//! - `revisions`: streams a cluster's changes, one revision at a time
//! - `snapshot`: downloads a backup
//! - `discovery`: bootstraps a new cluster through a discovery service

#![forbid(unsafe_code)]

mod connect;
mod connection;
pub mod discovery;
mod endpoint;
mod fields;
pub mod flags;
mod page;
mod pin;
mod probe;
pub mod revisions;
mod settings;
pub mod snapshot;
mod transport;
mod turns;

use std::cell::{Cell, RefCell};
use std::io;
use std::time::Duration;

use cored_proto::etcdserverpb::watch_request::RequestUnion;
use cored_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use tokio::io::AsyncWriteExt as _;
use tokio::runtime::{Builder, LocalOptions, LocalRuntime};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use connect::Login;
use connection::{ASKS_STANDBY, Connection};
pub use connection::{Stream, frame};
pub use cored_config::discovery::Credentials;
pub use cored_proto::call::{
    Call, ClusterIdentity, Down, Error, Outage, RANGE_STREAM, Reason, Response, UNAVAILABLE,
};
pub use endpoint::{ChooseProxy, Endpoint, Proxy, Socket};
pub use page::Page;
pub use pin::ClusterPin;
pub use probe::probe_peer;
pub use settings::Settings;
pub use transport::Avoided;
use transport::timed_out;
pub use turns::Turns;

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How many tokens one call tries. A change to the users can outdate any of them, but a standby rejects
/// every token of a login that only its source accepts.
const LOGINS_MAX: usize = 10;

/// The default flow-control window of a call, sized for high-latency links.
const WINDOW_BYTES: u32 = 4 << 20;

/// A cluster client that uses one connection at a time.
pub struct Client {
    settings: Settings,
    pin: ClusterPin,
    /// The current connection and its auth token.
    open: RefCell<Option<Login>>,
    /// The only connection of a [session](Client::session).
    held: Option<Connection>,
    /// Index of the current endpoint, or of the one to try first. It may exceed their number.
    next: Cell<usize>,
    /// Held while connecting, so that concurrent calls share one attempt.
    connecting: Mutex<()>,
    turns: Option<Turns>,
    avoided: Option<Avoided>,
    window_bytes: u32,
}

impl Client {
    /// Creates a client, which connects lazily on the first call.
    pub fn new(settings: Settings) -> Client {
        Client {
            settings,
            pin: ClusterPin::default(),
            open: RefCell::default(),
            held: None,
            next: Cell::new(0),
            connecting: Mutex::default(),
            turns: None,
            avoided: None,
            window_bytes: WINDOW_BYTES,
        }
    }

    /// Skips avoided endpoints, and closes a connection as soon as its endpoint is avoided. Its
    /// calls then fail with [`Error::Silent`].
    pub fn avoiding(self, avoided: Avoided) -> Client {
        Client { avoided: Some(avoided), ..self }
    }

    /// Sets how many bytes the server may send on a call that is not being read.
    pub fn with_window(self, window_bytes: u32) -> Client {
        Client { window_bytes, ..self }
    }

    /// Shares `pin` with other clients.
    pub fn pinned(self, pin: &ClusterPin) -> Client {
        Client { pin: pin.clone(), ..self }
    }

    pub fn pin(&self) -> &ClusterPin {
        &self.pin
    }

    /// Connects, and returns a client that never reconnects. What one of its calls has found out
    /// about the server thus holds for the later ones, even if a copy of the cluster with the same
    /// identity takes its address. The next session prefers another endpoint.
    ///
    /// A proxy chooses a server for each call anyway, so a session outlasts its GOAWAY.
    pub async fn session(&self) -> Result<Client, Error> {
        let login = self.connect_any(Instant::now() + self.settings.command_timeout).await?;
        let held = Some(login.connection.clone());
        let session = Client {
            held,
            open: Some(login).into(),
            next: self.next.clone(),
            avoided: self.avoided.clone(),
            ..Client::new(self.settings.clone()).pinned(&self.pin)
        };
        self.next.update(|index| index + 1);
        Ok(session)
    }

    fn is_avoided(&self, index: usize) -> bool {
        self.avoided.as_ref().is_some_and(|it| it.borrow().get(index) == Some(&true))
    }

    /// Whether a server has said which cluster it belongs to.
    pub fn has_met_cluster(&self) -> bool {
        self.pin.get() != ClusterIdentity::default()
    }

    /// A client of whichever cluster responds at `endpoint`, for commands that examine each endpoint.
    pub fn only(&self, endpoint: &str) -> Client {
        Client::new(Settings { endpoints: vec![endpoint.to_owned()], ..self.settings.clone() })
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Makes a unary call, waiting at most `command_timeout`.
    pub async fn call<C: Call>(&self, request: &C) -> Result<C::Response, Error> {
        self.call_until(request, Some(Instant::now() + self.settings.command_timeout)).await
    }

    /// Makes a unary call with no deadline. Only connecting and logging in can time out.
    pub async fn call_without_deadline<C: Call>(&self, request: &C) -> Result<C::Response, Error> {
        self.call_until(request, None).await
    }

    async fn call_until<C: Call>(
        &self,
        request: &C,
        deadline: Option<Instant>,
    ) -> Result<C::Response, Error> {
        let mut logins = 0;
        loop {
            let connected_by = deadline.unwrap_or(Instant::now() + self.settings.command_timeout);
            let mut stream = self.start(C::PATH, None, connected_by).await?;
            let responded = unary(&mut stream, request, self.settings.send_bytes_max);
            let response = match deadline {
                Some(deadline) => timeout_at(deadline, responded).await,
                None => Ok(responded.await),
            };
            let error = match response {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => {
                    // After a proxy has lost its server, a session could reach another one.
                    let ends_session = self.held.is_some() && error.is_proxy_failure();
                    let is_repeatable = C::IS_READ && !ends_session || stream.is_unprocessed;
                    let may_succeed = self.note_failure(&stream, &error);
                    if !may_succeed || error.is_transient() && !is_repeatable {
                        return Err(error);
                    }
                    error
                }
                Err(_) => {
                    // Its member may have lost its quorum, or be paused.
                    self.note_failure(&stream, &Error::Silent);
                    return Err(Error::Deadline { last: None });
                }
            };
            logins += usize::from(!error.is_transient());
            let is_late = deadline.is_some_and(|it| Instant::now() + RETRY_DELAY >= it);
            if is_late || logins == LOGINS_MAX {
                return Err(error);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Makes the read-only call `read` at the first endpoint, waiting at most `command_timeout`.
    /// Unlike [`Client::call`], it fails as soon as the member is unavailable or rejects a new token.
    pub async fn read_without_retries<C: Call>(&self, read: &C) -> Result<C::Response, Error> {
        let response = timeout(self.settings.command_timeout, self.read_once(read)).await;
        response.map_err(timed_out)?
    }

    /// Starts a streaming call. Fails if no endpoint is reachable within `command_timeout`, or if
    /// authentication fails.
    pub async fn open(&self, path: &str) -> Result<Stream, Error> {
        let deadline = Instant::now() + self.settings.command_timeout;
        self.start(path, None, deadline).await
    }

    /// Opens a watch stream with one watcher.
    pub async fn watch(&self, create: WatchCreateRequest) -> Result<Stream, Error> {
        let stream = self.open(WatchRequest::PATH).await?;
        Ok(with_watcher(stream, create))
    }

    /// Like [`Client::watch`], but a standby serves it from its own copy. Needs the root role there.
    pub async fn watch_copy(&self, create: WatchCreateRequest) -> Result<Stream, Error> {
        let Login { connection, token } = self.connect_first().await?;
        let metadata = token.as_deref().map(|token| ("token", token)).into_iter();
        let stream =
            connection.start_with(WatchRequest::PATH, metadata.chain([ASKS_STANDBY])).await?;
        Ok(with_watcher(stream, create))
    }

    /// Like [`Client::open`], but sends `metadata` instead of the auth token.
    pub async fn open_with(&self, path: &str, metadata: &[(&str, &str)]) -> Result<Stream, Error> {
        let deadline = Instant::now() + self.settings.command_timeout;
        self.start(path, Some(metadata), deadline).await
    }

    /// Returns whether a call might succeed on another endpoint, or with a new token, after `stream`
    /// has failed with `error`. The next call then gets that, unless the client has reconnected since
    /// `stream` began. If several calls on one connection fail together, the client therefore
    /// switches endpoints only once.
    pub fn note_failure(&self, stream: &Stream, error: &Error) -> bool {
        let is_current = self.open.borrow().as_ref().is_some_and(|it| it.connection.has(stream));
        if error.is_transient() {
            if is_current {
                self.move_on();
            }
            return true;
        }
        let needs_login = self.needs_login(error);
        if needs_login && is_current {
            self.open.replace(None);
        }
        needs_login
    }

    /// Whether the token has expired or predates a change of the users, or authentication has just
    /// been enabled. Either way the call was not executed.
    pub fn needs_login(&self, error: &Error) -> bool {
        const TOKEN_ERRORS: [&str; 3] = [
            "etcdserver: invalid auth token",
            "etcdserver: revision of auth store is old",
            "etcdserver: user name is empty",
        ];
        let Error::Status { message, .. } = error else { return false };
        self.settings.credentials.is_some() && TOKEN_ERRORS.iter().any(|it| message.ends_with(it))
    }

    /// Makes the next call prefer another endpoint. Calls in progress continue.
    pub fn move_on(&self) {
        if self.held.is_none() {
            self.open.replace(None);
            self.next.update(|index| index + 1);
        }
    }

    /// Starts a call on the current connection, or connects to the first endpoint that is ready.
    async fn start(
        &self,
        path: &str,
        metadata: Option<&[(&str, &str)]>,
        deadline: Instant,
    ) -> Result<Stream, Error> {
        loop {
            let Login { connection, token } = self.current(deadline).await?;
            let started = match metadata {
                Some(metadata) => connection.start_with(path, metadata.iter().copied()).await,
                None => connection.start(path, token.as_deref()).await,
            };
            match started {
                Err(Error::Broken(_) | Error::Silent) if self.held.is_none() => {
                    self.open.replace(None);
                }
                started => return started,
            }
        }
    }

    /// Connects, unless the current connection still accepts calls. A write that fails may have been
    /// applied, so a caller that outlasts outages waits for this first.
    pub async fn connect(&self) -> Result<(), Error> {
        self.open.borrow_mut().take_if(|it| !it.connection.accepts_calls());
        self.current(Instant::now() + self.settings.command_timeout).await.map(drop)
    }

    /// Returns the current connection. If there is none, connects and logs in.
    async fn current(&self, deadline: Instant) -> Result<Login, Error> {
        let late = |_| Error::Deadline { last: None };
        if let Some(login) = self.open.borrow().clone() {
            return Ok(login);
        }
        let _connecting = timeout_at(deadline, self.connecting.lock()).await.map_err(late)?;
        if let Some(login) = self.open.borrow().clone() {
            return Ok(login);
        }
        let login = match self.held.clone() {
            Some(held) => timeout_at(deadline, self.log_in(held)).await.map_err(late)??,
            None => self.connect_in_turn(deadline).await?,
        };
        self.open.replace(Some(login.clone()));
        Ok(login)
    }

    /// Parses one of the endpoints, and reads the certificates if it uses TLS.
    pub fn endpoint(&self, endpoint: &str) -> Result<Endpoint, Error> {
        let settings = &self.settings;
        let is_secure =
            requires_tls(endpoint) || settings.tls_by_default && !endpoint.starts_with("http://");
        let tls = match &settings.tls {
            None if is_secure => {
                return Err(Error::Endpoint(format!("{endpoint:?}: TLS requires --cacert")));
            }
            // A failure to read the files is retried like a connection failure, because a
            // certificate and its key are not replaced atomically.
            Some(files) if is_secure => Some(files.read().map_err(io::Error::other)?),
            _ => None,
        };
        let mut endpoint = Endpoint::new(endpoint, tls)?;
        endpoint.server_name.clone_from(&settings.server_name);
        if let Some(choose) = settings.choose_proxy
            && !endpoint.is_unix_socket()
        {
            endpoint.proxy = choose(&endpoint.address).map_err(Error::Endpoint)?;
        }
        Ok(endpoint)
    }

    /// Fetches `path` from the first endpoint over HTTP/1.
    pub async fn page(&self, path: &str) -> Result<Page, Error> {
        self.page_as(path, None).await
    }

    async fn page_as(&self, path: &str, token: Option<String>) -> Result<Page, Error> {
        let mut endpoint = self.endpoint(&self.settings.endpoints[0])?;
        if let Some(config) = &mut endpoint.tls {
            config.alpn_protocols.clear();
        }
        let token = token.map(|token| format!("Authorization: {token}\r\n")).unwrap_or_default();
        let get = async {
            let mut socket = endpoint.dial().await?;
            let head = format!("GET {path} HTTP/1.0\r\n{token}\r\n");
            socket.write_all(head.as_bytes()).await?;
            Ok(page::read(&mut socket).await?)
        };
        timeout(self.settings.command_timeout, get).await.map_err(timed_out)?
    }

    /// Fetches a JSON document from the first endpoint, authenticated as this client's user.
    pub async fn json(&self, path: &str) -> Result<serde_json::Value, Error> {
        let token = match &self.settings.credentials {
            Some(_) => self.connect_first().await?.token,
            None => self.settings.token.clone(),
        };
        let Page { status, body } = self.page_as(path, token).await?;
        let json: Option<serde_json::Value> = serde_json::from_str(&body).ok();
        match (status, json) {
            (200, Some(json)) => Ok(json),
            (_, Some(rejection)) if rejection["message"].is_string() => Err(Error::Status {
                code: rejection["code"]
                    .as_u64()
                    .and_then(|code| u32::try_from(code).ok())
                    .unwrap_or(2),
                message: rejection["message"].as_str().unwrap_or_default().to_owned(),
            }),
            _ => Err(Error::Page { path: path.to_owned(), status: status.to_string() }),
        }
    }
}

/// Whether the scheme of an endpoint demands TLS.
pub fn requires_tls(endpoint: &str) -> bool {
    endpoint.starts_with("https://") || endpoint.starts_with("unixs:")
}

/// Creates a runtime on which a thread can use a [`Client`].
pub fn runtime() -> io::Result<LocalRuntime> {
    Builder::new_current_thread().enable_all().build_local(LocalOptions::default())
}

/// Creates a watcher on a watch stream.
fn with_watcher(mut stream: Stream, create: WatchCreateRequest) -> Stream {
    stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }, false);
    stream
}

async fn unary<C: Call>(
    stream: &mut Stream,
    request: &C,
    bytes_max: usize,
) -> Result<C::Response, Error> {
    let bytes = request.encoded_len();
    if bytes > bytes_max {
        let message = format!("trying to send message larger than max ({bytes} vs. {bytes_max})");
        return Err(Error::Status { code: 8, message });
    }
    stream.send(request, true);
    let none = || Error::NotGrpc("missing message".into());
    let response = stream.next::<C::Response>().await?.ok_or_else(none)?;
    // The status follows the message.
    while stream.next::<C::Response>().await?.is_some() {}
    Ok(response)
}
