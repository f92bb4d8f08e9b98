//! The network side of the client API: accepts connections, serves HTTP/2 and HTTP/1.1 on one port, reads and writes
//! gRPC frames, translates JSON, and serves the HTTP pages. It passes encoded protobuf messages to an implementation of
//! [`Calls`], and, except for `raw`, knows no service, key or revision.
//!
//! ```text
//! listener    a listening socket
//! listen      accepts connections and gives them to the cores
//! open        limits the number of connections
//! connection  detects the protocol, HTTP/1.1   http2     HTTP/2
//! socket      a socket with its buffers        clock     deadlines
//! route       chooses gRPC, gateway or page    access    hosts and origins that are allowed
//! grpc        frames, metadata and status      deadline  the timeout of a call
//! gzip        compressed requests              site      requests for pages of other sites
//! raw         one key over plain HTTP          websocket  streams of JSON for browsers
//! json        the JSON gateway                 pages     /health /version /metrics …
//! body        response bodies                  relay     the body of a streaming call
//! long        the body of a long answer        budget    a limit on partly received requests
//! stop        closes connections when the member stops
//! ```

mod access;
mod body;
pub mod budget;
mod clock;
mod connection;
mod deadline;
pub mod grpc;
mod gzip;
mod http2;
mod json;
mod listen;
mod listener;
mod long;
mod open;
mod pages;
mod raw;
mod relay;
mod route;
mod site;
mod socket;
mod stop;
mod websocket;

#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_proto::{METHODS, Method};

use crate::api::memory::{Account, Memory};
pub use crate::api::pages::Page;
use crate::api::status::{Code, Status};
use crate::api::stream::{Requests, Responses};
use crate::api::{Api, Caller, Response};
use crate::runtime;

pub use access::Access;
pub use listen::{Acceptor, Connection, Incoming};
pub use listener::{Listener, Offer, Security};

/// Limits for connections, requests and answers.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Open connections of the process. For a further one, a silent one of the busiest address is closed.
    pub connections_max: usize,
    /// Open streams of a connection: `--max-concurrent-streams`; `u32::MAX` for no limit. Clients know it, and wait.
    pub streams_max: u32,
    /// Open streams of all connections together. A connection gets no more of them than it leaves for others;
    /// further calls fail.
    pub all_streams_max: usize,
    /// Largest message of a client: `--max-request-bytes` plus 512 KiB, as in etcd.
    pub message_bytes_max: usize,
    /// Bytes of partly received requests, for all connections of a core together. Requests that wait for memory may have as
    /// many.
    pub partial_bytes_max: usize,
    /// When that limit is reached, a request that has received nothing for this time can be refused.
    pub partial_pause_max: Duration,
    /// Bytes of answers that are being made or sent, for all connections of a core together.
    pub answer_bytes_max: usize,
    /// While others wait for memory, a connection is closed when its client needs more than this time for a quarter of an
    /// answer, or a sixth of this time if the others have reserved less. Otherwise it has ten times as long, and always
    /// for a backup.
    pub answer_timeout: Duration,
    /// An HTTP/2 ping is sent after this time without data from the client: `--grpc-keepalive-interval`. Zero
    /// disables pings.
    pub keepalive_interval: Duration,
    /// Time to answer a ping: `--grpc-keepalive-timeout`.
    pub keepalive_timeout: Duration,
    /// A client may ping once in this time, or once in two hours if it has no call: `--grpc-keepalive-min-time`.
    pub ping_interval_min: Duration,
    /// Connections whose TLS handshakes have not ended. One more ends one of the busiest address.
    pub handshakes_max: usize,
    /// Time for a TLS handshake.
    pub handshake_timeout: Duration,
    /// Time to send the first bytes of a connection, and the headers of an HTTP/1.1 request. An HTTP/1.1 connection
    /// that is idle between two requests is closed after this time, too.
    pub head_timeout: Duration,
    /// When the member stops, running calls may continue for this time.
    pub grace: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            connections_max: 20_000,
            streams_max: u32::MAX,
            all_streams_max: 100_000,
            message_bytes_max: (1_536 << 10) + (512 << 10),
            partial_bytes_max: 256 << 20,
            partial_pause_max: Duration::from_secs(5),
            answer_bytes_max: 64 << 20,
            answer_timeout: Duration::from_secs(30),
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

