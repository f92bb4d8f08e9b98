//! The network side of the client API. Accepts connections, serves HTTP/2 and HTTP/1.1 on one port,
//! handles gRPC framing and JSON translation, and serves the HTTP endpoints. It passes encoded
//! protobuf messages to a core's [`Api`] and, except for `raw`, knows nothing about
//! services, keys or revisions.
//!
//! **Invariants.** Everything that a client controls (sizes, counts, rates, silence) has a bound,
//! and a connection that exceeds one harms only itself.
//!
//! **It must not know** about the engine or the data directory.
//!
//! ```text
//! listener          a listening socket               startup     probes while the member starts
//! listen            accepts connections              placement   picks their cores
//! connection_limit  limits the number of connections footprint   the memory of one
//! connection        protocol detection, HTTP/1.1     http2       HTTP/2
//! eviction          closes those that hold the most memory
//! socket            a buffered socket                clock       timers
//! route             picks gRPC, gateway or endpoint  access      allowed hosts and origins
//! grpc              frames, metadata and status      deadline    call timeouts
//! gzip              compression
//! raw               single keys over plain HTTP      websocket   JSON streams for browsers
//! gateway, json     the JSON gateway                 endpoints   /health /version /metrics …
//! body              response bodies                  relay       the body of a streaming call
//! chunked           the body of a large response     receiving   reads request bodies
//! shutdown          closes connections on shutdown   frames      batches of gRPC frames
//! close_reason      why a connection is closed       chunk       a part of a response body
//! ttl               the lease IDs of raw values
//! ```

mod access;
mod body;
mod chunk;
mod chunked;
mod clock;
mod close_reason;
mod connection;
mod connection_limit;
mod deadline;
mod endpoints;
mod eviction;
mod footprint;
mod frames;
mod gateway;
pub mod grpc;
mod gzip;
mod http2;
mod json;
mod listen;
mod listener;
mod placement;
mod raw;
mod receiving;
mod relay;
mod route;
mod shutdown;
mod socket;
mod startup;
mod ttl;
mod websocket;

#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use cored_api::http::endpoints::Page;
use cored_api::methods::properties;
use cored_api::shares::memory::{Account, Memory};
use cored_api::shares::{Pools, Share, Shares};
use cored_api::status::Code;
use cored_metrics::{Calls, CoreMetrics};
use cored_net::runtime;
use cored_proto::Method;

pub use access::Access;
pub use eviction::{Cause, ClientMemory, Relief};
pub use footprint::{CONNECTION_BYTES, STREAM_BYTES};
pub use listen::{Acceptor, Connection, Incoming};
pub use listener::{Listener, Protocols, Security};
pub use startup::StartupServer;

// The unit tests put an echo service behind the frontend, because an `Api` needs a running engine. A
// type parameter would do the same, but the whole frontend would then be compiled in its caller.
#[cfg(not(test))]
use cored_api::Api;
#[cfg(test)]
use tests::test_server::Echo as Api;

/// Limits on connections, requests and responses.
#[derive(Clone, Debug)]
pub struct FrontLimits {
    /// Open connections per process. Beyond this, an idle one from the busiest address is closed.
    pub connections_max: usize,
    /// Open streams per connection (`--max-concurrent-streams`), or `u32::MAX` for no limit. It is
    /// advertised to clients, which wait rather than exceed it.
    pub streams_max: u32,
    /// Open streams across all connections. No connection may have more than twice what remains
    /// available to all others; its further calls fail.
    pub all_streams_max: usize,
    /// The bytes that the connections of the member share.
    pub pools: Pools<usize>,
    /// How much of a request an HTTP/2 client may send before there is memory for all of it.
    pub first_window_bytes: u32,
    /// The kernel's receive buffer of each connection. `None` lets it grow to several MiB.
    pub receive_buffer_bytes: Option<usize>,
    /// How long a client may stall in the middle of a message while others wait for its memory; see
    /// [`cored_api::shares::memory`].
    pub stall_timeout: Duration,
    /// `--grpc-keepalive-interval`: idle time before an HTTP/2 ping is sent. Zero disables pings.
    pub keepalive_interval: Duration,
    /// `--grpc-keepalive-timeout`: how long the client has to acknowledge a ping.
    pub keepalive_timeout: Duration,
    /// `--grpc-keepalive-min-time`: minimum interval between client pings. On a connection with no
    /// open call, the minimum is two hours instead.
    pub ping_interval_min: Duration,
    /// Concurrent TLS handshakes. Beyond this, one from the busiest address is aborted.
    pub handshakes_max: usize,
    pub handshake_timeout: Duration,
    /// Timeout for a connection's first bytes and for HTTP/1.1 request headers. Also the idle
    /// timeout between HTTP/1.1 requests.
    pub head_timeout: Duration,
    /// How long in-flight calls may continue on shutdown.
    pub grace: Duration,
}

