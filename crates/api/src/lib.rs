//! etcd's gRPC services, one per file. Each method decodes and validates its request, calls the
//! engine, and encodes the response. Framing is left to the frontend.
//!
//! **Invariants.** Every call passes admission. A request is validated and authorized before it
//! reaches the engine, and carries its caller's permit. Clients get etcd's status codes and texts.
//! Memory for a response is reserved before it is built.
//!
//! **It must not know** about HTTP, connections, the data directory or other members.
//!
//! From top to bottom. A module uses only those below it.
//!
//! ```text
//! admission      admits, times and audits every call, and proxies for a standby
//! methods        the table that admission follows
//! http           /health, /version, /debug/…
//! services       the handlers: kv, lease, watch, auth, cluster, maintenance, lock, election, …
//! ranges         responses that are read in slices
//! call           a call and its caller
//! auth           identifies and authorizes callers: tokens, passwords, permissions
//! request_queue  passes requests to the engine
//! shares         divides a core's time and memory between clients
//! trace          what a call waits for
//! validate       stateless request validation
//! stream         the messages of a streaming call
//! handover       moves a streaming call to another core
//! status         errors returned to clients
//! ```
#![forbid(unsafe_code)]

pub mod admission;
pub mod auth;
mod call;
mod corruption;
pub mod handover;
pub mod http;
pub mod methods;
mod ranges;
pub mod request_queue;
pub mod services;
pub mod shares;
pub mod status;
pub mod stream;
mod trace;
pub mod upstream;
mod validate;
pub mod wire;

use std::cell::Cell;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cored_conditions::Conditions;
use cored_engine::order::{Leader, Pins, Usage};
use cored_engine::request::Request;
use cored_engine::timeouts::Timeouts;
use cored_metrics::slow_requests::SlowRequest;
use cored_proto::etcdserverpb::ResponseHeader;
use cored_store::auth::Permit;
use prost::Message;

use admission::unary::timing::SlowFilter;
use auth::passwords::Passwords;
use auth::tokens::{Issuer, SignedToken, TokenCache};
use request_queue::RequestQueue;
use services::backup::BackupProvider;
use shares::memory::Account;
use status::{Code, Status};
use stream::Requests;

pub use admission::unary::{ParkedCall, Progress};
pub use call::Call;
pub use ranges::large::{LargeResponse, Response};

/// The cluster and storage version reported to clients: etcd's, with the patch level zeroed.
pub const ETCD_CLUSTER_VERSION: &str = "3.7.0";

/// Per-call metadata about the client.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// From the `token` metadata or the `Authorization` header.
    pub token: Option<String>,
    /// Whether the call must fail if there is no leader (`hasleader: true`).
    pub requires_leader: bool,
    /// Whether an administrator asks a standby itself (`cored-local: true`): to check a login that its
    /// source cannot check, or to serve a watch from its own copy. Other calls ignore it.
    pub asks_standby: bool,
    pub client_api_version: Option<String>,
    /// Whether the call came through the JSON gateway.
    pub json: bool,
    /// The client certificate's common name, with `--client-cert-auth`. It identifies the user in
    /// gRPC calls, but is ignored in the JSON gateway.
    pub common_name: Option<Arc<str>>,
    /// The connection's share of the core's response memory, used by all its calls.
    pub memory: Account,
    /// `None` for a Unix socket.
    pub client: Option<SocketAddr>,
    /// What `token` says, once admission has verified its signature.
    pub signed: Option<SignedToken>,
}

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// See [`Settings::sleep`].
pub type Sleep = Pin<Box<dyn Future<Output = ()>>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProfileFormat {
    /// The format that `go tool pprof` reads.
    Pprof,
    /// One line per stack.
    Text,
}

/// See [`Settings::profile`].
pub type ProfileFuture = Pin<Box<dyn Future<Output = std::io::Result<Vec<u8>>>>>;

