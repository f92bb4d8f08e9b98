//! Calls the members of a cluster: chooses an endpoint that answers, logs in, and repeats calls that change nothing.
//! `coredctl` does all its work with it. A new member uses it to find the others, before its cores start; so this is not
//! written for the executors of [`runtime`](crate::runtime).
//!
//! ```text
//! calls       the methods of the API     connection    gRPC over one connection
//! revisions   reads the changes of a whole cluster, revision by revision
//! snapshot    downloads a backup
//! discovery   finds the members of a new cluster with the help of another cluster
//! ```

mod calls;
mod connection;
pub mod discovery;
pub mod revisions;
pub mod snapshot;

use std::cell::RefCell;
use std::io;
use std::time::Duration;

use cored_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

pub use calls::{Answer, Call, RANGE_STREAM};
use connection::{Connection, Target};
pub use connection::{Error, Stream, UNAVAILABLE};

use crate::tls;

/// Pause after all endpoints have failed.
const PAUSE: Duration = Duration::from_millis(100);

/// A user. There is no `Debug`, so that the password is never printed.
#[derive(Clone)]
pub struct Login {
    /// The user's name.
    pub name: String,
    /// Its password.
    pub password: String,
}

/// How to reach the members.
#[derive(Clone)]
pub struct Settings {
    /// `host:port`, with or without `http://` or `https://`. At least one.
    pub endpoints: Vec<String>,
    /// The files for endpoints that need TLS.
    pub tls: Option<tls::Files>,
    /// The name that the certificates of the endpoints must have, if it is not their host.
    pub server_name: Option<String>,
    /// Whether endpoints without a scheme (`http://` or `https://`) use TLS.
    pub tls_by_default: bool,
    /// The user that logs in, if the cluster has authentication enabled.
    pub login: Option<Login>,
    /// An existing token, which is used instead of a login.
    pub token: Option<String>,
    /// Time to open a connection.
    pub dial_timeout: Duration,
    /// Time for a short call.
    pub command_timeout: Duration,
    /// Time between pings, and time to answer one.
    pub keepalive: (Duration, Duration),
    /// Largest request, in bytes.
    pub send_bytes_max: usize,
    /// Largest message that is accepted, in bytes.
    pub receive_bytes_max: usize,
}

/// Calls members, over one connection at a time.
pub struct Client {
    settings: Settings,
    /// The connection, and the token of the login.
    open: RefCell<Option<(Connection, Option<String>)>>,
    /// The endpoint that the next connection uses.
    next: RefCell<usize>,
    /// Held by the call that connects. The others wait for it.
    connecting: Mutex<()>,
}

impl Client {
    /// Connects with the first call.
    #[must_use]
    pub fn new(settings: Settings) -> Client {
        let (open, next, connecting) = (RefCell::default(), RefCell::new(0), Mutex::default());
        Client { settings, open, next, connecting }
    }

    /// A client that calls only this endpoint.
    #[must_use]
    pub fn only(&self, endpoint: &str) -> Client {
        Client::new(Settings { endpoints: vec![endpoint.to_owned()], ..self.settings.clone() })
    }