impl Default for FrontLimits {
    fn default() -> Self {
        FrontLimits {
            connections_max: 20_000,
            streams_max: u32::MAX,
            all_streams_max: 100_000,
            pools: Pools {
                responses: 64 << 20,
                requests: 256 << 20,
                local: 8 << 20,
                connections: 256 << 20,
            },
            first_window_bytes: 128 << 10,
            receive_buffer_bytes: None,
            stall_timeout: Duration::from_secs(5),
            keepalive_interval: Duration::from_secs(2 * 3600),
            keepalive_timeout: Duration::from_secs(20),
            ping_interval_min: Duration::from_secs(5),
            handshakes_max: 4096,
            // As in etcd.
            handshake_timeout: Duration::from_secs(10),
            head_timeout: Duration::from_secs(300),
            grace: Duration::from_secs(5),
        }
    }
}

/// Where a core counts its calls and bytes.
pub struct Meters {
    pub core: Arc<CoreMetrics>,
    /// `--metrics extensive`.
    pub measures_durations: bool,
}

impl Meters {
    fn of(&self, method: Method) -> &Calls {
        &self.core.durations.calls[method as usize]
    }
}

/// The frontend's settings and callbacks.
pub struct Config {
    pub limits: FrontLimits,
    /// Which websites may use the gateway and the HTTP endpoints.
    pub access: Access,
    /// Renders `/metrics`.
    pub metrics: Box<dyn Fn() -> String>,
    /// Renders `/debug/vars`.
    pub vars: Box<dyn Fn() -> String>,
    pub meters: Rc<Meters>,
}

struct Front {
    config: Config,
    api: Rc<Api>,
    /// By gRPC path.
    methods: HashMap<&'static str, Method>,
    clock: clock::Clock,
    buffers: Rc<socket::Buffers>,
    stop: shutdown::Shutdown,
    /// By JSON path below `/v3/`.
    routes: HashMap<&'static str, Method>,
    memory: Memory,
    streams: http2::Streams,
    incoming: Incoming,
    registry: Rc<eviction::Registry>,
    heads: grpc::Heads,
    inbox: RefCell<cored_http2::Inbox>,
    /// When a socket was last read. Serves as the arrival time of the requests in that read.
    received: Cell<Instant>,
    /// Each raw write that continues without its client holds a reference, which counts them.
    abandoned_writes: Rc<()>,
}

struct ConnectionInfo {
    offer: Protocols,
    is_secure: bool,
    common_name: Option<Arc<str>>,
    /// `None` for a Unix socket.
    client: Option<SocketAddr>,
    is_loopback: bool,
    /// Whether the client presented a certificate. Browsers do so even for cross-site requests.
    has_certificate: bool,
    /// The request that upgrades the connection to a WebSocket.
    upgrade: websocket::Slot,
    memory: Account,
    footprint: Rc<footprint::Footprint>,
}

/// Serves `incoming` on the current executor until the [`Acceptor`] stops. Then sends GOAWAY to all
/// clients, waits up to [`FrontLimits::grace`] for in-flight calls, and closes the remaining
/// connections.
pub fn serve(
    config: Config,
    incoming: Incoming,
    api: Rc<Api>,
) -> Pin<Box<dyn Future<Output = ()>>> {
    // An `async fn` is compiled in the crate that polls it. The box keeps the frontend in this one.
    Box::pin(run(config, incoming, api))
}