/// An event for the metrics. `method` is an index into [`cored_proto::METHODS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants say it")]
pub enum FrontEvent {
    Started {
        method: usize,
    },
    Handled {
        method: usize,
        code: Code,
    },
    /// The duration of a call; only with [`Config::times`].
    Took {
        method: usize,
        took: Duration,
    },
    MessageReceived {
        method: usize,
    },
    MessageSent {
        method: usize,
    },
    BytesReceived {
        count: usize,
    },
    BytesSent {
        count: usize,
    },
}

/// Settings and callbacks of the front.
pub struct Config {
    /// See [`Limits`].
    pub limits: Limits,
    /// Which web pages may use the gateway and the HTTP pages.
    pub access: Access,
    /// Returns the text of `/metrics`.
    pub metrics: Box<dyn Fn() -> String>,
    /// Returns the text of `/debug/vars`.
    pub vars: Box<dyn Fn() -> String>,
    /// Receives every event.
    pub on_event: Rc<dyn Fn(FrontEvent)>,
    /// Whether to measure the duration of calls.
    pub times: bool,
    /// Blocks the core for a short time, until the socket can be read. Returns whether it can. Called when the core
    /// has one connection only and has sent an answer. It may return `false` at once.
    pub linger: Box<dyn Fn(RawFd) -> bool>,
}

/// The service behind the front: the [`Api`] of a core, or a simple service in tests.
pub trait Calls: 'static {
    /// Answers a unary call. Request and response are encoded messages.
    fn unary(
        self: Rc<Self>,
        method: &'static Method,
        caller: Caller,
        request: Bytes,
    ) -> impl Future<Output = Result<Response, Status>> + 'static;

    /// Serves a streaming call until it ends.
    fn stream(
        self: Rc<Self>,
        method: &'static Method,
        caller: Caller,
        requests: Requests,
        responses: Responses,
    ) -> impl Future<Output = ()> + 'static;

    /// Returns the page at `path`; `None` if there is none.
    fn page(
        self: Rc<Self>,
        path: String,
        query: String,
        caller: Caller,
    ) -> impl Future<Output = Option<Page>> + 'static;
}

impl Calls for Api {
    fn unary(
        self: Rc<Self>,
        method: &'static Method,
        caller: Caller,
        request: Bytes,
    ) -> impl Future<Output = Result<Response, Status>> + 'static {
        Api::unary(self, method, caller, request)
    }

    fn stream(
        self: Rc<Self>,
        method: &'static Method,
        caller: Caller,
        requests: Requests,
        responses: Responses,
    ) -> impl Future<Output = ()> + 'static {
        Api::stream(self, method, caller, requests, responses)
    }

    fn page(
        self: Rc<Self>,
        path: String,
        query: String,
        caller: Caller,
    ) -> impl Future<Output = Option<Page>> + 'static {
        Api::page(self, path, query, caller)
    }
}

/// The state that all connections of a core share.
struct Front<C> {
    config: Config,
    calls: Rc<C>,
    /// gRPC path to index into [`METHODS`].
    methods: HashMap<String, usize>,
    clock: clock::Clock,
    buffers: Rc<socket::Buffers>,
    stop: stop::Stop,
    /// JSON path below `/v3/` to index into [`METHODS`].
    routes: HashMap<&'static str, usize>,
    partial: budget::Budget,
    answers: Memory,
    streams: http2::Streams,
    incoming: Incoming,
    heads: grpc::Heads,
    inbox: RefCell<cored_http2::Inbox>,
    /// When a socket was read for the last time. The requests that were in it have arrived then.
    received: Cell<Instant>,
}