/// The member's configuration and shared state, identical on all cores.
#[derive(Clone)]
pub struct Settings {
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    /// The most bytes of rows that the engine builds for a write's response. More are deferred.
    pub write_rows_bytes_max: usize,
    /// The most tokens whose users this core remembers.
    pub cached_tokens_max: usize,
    /// `--advertise-client-urls`.
    pub client_urls: Vec<String>,
    pub leader: Arc<Leader>,
    pub election: Duration,
    pub sleep: fn(Duration) -> Sleep,
    /// The store's size and its quota.
    pub usage: Arc<Usage>,
    /// Revisions that large reads have pinned against garbage collection.
    pub pins: Arc<Pins>,
    /// Minimum lease TTL: 1.5 election timeouts rounded up to whole seconds, as in etcd.
    pub min_lease_ttl_s: i64,
    /// Issues and verifies tokens as configured by `--auth-token`.
    pub issuer: Arc<Issuer>,
    pub logins: Arc<auth::logins::Logins>,
    pub passwords: Arc<Passwords>,
    pub signatures: Arc<auth::signatures::Signatures>,
    /// `--audit-log`.
    pub audit: Option<Arc<admission::audit::AuditLog>>,
    pub cores: Arc<[Arc<cored_metrics::CoreMetrics>]>,
    pub conditions: Arc<Conditions>,
    pub archive: Arc<services::backup::ArchiveReports>,
    /// `--warning-unary-request-duration`: requests that take longer are logged.
    pub slow_request: Duration,
    pub log_slow: fn(&SlowRequest),
    /// The source cluster, if this cluster is a standby (`--follow`).
    pub source: Option<Arc<dyn upstream::Upstream>>,
    /// Profiles the process's CPU usage for the given duration. `None` without `--enable-pprof`.
    pub profile: Option<fn(Duration, ProfileFormat) -> ProfileFuture>,
}

impl Settings {
    fn timeouts(&self) -> Timeouts {
        Timeouts::new(self.election.as_millis() as u64)
    }
}

/// One core's instance of the services.
pub struct Api {
    settings: Settings,
    queue: Rc<RequestQueue>,
    tokens: TokenCache,
    /// Provides backups. If `None`, `Snapshot` returns `Unimplemented`.
    backups: Option<Rc<dyn BackupProvider>>,
    metrics: Arc<cored_metrics::CoreMetrics>,
    slow_filter: Cell<SlowFilter>,
}

impl Api {
    pub fn new(
        settings: Settings,
        queue: Rc<RequestQueue>,
        backups: Option<Rc<dyn BackupProvider>>,
        metrics: Arc<cored_metrics::CoreMetrics>,
    ) -> Rc<Api> {
        let tokens = TokenCache::new(Arc::clone(&settings.issuer), settings.cached_tokens_max);
        Rc::new(Api { settings, queue, tokens, backups, metrics, slow_filter: Cell::default() })
    }

    /// Runs a request whose response consists of just a header.
    async fn call_for_header(
        &self,
        permit: Permit,
        request: Request,
    ) -> Result<ResponseHeader, Status> {
        Ok(self.queue.header(self.queue.call(permit, request).await?.revision.0))
    }
}

/// Reads the single request of a server-streaming call.
async fn single_request<M: Message + Default>(requests: &mut Requests) -> Result<M, Status> {
    match requests.next().await {
        Some(request) => decode_streamed(request?),
        None => Err(Status::NO_REQUEST),
    }
}

fn decode<M: Message + Default>(request: Bytes) -> Result<M, Status> {
    M::decode(request).map_err(|error| malformed("grpc: error unmarshalling request", &error))
}

/// Like [`decode`], but with the error text that grpc-go uses for streaming calls.
fn decode_streamed<M: Message + Default>(request: Bytes) -> Result<M, Status> {
    let what = "grpc: failed to unmarshal the received message";
    M::decode(request).map_err(|error| malformed(what, &error))
}

fn malformed(what: &str, error: &prost::DecodeError) -> Status {
    // Go has one message for invalid UTF-8 and another for everything else. prost's errors can only
    // be told apart by their text.
    let why = if error.to_string().contains("UTF-8") {
        "string field contains invalid UTF-8"
    } else {
        "proto: cannot parse invalid wire-format data"
    };
    Status { code: Code::Internal, message: format!("{what}: {why}").into() }
}

/// Encodes a message into an exactly sized buffer.
fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

#[cfg(test)]
mod tests;