async fn run(config: Config, incoming: Incoming, api: Rc<Api>) {
    let grace = config.limits.grace;
    let shares = Shares::new(Arc::clone(&incoming.shares));
    let memory = Memory::new(Rc::clone(&shares), config.limits.stall_timeout);
    let streams = http2::Streams::new(config.limits.all_streams_max, Arc::clone(&incoming.streams));
    let registry = Rc::new(eviction::Registry::new(incoming.client_memory()));
    let front = Rc::new(Front {
        config,
        api,
        methods: Method::ALL.iter().map(|method| (method.path(), *method)).collect(),
        clock: clock::Clock::default(),
        buffers: Rc::default(),
        stop: shutdown::Shutdown::default(),
        routes: routes(),
        memory,
        streams,
        incoming,
        registry: Rc::clone(&registry),
        heads: grpc::Heads::default(),
        inbox: RefCell::default(),
        received: Cell::new(Instant::now()),
        abandoned_writes: Rc::default(),
    });
    let clock = front.clock.clone();
    runtime::spawn(async move { clock.run().await });
    runtime::spawn(async move { shares.run(runtime::pause).await });
    runtime::spawn(async move { registry.run().await });
    runtime::spawn(serve_memory(Rc::clone(&front)));
    while let Some(connection) = front.incoming.next().await {
        let memory = front.memory.account(listen::remote_address(&connection.socket.stream));
        spawn(&memory.clone(), connection::serve(Rc::clone(&front), connection, memory));
    }
    front.stop.advance(shutdown::Stage::Draining);
    let mut grace_timer = front.clock.sleep(grace);
    poll_fn(|cx| match front.stop.poll_empty(cx) {
        std::task::Poll::Pending => Pin::new(&mut grace_timer).poll(cx),
        done => done,
    })
    .await;
    front.stop.advance(shutdown::Stage::Closing);
    poll_fn(|cx| front.stop.poll_empty(cx)).await;
}

/// Serves the requests that wait for memory, forever.
async fn serve_memory(front: Rc<Front>) {
    let mut alarm = clock::Alarm::default();
    poll_fn(|cx| {
        if let Some(due) = front.memory.serve(cx.waker()) {
            let now = Instant::now();
            alarm.set(&front.clock, due.max(now + clock::TICK), now, cx);
        }
        std::task::Poll::Pending
    })
    .await
}

/// Maps each path of the JSON gateway to its method. All use POST.
fn routes() -> HashMap<&'static str, Method> {
    let routes =
        |method: &'static Method| properties(*method).routes.iter().map(|it| (*it, *method));
    Method::ALL.iter().flat_map(routes).collect()
}

fn share(memory: &Account) -> &Rc<Share> {
    memory.share().expect("a connection has an account")
}

/// Spawns a task of a connection, which runs on its owner's credit.
fn spawn(memory: &Account, task: impl Future<Output = ()> + 'static) {
    runtime::spawn(share(memory).paced(Box::pin(task)));
}

/// Tracks an in-flight call for the metrics, reporting its status on drop. If no status was set,
/// the client must have cancelled it, so it reports `Canceled`.
struct CallMeter {
    meters: Rc<Meters>,
    method: Method,
    code: Code,
    /// `None` if durations are not measured.
    began: Option<Instant>,
    /// The call continues with another meter, which reports its status.
    is_suspended: bool,
}

impl CallMeter {
    fn begin(config: &Config, method: Method) -> CallMeter {
        let meters = Rc::clone(&config.meters);
        meters.of(method).started.add(1);
        let began = meters.measures_durations.then(Instant::now);
        CallMeter { meters, method, code: Code::Canceled, began, is_suspended: false }
    }

    /// Returns what [`CallMeter::resume`] needs.
    fn suspend(mut self) -> Option<Instant> {
        self.is_suspended = true;
        self.began
    }

    fn resume(config: &Config, method: Method, began: Option<Instant>) -> CallMeter {
        let meters = Rc::clone(&config.meters);
        CallMeter { meters, method, code: Code::Canceled, began, is_suspended: false }
    }

    /// Sets the final status code. Assigning the field in a closure or `async move` block would
    /// capture only a copy of `code`, not the `CallMeter`, which would then be dropped too early.
    fn finish(&mut self, code: Code) {
        self.code = code;
    }

    fn message_received(&self) {
        self.meters.of(self.method).received.add(1);
    }

    fn messages_sent(&self, count: usize) {
        self.meters.of(self.method).sent.add(count as u64);
    }
}

impl Drop for CallMeter {
    fn drop(&mut self) {
        if self.is_suspended {
            return;
        }
        let calls = self.meters.of(self.method);
        calls.handled[self.code as usize].add(1);
        if let Some(began) = self.began {
            calls.took.observe(began.elapsed());
        }
    }
}
