//! etcd's gRPC services, one per file. Each method decodes and validates its request, calls the
//! engine, and encodes the response. Framing is left to the frontend.
//!
//! **Invariants.** A request is validated and authorized before it reaches the engine. Clients get
//! etcd's status codes and texts. Memory for a response is reserved before it is built.
//!
//! **It must not know** about HTTP, connections, the data directory or other members.
//!
//! ```text
//! kv lease watch auth cluster maintenance lock election health   the services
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
pub mod backup;
pub mod endpoints;
pub mod jwt;
pub mod memory;
pub mod passwords;
pub mod quota;
pub mod request_queue;
pub mod sessions;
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
mod guard;
mod health;
mod key_queue;
mod kv;
mod large_range;
mod lazy_response;
mod lease;
mod lock;
mod maintenance;
mod proxy;
mod read_txn;
mod timing;
mod watch;

use std::cell::Cell;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_engine::order::{Leader, Pins, Usage};
use cored_engine::request::{ReadLimits, Reply, ReplyBody, Request};
use cored_metrics::slow_requests::SlowRequest;
use cored_proto::Method;
use cored_proto::etcdserverpb::ResponseHeader;
use cored_store::auth::Permit;
use cored_store::txn::cost;
use cored_store::types::Revision;
use futures_lite::future;
use prost::Message;

use backup::Source;
use memory::Account;
use passwords::Passwords;
use request_queue::RequestQueue;
use status::{Code, Status};
use stream::{Requests, Responses};
use timing::{CallTimer, SlowFilter};
use tokens::{Issuer, TokenCache};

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

/// A stream that requires a leader fails after this many election timeouts without one.
const LEADERLESS_TIMEOUTS: u32 = 3;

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

    /// Serves a unary call. The request and the response are encoded protobuf messages.
    pub async fn unary(
        self: Rc<Api>,
        method: &'static Method,
        mut caller: Caller,
        request: Bytes,
    ) -> Result<Response, Status> {
        self.metrics.clients.count(caller.client_api_version.as_deref(), false);
        if let Some(source) = self.source_for(method, &caller, &request)
            && let Some(response) =
                Box::pin(self.proxy_unary(source, method, &caller, &request)).await
        {
            return response;
        }
        self.require_leader(&caller)?;
        let who = self.identify_first(&caller).await;
        let mut timed = CallTimer::begin(&self, method, &caller, &who, &request);
        match (method.service, method.name) {
            ("etcdserverpb.KV", "Put") => {
                let memory = std::mem::take(&mut caller.memory);
                drop(caller);
                timed.run(pin!(self.put(who, &memory, request))).await
            }
            ("etcdserverpb.KV", "Range") => {
                let memory = std::mem::take(&mut caller.memory);
                drop(caller);
                timed.run(pin!(self.range(who, &memory, request))).await
            }
            // The others are boxed, so that the futures of puts and ranges stay small.
            ("etcdserverpb.KV", "Txn") => {
                timed.run(Box::pin(self.serve_txn(who, &caller.memory, request)).as_mut()).await
            }
            _ => timed.run(Box::pin(self.other_unary(method, caller, request)).as_mut()).await,
        }
    }

    async fn other_unary(
        self: &Rc<Api>,
        method: &'static Method,
        caller: Caller,
        request: Bytes,
    ) -> Result<Response, Status> {
        let bytes = match method.name {
            // These responses can be large: they list all keys of a lease, all leases, and so on.
            "LeaseTimeToLive" | "LeaseLeases" | "UserList" | "RoleList" | "RoleGet" => {
                ReadLimits::RANGE.bytes
            }
            "Leader" => ReadLimits::RANGE.bytes,
            "Proclaim" | "Authenticate" => cost::write_reservation(request.len()),
            _ => 0,
        };
        let held = caller.memory.reserve(bytes, request.len()).await?;
        let response = match method.service {
            "etcdserverpb.KV" => return self.kv(method, &caller, request).await,
            "etcdserverpb.Lease" => self.lease(method, &caller, request).await,
            "etcdserverpb.Cluster" => self.cluster(method, &caller, request).await,
            "etcdserverpb.Maintenance" => self.maintenance(method, &caller, request).await,
            "etcdserverpb.Auth" => self.auth(method, &caller, request).await,
            "v3lockpb.Lock" => self.lock_service(method, &caller, request).await,
            "v3electionpb.Election" => self.election(method, &caller, request).await,
            "grpc.health.v1.Health" => health::unary(method, request),
            _ => Err(Status::unimplemented(method.name)),
        };
        response.map(|message| Response::whole(message, held))
    }

    /// Serves a streaming call until it completes or the client disconnects, then closes
    /// `responses` with the final status.
    pub async fn stream(
        self: Rc<Api>,
        method: &'static Method,
        caller: Caller,
        mut requests: Requests,
        responses: Responses,
    ) {
        self.metrics.clients.count(caller.client_api_version.as_deref(), true);
        if let Some(source) = self.source_for(method, &caller, &Bytes::new()) {
            let end = self.proxy_stream(source, method, &caller, requests, &responses).await;
            return responses.end(end);
        }
        if let Err(status) = self.require_leader(&caller) {
            return responses.end(Err(status));
        }
        let work = async {
            // A token that another member just issued may not have arrived yet. Wait for it here,
            // so that the methods below can call the synchronous `identify`.
            self.identify_first(&caller).await;
            match (method.service, method.name) {
                ("etcdserverpb.Watch", "Watch") => {
                    self.watch(&caller, &mut requests, &responses).await
                }
                ("etcdserverpb.Lease", "LeaseKeepAlive") => {
                    self.lease_keep_alive(&caller, &mut requests, &responses).await
                }
                ("etcdserverpb.KV", "RangeStream") => {
                    self.range_stream(&caller, single_request(&mut requests).await?, &responses)
                        .await
                }
                ("etcdserverpb.Maintenance", "Snapshot") => {
                    self.snapshot(&caller, single_request(&mut requests).await?, &responses).await
                }
                ("v3electionpb.Election", "Observe") => {
                    self.observe(&caller, single_request(&mut requests).await?, &responses).await
                }
                ("grpc.health.v1.Health", "Watch") => {
                    health::watch(single_request(&mut requests).await?, &responses).await
                }
                _ => Err(Status::unimplemented(method.name)),
            }
        };
        let disconnected = async {
            responses.closed().await;
            Ok(())
        };
        let served = future::or(work, disconnected);
        let end = match caller.requires_leader {
            true => future::or(served, self.fail_when_leaderless()).await,
            false => served.await,
        };
        responses.end(end);
    }

    fn require_leader(&self, caller: &Caller) -> Result<(), Status> {
        match self.settings.leader.id() {
            None if caller.requires_leader => Err(Status::NO_LEADER),
            _ => Ok(()),
        }
    }

    /// Fails after [`LEADERLESS_TIMEOUTS`] without a leader, so that the client can try another
    /// member.
    async fn fail_when_leaderless(&self) -> Result<(), Status> {
        let mut timeouts = 0;
        while timeouts < LEADERLESS_TIMEOUTS {
            (self.settings.sleep)(self.settings.election).await;
            timeouts = if self.settings.leader.id().is_some() { 0 } else { timeouts + 1 };
        }
        Err(Status::NO_LEADER)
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