/// Properties of a connection, for all its requests.
struct Origin {
    /// The protocols that its listener serves.
    offer: Offer,
    /// Whether it has TLS.
    is_secure: bool,
    /// The common name of the client's certificate.
    common_name: Option<Arc<str>>,
    /// The address of the client; `None` for a Unix socket.
    client: Option<SocketAddr>,
    /// Whether the client has shown a certificate. A browser does so for any page.
    has_certificate: bool,
    /// The request after which the connection becomes a WebSocket.
    upgrade: websocket::Slot,
    /// Its account of answer memory.
    memory: Account,
}

impl<C> Front<C> {
    fn report(&self, event: FrontEvent) {
        (self.config.on_event)(event);
    }
}

/// Serves the connections of `incoming` on the current executor until the [`Acceptor`] stops. Then it sends GOAWAY to
/// all clients, waits up to [`Limits::grace`] for running calls, closes the remaining connections, and returns.
pub async fn serve<C: Calls>(config: Config, incoming: Incoming, calls: Rc<C>) {
    let grace = config.limits.grace;
    let Limits { partial_bytes_max, partial_pause_max, .. } = config.limits;
    let partial = budget::Budget::new(partial_bytes_max, partial_pause_max);
    let answers = Memory::new(
        config.limits.answer_bytes_max,
        partial_bytes_max,
        config.limits.answer_timeout,
    );
    let streams = http2::Streams::new(config.limits.all_streams_max, Arc::clone(&incoming.streams));
    let methods = METHODS.iter().enumerate();
    let front = Rc::new(Front {
        config,
        calls,
        methods: methods.map(|(at, m)| (format!("/{}/{}", m.service, m.name), at)).collect(),
        clock: clock::Clock::new(),
        buffers: Rc::default(),
        stop: stop::Stop::default(),
        routes: json::table(),
        partial,
        answers,
        streams,
        incoming,
        heads: grpc::Heads::default(),
        inbox: RefCell::default(),
        received: Cell::new(Instant::now()),
    });
    let clock = front.clock.clone();
    runtime::spawn(async move { clock.run().await });
    while let Some(connection) = front.incoming.next().await {
        runtime::spawn(connection::serve(Rc::clone(&front), connection));
    }
    front.stop.drain();
    let mut over = front.clock.sleep(grace);
    poll_fn(|cx| match front.stop.poll_empty(cx) {
        std::task::Poll::Pending => std::pin::Pin::new(&mut over).poll(cx),
        done => done,
    })
    .await;
    front.stop.cut();
    poll_fn(|cx| front.stop.poll_empty(cx)).await;
}

/// A running call, for the metrics. Dropping it reports its status: `Canceled` if none was set, because then the
/// client has cancelled it.
struct Call {
    on_event: Rc<dyn Fn(FrontEvent)>,
    method: usize,
    code: Code,
    /// `None` if durations are not measured.
    began: Option<Instant>,
}

impl Call {
    fn begin(config: &Config, method: usize) -> Call {
        (config.on_event)(FrontEvent::Started { method });
        let began = config.times.then(Instant::now);
        Call { on_event: Rc::clone(&config.on_event), method, code: Code::Canceled, began }
    }

    /// Sets the final status code. This is a method because a closure or `async move` block that assigns the field
    /// would capture only a copy of the field, and the call would be dropped too early.
    fn ends(&mut self, code: Code) {
        self.code = code;
    }

    fn message_received(&self) {
        (self.on_event)(FrontEvent::MessageReceived { method: self.method });
    }

    fn message_sent(&self) {
        (self.on_event)(FrontEvent::MessageSent { method: self.method });
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let method = self.method;
        (self.on_event)(FrontEvent::Handled { method, code: self.code });
        if let Some(began) = self.began {
            (self.on_event)(FrontEvent::Took { method, took: began.elapsed() });
        }
    }
}
