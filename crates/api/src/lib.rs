//! etcd's gRPC services, one per file. Each method decodes and validates its request, calls the
//! engine, and encodes the response. Framing is left to the frontend.
//!
//! **Invariants.** Every call passes the gate. A request is validated and authorized before it
//! reaches the engine. Clients get etcd's status codes and texts. Memory for a response is reserved
//! before it is built.
//!
//! **It must not know** about HTTP, connections, the data directory or other members.
//!
//! ```text
//! gate           admits every call                 methods    the table that it follows
//! shares         divides a core between clients    budget     bounds memory for requests
//! audit          the audit log                     signatures, work_queue   slow jobs on threads
//! kv lease watch auth cluster maintenance lock election health limits   the services
//! request_queue  passes requests to the engine     stream     messages of a streaming call
//! guard          authenticates and authorizes      tokens     maps tokens to users
//! precheck       stateless request validation      sessions   random tokens
//! quota          the storage quota                 jwt        signed tokens
//! status         errors returned to clients        passwords  password hashing
//! read_txn       read-only transactions            backup     Maintenance.Snapshot
//! large_range    ranges that are read in slices    alarm      raises and clears alarms
//! memory         bounds memory for responses       endpoints  /health /version …
//! key_queue      wait queue for locks, elections   debug      /debug/…
//! timing         records slow requests             wire       scans protobuf fields
//! sorted_range   sorts a range in bounded memory   upstream   the interface to a standby's source
//! lazy_response  responses whose rows are read while they are sent
//! deferred_rows  writes whose responses have too many rows for the engine
//! proxy          proxies calls from a standby to its source
//! ```
#![forbid(unsafe_code)]

pub mod alarm;
pub mod audit;
pub mod backup;
pub mod budget;
pub mod endpoints;
pub mod jwt;
pub mod memory;
pub mod methods;
pub mod passwords;
pub mod quota;
pub mod request_queue;
pub mod sessions;
pub mod shares;
pub mod signatures;
mod sorted_range;
pub mod status;
pub mod stream;
pub mod tokens;
pub mod upstream;

pub(crate) mod precheck;
mod wire;

mod auth;
mod cluster;
mod debug;
mod deferred_rows;
mod election;
mod gate;
mod guard;
mod health;
mod key_queue;
mod kv;
mod large_range;
mod lazy_response;
mod lease;
mod limits;
mod lock;
mod maintenance;
mod proxy;
mod read_txn;
mod repair;
mod timing;
mod watch;
mod work_queue;

use std::cell::Cell;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_engine::order::{Leader, Pins, Usage};
use cored_engine::request::{Reply, ReplyBody, Request};
use cored_engine::timeouts::Timeouts;
use cored_metrics::slow_requests::SlowRequest;
use cored_proto::etcdserverpb::ResponseHeader;
use cored_store::auth::Permit;
use cored_store::types::Revision;
use prost::Message;

use backup::Source;
use memory::Account;
use passwords::Passwords;
use request_queue::RequestQueue;
use status::{Code, Status};
use stream::Requests;
use timing::SlowFilter;
use tokens::{Issuer, SignedToken, TokenCache};

pub use large_range::{LargeResponse, Response};

/// The cluster and storage version reported to clients: etcd's, with the patch level zeroed.
pub const ETCD_CLUSTER_VERSION: &str = "3.7.0";

/// Per-call metadata about the client.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// From the `token` metadata or the `Authorization` header.
    pub token: Option<String>,
    /// Whether the call must fail if there is no leader (`hasleader: true`).
    pub requires_leader: bool,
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
    /// When the request arrived. Defaults to the time it is passed to the service.
    pub arrived: Option<Instant>,
    /// What `token` says, once the gate has verified its signature.
    pub signed: Option<SignedToken>,
}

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
    /// `--advertise-client-urls`.
    pub client_urls: Vec<String>,
    pub leader: Arc<Leader>,
    pub election: Duration,
    pub sleep: fn(Duration) -> Sleep,
    /// `--quota-backend-bytes`; negative for no quota.
    pub quota_bytes: i64,
    /// The store's size, for the quota.
    pub usage: Arc<Usage>,
    /// Revisions that large reads have pinned against garbage collection.
    pub pins: Arc<Pins>,
    /// Minimum lease TTL: 1.5 election timeouts rounded up to whole seconds, as in etcd.
    pub min_lease_ttl_s: i64,
    /// Issues and verifies tokens as configured by `--auth-token`.
    pub issuer: Arc<Issuer>,
    pub passwords: Arc<Passwords>,
    pub signatures: Arc<signatures::Signatures>,
    /// `--audit-log`.
    pub audit: Option<Arc<audit::AuditLog>>,
    pub cores: Arc<[Arc<cored_metrics::Core>]>,
    /// `--warning-unary-request-duration`: requests that take longer are logged.
    pub slow_request: Duration,
    pub log_slow: fn(&SlowRequest),
    /// The source cluster, if this cluster is a standby (`--follow`).
    pub source: Option<Arc<dyn upstream::Upstream>>,
    /// `--follow-reads local`.
    pub follow_reads_locally: bool,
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
    source: Option<Rc<dyn Source>>,
    metrics: Arc<cored_metrics::Core>,
    slow_filter: Cell<SlowFilter>,
}

impl Api {
    pub fn new(
        settings: Settings,
        queue: Rc<RequestQueue>,
        source: Option<Rc<dyn Source>>,
        metrics: Arc<cored_metrics::Core>,
    ) -> Rc<Api> {
        let tokens = TokenCache::new(Arc::clone(&settings.issuer));
        Rc::new(Api { settings, queue, tokens, source, metrics, slow_filter: Cell::default() })
    }

    /// Returns the current revision, confirmed by a quorum, once this member has applied it.
    async fn read_index(&self) -> Result<Revision, Status> {
        Ok(self.queue.call(Permit::MEMBER, Request::ReadIndex).await?.revision)
    }

    /// Runs a request whose response consists of just a header.
    async fn call_for_header(
        &self,
        permit: Permit,
        request: Request,
    ) -> Result<ResponseHeader, Status> {
        let Reply { revision, body: ReplyBody::Done } = self.queue.call(permit, request).await?
        else {
            unreachable!("expected Reply::Done")
        };
        Ok(self.queue.header(revision.0))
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