    /// How this client reaches the members.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Sends a request and waits for the answer, at most for `command_timeout`.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn call<C: Call>(&self, request: &C) -> Result<C::Answer, Error> {
        let until = Instant::now() + self.settings.command_timeout;
        loop {
            let mut stream = self.start(C::PATH, None, until).await?;
            let answered = unary(&mut stream, request, self.settings.send_bytes_max);
            match timeout_at(until, answered).await {
                Err(_) => return Err(Error::Deadline { last: None }),
                Ok(Err(error)) if self.can_repeat(&error, C::IS_READ) => {
                    if Instant::now() + PAUSE >= until {
                        return Err(error);
                    }
                    sleep(PAUSE).await;
                }
                Ok(done) => return done,
            }
        }
    }

    /// Sends a request and waits for the answer without a timeout. Only connecting has a timeout.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn call_patiently<C: Call>(&self, request: &C) -> Result<C::Answer, Error> {
        loop {
            let mut stream = self.open(C::PATH).await?;
            match unary(&mut stream, request, self.settings.send_bytes_max).await {
                Err(error) if self.can_repeat(&error, C::IS_READ) => sleep(PAUSE).await,
                done => return done,
            }
        }
    }

    /// Starts a streaming call.
    ///
    /// # Errors
    /// No endpoint can be reached within `command_timeout`, or the login is refused.
    pub async fn open(&self, path: &str) -> Result<Stream, Error> {
        let until = Instant::now() + self.settings.command_timeout;
        self.start(path, None, until).await
    }

    /// Starts a call with these metadata instead of the token of the login.
    ///
    /// # Errors
    /// As [`Client::open`].
    pub async fn open_with(&self, path: &str, metadata: &[(&str, &str)]) -> Result<Stream, Error> {
        let until = Instant::now() + self.settings.command_timeout;
        self.start(path, Some(metadata), until).await
    }

    /// Whether a call should be tried again after this error. If so, the next one uses another connection.
    pub fn can_repeat(&self, error: &Error, is_read: bool) -> bool {
        let (is_transient, is_token) = match error {
            error if error.is_transient() => (is_read, false),
            // Tokens expire, and the cluster may have enabled authentication since. The call was not executed.
            Error::Status { message, .. } if self.settings.login.is_some() => {
                let needs_login = ["invalid auth token", "user name is empty"];
                let message = message.strip_prefix("etcdserver: ");
                (false, message.is_some_and(|message| needs_login.contains(&message)))
            }
            _ => (false, false),
        };
        if is_transient {
            *self.next.borrow_mut() += 1;
        }
        if is_transient || is_token {
            self.open.replace(None);
        }
        is_transient || is_token
    }

    /// Uses another endpoint from now on, if this call has failed at an endpoint that cannot answer now, and that is still
    /// the one in use. For calls that run at the same time.
    pub fn note_failure(&self, stream: &Stream, error: &Error) {
        let mut open = self.open.borrow_mut();
        if error.is_transient() && open.as_ref().is_some_and(|(it, _)| it.has(stream)) {
            *open = None;
            *self.next.borrow_mut() += 1;
        }
    }

    /// Starts a call on the open connection, or on a new one to the first endpoint that answers.
    async fn start(
        &self,
        path: &str,
        metadata: Option<&[(&str, &str)]>,
        until: Instant,
    ) -> Result<Stream, Error> {
        let (mut failed, mut last) = (0, None);
        loop {
            let open = self.open.borrow().clone();
            if let Some((connection, token)) = open {
                let started = match metadata {
                    Some(metadata) => connection.start_with(path, metadata.iter().copied()).await,
                    None => connection.start(path, token.as_deref()).await,
                };
                match started {
                    Err(Error::Broken(_) | Error::Silent) => drop(self.open.replace(None)),
                    started => return started,
                }
            }
            let Ok(_connecting) = timeout_at(until, self.connecting.lock()).await else {
                return Err(Error::Deadline { last });
            };
            if self.open.borrow().is_some() {
                continue;
            }
            let endpoints = &self.settings.endpoints;
            let endpoint = &endpoints[*self.next.borrow() % endpoints.len()];
            match timeout_at(until, self.connect(endpoint)).await {
                Err(_) => return Err(Error::Deadline { last }),
                Ok(Ok(connected)) => drop(self.open.replace(Some(connected))),
                Ok(Err(error @ (Error::Connect(_) | Error::Broken(_) | Error::Silent))) => {
                    last = Some((endpoint.clone(), Box::new(error)));
                    *self.next.borrow_mut() += 1;
                    failed += 1;
                    if failed % endpoints.len() == 0 {
                        // The members may be about to start.
                        if timeout_at(until, sleep(PAUSE)).await.is_err() {
                            return Err(Error::Deadline { last });
                        }
                    }
                }
                Ok(Err(error)) => return Err(error),
            }
        }
    }

    fn target(&self, endpoint: &str) -> Result<Target, Error> {
        let settings = &self.settings;
        let is_secure = match endpoint.split_once("://") {
            Some((scheme, _)) => scheme == "https",
            None => settings.tls_by_default,
        };
        let tls = match &settings.tls {
            None if is_secure => {
                return Err(Error::Endpoint(format!("{endpoint:?}: it needs --cacert")));
            }
            // It is tried again like a failed connection, because a certificate and its key do not change at the same moment.
            Some(files) if is_secure => Some(files.read().map_err(io::Error::other)?),
            _ => None,
        };
        Ok(Target {
            endpoint: endpoint.to_owned(),
            tls,
            server_name: settings.server_name.clone(),
            dial_timeout: settings.dial_timeout,
            ping_every: settings.keepalive.0,
            ping_patience: settings.keepalive.1,
            receive_bytes_max: settings.receive_bytes_max,
        })
    }

    /// Gets a page of the first endpoint over HTTP/1. Returns headers and body.
    ///
    /// # Errors
    /// The endpoint cannot be reached.
    pub async fn page(&self, path: &str) -> Result<String, Error> {
        self.page_as("GET", path, None).await
    }

    async fn page_as(
        &self,
        verb: &str,
        path: &str,
        token: Option<String>,
    ) -> Result<String, Error> {
        let mut target = self.target(&self.settings.endpoints[0])?;
        if let Some(config) = &mut target.tls {
            config.alpn_protocols.clear();
        }
        let token = token.map(|token| format!("Authorization: {token}\r\n")).unwrap_or_default();
        let get = async {
            let mut socket = connection::dial(&target).await?;
            let head = format!("{verb} {path} HTTP/1.0\r\n{token}Content-Length: 0\r\n\r\n");
            socket.write_all(head.as_bytes()).await?;
            let mut page = Vec::new();
            socket.read_to_end(&mut page).await?;
            Ok(String::from_utf8_lossy(&page).into_owned())
        };
        timeout(self.settings.command_timeout, get).await.map_err(connection::late)?
    }

    /// Gets a page in JSON of the first endpoint as the user of this client.
    ///
    /// # Errors
    /// The endpoint cannot be reached, has no such page, or refuses the user.
    pub async fn json(&self, path: &str) -> Result<serde_json::Value, Error> {
        self.json_by("GET", path).await
    }

    /// As [`Client::json`], by this HTTP method.
    ///
    /// # Errors
    /// As there.
    pub async fn json_by(&self, verb: &str, path: &str) -> Result<serde_json::Value, Error> {
        let token = match &self.settings.login {
            Some(_) => self.connect(&self.settings.endpoints[0]).await?.1,
            None => self.settings.token.clone(),
        };
        let page = self.page_as(verb, path, token).await?;
        let (head, body) = page.split_once("\r\n\r\n").unwrap_or_default();
        let status = head.split(' ').nth(1).unwrap_or_default();
        let json: Option<serde_json::Value> = serde_json::from_str(body).ok();
        match (status, json) {
            ("200", Some(json)) => Ok(json),
            (_, Some(refusal)) if refusal["message"].is_string() => Err(Error::Status {
                code: refusal["code"]
                    .as_u64()
                    .and_then(|code| u32::try_from(code).ok())
                    .unwrap_or(2),
                message: refusal["message"].as_str().unwrap_or_default().to_owned(),
            }),
            _ => Err(Error::Page { path: path.to_owned(), status: status.to_owned() }),
        }
    }

    async fn connect(&self, endpoint: &str) -> Result<(Connection, Option<String>), Error> {
        let (settings, target) = (&self.settings, self.target(endpoint)?);
        let connection = Connection::open(&target).await?;
        let Some(Login { name, password }) = settings.login.clone() else {
            return Ok((connection, settings.token.clone()));
        };
        let mut stream = connection.start(AuthenticateRequest::PATH, None).await?;
        let request = AuthenticateRequest { name, password };
        match unary(&mut stream, &request, settings.send_bytes_max).await {
            Ok(AuthenticateResponse { token, .. }) => Ok((connection, Some(token))),
            // Authentication is disabled, so no login is needed.
            Err(Error::Status { message, .. })
                if message == "etcdserver: authentication is not enabled" =>
            {
                Ok((connection, None))
            }
            Err(error @ Error::Status { .. }) => Err(Error::Login(Box::new(error))),
            Err(error) => Err(error),
        }
    }
}

/// Sends the only request of a call and receives the only answer.
async fn unary<C: Call>(
    stream: &mut Stream,
    request: &C,
    bytes_max: usize,
) -> Result<C::Answer, Error> {
    let bytes = request.encoded_len();
    if bytes > bytes_max {
        let message = format!("trying to send message larger than max ({bytes} vs. {bytes_max})");
        return Err(Error::Status { code: 8, message });
    }
    stream.send(request, true);
    let none = || Error::NotGrpc("it has no message".into());
    let answer = stream.next::<C::Answer>().await?.ok_or_else(none)?;
    // The status comes after the message.
    while stream.next::<C::Answer>().await?.is_some() {}
    Ok(answer)
}
