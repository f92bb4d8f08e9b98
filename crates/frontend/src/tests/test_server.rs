//! A test server that runs the frontend on its own executor with a stub service, and clients for
//! it.

use std::cell::RefCell;
use std::future::{pending, ready};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::rc::Rc;
use std::sync::atomic::AtomicUsize;
use std::sync::mpsc;
use std::sync::{Arc, Mutex};

use bytes::{Bytes, BytesMut};
use cored_api::http::endpoints::Page;
use cored_api::status::{Code, Status};
use cored_api::stream::{MessagePart, MessageRun, Responses};
use cored_api::{Call, Caller, LargeResponse, Progress, Response};
use cored_metrics::CoreMetrics;
use cored_net::runtime;
use cored_net::testing::wait::{Deadline, TIMEOUT};
use cored_net::tls;
use cored_proto::call::ClusterIdentity;
use cored_proto::etcdserverpb::WatchResponse;
use cored_proto::mvccpb::{Event, KeyValue};
use cored_proto::{Kind, Method};
use futures_lite::stream;
use http::{HeaderMap, Request};
use prost::Message as _;

use super::raw;
use crate::{
    Acceptor, Access, ClientMemory, Config, FrontLimits, Incoming, Listener, Meters, Protocols,
    Security, serve,
};

/// A log of the calls that the service received, and of other test events.
pub(super) type EventLog = Arc<Mutex<Vec<String>>>;

const MESSAGE_BYTES_MAX: usize = 2 << 20;

/// Once this event is in the log, each watch gets [`LARGE_EVENTS`] events of [`LARGE_BYTES`].
pub(super) const LARGE: &str = "events are large";
pub(super) const LARGE_EVENTS: usize = 2;
pub(super) const LARGE_BYTES: usize = 900_000;

/// Sends it in parts, as the watch hub does.
async fn send_large_event(responses: &Responses) {
    let kv = Some(KeyValue { value: vec![0; LARGE_BYTES].into(), ..Default::default() });
    let events = vec![Event { kv, ..Default::default() }];
    let message = WatchResponse { events, ..Default::default() }.encode_to_vec();
    let mut offset = 0;
    for bytes in message.chunks(20_000) {
        let is_last = offset + bytes.len() == message.len();
        let part =
            MessagePart { message_bytes: message.len() as u32, offset: offset as u32, is_last };
        responses.push_run(MessageRun::of_part(bytes.to_vec().into(), part));
        responses.drained().await;
        offset += bytes.len();
    }
}

/// A service that echoes requests. Some methods behave differently for specific tests.
pub struct Echo {
    heard: EventLog,
}

/// Records that a call was dropped.
struct DropRecorder(EventLog);

impl Drop for DropRecorder {
    fn drop(&mut self) {
        self.0.lock().expect("not poisoned").push("dropped".into());
    }
}

impl Echo {
    async fn respond(
        &self,
        method: Method,
        caller: &Caller,
        request: Bytes,
    ) -> Result<Response, Status> {
        self.heard.lock().expect("not poisoned").push(format!("{} {caller:?}", method.name()));
        match method.name() {
            "DeleteRange" => Err(Status::fixed(Code::NotFound, "no such k\u{e9}y: 100%")),
            "Compact" => {
                let _dropped = DropRecorder(Arc::clone(&self.heard));
                pending().await
            }
            "HashKV" => {
                let held = caller.memory.reserve(10_000).await.start_sending(10_000);
                let chunks = stream::unfold(0, move |n| {
                    held.received(10_000);
                    ready((n < 200).then(|| (Ok::<_, Status>(Bytes::from(vec![7; 10_000])), n + 1)))
                });
                let chunks = Box::pin(chunks);
                Ok(Response::Large(LargeResponse {
                    len_bytes: 2_000_000,
                    chunks,
                    window: Default::default(),
                }))
            }
            "Hash" => Ok(Bytes::from(format!("{:?}", std::thread::current().id())).into()),
            "Range" => Ok(raw::range(request)),
            "Txn" => Ok(raw::txn(request, &self.heard)),
            "Status" => {
                let may_continue = |heard: &EventLog| {
                    heard.lock().expect("not poisoned").iter().any(|heard| heard == "go on")
                };
                let deadline = Deadline::start();
                while !may_continue(&self.heard) {
                    deadline.next_poll("the call may continue").await;
                }
                Ok(request.into())
            }
            _ => Ok(request.into()),
        }
    }
}

/// The methods of [`cored_api::Api`] that the frontend calls.
impl Echo {
    pub(crate) fn stated_identity(&self) -> ClusterIdentity {
        ClusterIdentity::default()
    }

    pub(crate) async fn unary(
        self: Rc<Self>,
        call: Call,
        receive: impl AsyncFnOnce(usize) -> Result<Bytes, Status>,
    ) -> Result<Progress, Status> {
        let request = receive(MESSAGE_BYTES_MAX).await?;
        self.respond(call.method, &call, request).await.map(Progress::Done)
    }

    pub(crate) async fn stream(
        self: Rc<Self>,
        Call { method, .. }: Call,
        mut receive: impl AsyncFnMut(usize) -> Result<Option<Bytes>, Status> + 'static,
        responses: Responses,
    ) {
        let _dropped = DropRecorder(Arc::clone(&self.heard));
        match method.name() {
            "Snapshot" => {
                for _ in 0..200 {
                    responses.push(Bytes::from(vec![7; 10_000]));
                    if !responses.ready().await {
                        return;
                    }
                }
            }
            "Watch" if self.heard.lock().expect("not poisoned").contains(&LARGE.into()) => {
                for _ in 0..LARGE_EVENTS {
                    send_large_event(&responses).await;
                }
            }
            "Observe" => responses.end(Err(Status::fixed(Code::Unavailable, "not now"))),
            _ => {
                while let Some(request) = receive(MESSAGE_BYTES_MAX).await.transpose() {
                    match request {
                        Ok(message) => responses.push(message),
                        Err(status) => return responses.end(Err(status)),
                    }
                    if method.kind() == Kind::ServerStream || !responses.ready().await {
                        break;
                    }
                }
                if method.name() == "RangeStream" {
                    responses.drained().await;
                    self.heard.lock().expect("not poisoned").push("sent".into());
                }
            }
        }
    }

    pub(crate) async fn page(
        self: Rc<Self>,
        path: String,
        query: String,
        _: Caller,
    ) -> Option<Page> {
        let page = |status, body: String| {
            Some(Page { status, content_type: "text/plain; charset=utf-8", body: body.into() })
        };
        match path.as_str() {
            "/health" => page(503, format!("{{\"health\":\"false\",\"reason\":\"{query}\"}}")),
            _ => None,
        }
    }
}

/// Accepts connections for `cores`, with TLS if `tls` is given.
pub(super) fn accept(
    tls: Option<tls::Server>,
    cores: usize,
    in_use: Arc<AtomicUsize>,
    limits: &FrontLimits,
) -> (SocketAddr, Acceptor, Vec<Incoming>) {
    let socket = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = socket.local_addr().expect("bound");
    let security = if tls.is_some() { Security::Tls } else { Security::Plain };
    let listener = Listener::tcp(socket, Protocols::All, security).expect("it listens");
    let (mut acceptor, incoming) = Acceptor::start(tls, cores, in_use, limits).expect("threads");
    acceptor.accept_from(vec![listener]).expect("a thread");
    (address, acceptor, incoming)
}

pub(super) struct TestServer {
    pub(super) address: SocketAddr,
    /// The number of cores in use.
    pub(super) in_use: Arc<AtomicUsize>,
    pub(super) heard: EventLog,
    /// By core.
    pub(super) metrics: Vec<Arc<CoreMetrics>>,
    pub(super) memory: Vec<ClientMemory>,
    pub(super) connections: cored_api::shares::Budget,
    acceptor: RefCell<Option<Acceptor>>,
    done: mpsc::Receiver<()>,
}

impl TestServer {
    pub(super) fn open() -> TestServer {
        TestServer::with(FrontLimits::default())
    }

    pub(super) fn with(limits: FrontLimits) -> TestServer {
        TestServer::build(limits, None, 1)
    }

    pub(super) fn secure(limits: FrontLimits, tls: tls::Server) -> TestServer {
        TestServer::build(limits, Some(tls), 1)
    }

    pub(super) fn build(limits: FrontLimits, tls: Option<tls::Server>, cores: usize) -> TestServer {
        let in_use = Arc::new(1.into());
        let (address, acceptor, incoming) = accept(tls, cores, Arc::clone(&in_use), &limits);
        let heard = EventLog::default();
        let metrics: Vec<Arc<CoreMetrics>> = (0..cores).map(|_| Arc::default()).collect();
        let memory = incoming.iter().map(Incoming::client_memory).collect();
        let connections = incoming[0].connections_budget();
        let (finished, done) = mpsc::channel();
        for (incoming, core) in incoming.into_iter().zip(metrics.clone()) {
            let of_echo = Arc::clone(&heard);
            let (limits, finished) = (limits.clone(), finished.clone());
            std::thread::spawn(move || {
                let served = runtime::run(cored_net::testing::driver(), None, async move {
                    let config = Config {
                        limits,
                        access: Access::default(),
                        metrics: Box::new(|| "up 1\n".into()),
                        vars: Box::new(|| "{}\n".into()),
                        meters: Rc::new(Meters { core, measures_durations: false }),
                    };
                    serve(config, incoming, Rc::new(Echo { heard: of_echo })).await;
                });
                served.expect("an executor");
                // Not every test waits for this.
                let _ = finished.send(());
            });
        }
        TestServer {
            address,
            in_use,
            heard,
            metrics,
            memory,
            connections,
            acceptor: RefCell::new(Some(acceptor)),
            done,
        }
    }

    pub(super) fn stop(&self) {
        drop(self.acceptor.take());
    }

    pub(super) fn open_connections(&self) -> usize {
        self.acceptor.borrow().as_ref().map_or(0, Acceptor::open)
    }

    /// Waits until [`serve`] has returned.
    pub(super) fn closed(&self) {
        self.done.recv_timeout(TIMEOUT).expect("`serve` returns");
    }

    pub(super) fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.address).expect("the server listens");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        stream
    }

    /// Sends bytes and reads until the server closes the connection.
    pub(super) fn raw(&self, bytes: &[u8]) -> String {
        let mut stream = self.connect();
        stream.write_all(bytes).expect("sent");
        let mut response = Vec::new();
        // The server may reset the connection after responding.
        let _ = stream.read_to_end(&mut response);
        String::from_utf8_lossy(&response).into_owned()
    }

    /// Sends an HTTP/1.1 request. Returns status, headers and body.
    pub(super) fn http1(&self, verb: &str, path: &str, body: &str) -> (u16, String, String) {
        self.http1_with("", verb, path, body)
    }

    /// Like [`TestServer::http1`], with extra headers, each terminated by CRLF.
    pub(super) fn http1_with(
        &self,
        headers: &str,
        verb: &str,
        path: &str,
        body: &str,
    ) -> (u16, String, String) {
        let response = self.raw(
            format!(
                "{verb} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\
                 Content-Length: {}\r\n\r\n{body}",
                body.len()
            )
            .as_bytes(),
        );
        let (head, body) = response.split_once("\r\n\r\n").expect("a head");
        let status = head.split(' ').nth(1).expect("a status").parse().expect("a number");
        (status, head.to_ascii_lowercase(), body.to_owned())
    }

    /// Counts the recorded events that start with `what`.
    pub(super) fn count_events(&self, what: &str) -> usize {
        let heard = self.heard.lock().expect("not poisoned");
        heard.iter().filter(|heard| heard.starts_with(what)).count()
    }
}

/// The response to a gRPC call. The body includes the frame headers.
#[derive(Debug)]
pub(super) struct CallResponse {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    pub(super) trailers: HeaderMap,
}

impl CallResponse {
    /// The gRPC status code and message, from the trailers or the headers.
    pub(super) fn end(&self) -> (String, String) {
        let get = |name| {
            let value = self.trailers.get(name).or_else(|| self.headers.get(name));
            value.map_or("", |value| value.to_str().expect("ASCII")).to_owned()
        };
        (get("grpc-status"), get("grpc-message"))
    }
}

pub(super) type Client = h2::client::SendRequest<Bytes>;

/// Runs an HTTP/2 client on its own runtime.
pub(super) fn client<T>(server: &TestServer, work: impl AsyncFnOnce(Client) -> T) -> T {
    let address = server.address;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async move {
        let stream = tokio::net::TcpStream::connect(address).await.expect("the server listens");
        // Keep the stream window below the connection window, or an unread stream would block all
        // others.
        let mut settings = h2::client::Builder::new();
        settings.initial_window_size(32 << 10).initial_connection_window_size(4 << 20);
        let (client, connection) = settings.handshake(stream).await.expect("HTTP/2");
        tokio::spawn(async move {
            // Some tests make the connection fail.
            let _ = connection.await;
        });
        work(client).await
    })
}

pub(super) fn request(path: &str) -> http::request::Builder {
    Request::post(format!("http://x{path}")).header("content-type", "application/grpc")
}

/// Makes a call, sending its body in the given chunks.
pub(super) async fn call(
    client: &Client,
    request: http::request::Builder,
    chunks: &[&[u8]],
) -> Result<CallResponse, h2::Error> {
    let mut client = client.clone().ready().await?;
    let request = request.body(()).expect("a request");
    let (response, mut sender) = client.send_request(request, chunks.is_empty())?;
    for (at, chunk) in chunks.iter().enumerate() {
        // Sending fails if the server has already rejected the call.
        let _ = sender.send_data(Bytes::copy_from_slice(chunk), at + 1 == chunks.len());
    }
    respond(response).await
}

pub(super) async fn respond(
    response: h2::client::ResponseFuture,
) -> Result<CallResponse, h2::Error> {
    let (head, mut body) = response.await?.into_parts();
    let mut bytes = BytesMut::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        body.flow_control().release_capacity(chunk.len())?;
        bytes.extend_from_slice(&chunk);
    }
    let trailers = body.trailers().await?.unwrap_or_default();
    let (status, headers) = (head.status.as_u16(), head.headers);
    Ok(CallResponse { status, headers, body: bytes.freeze(), trailers })
}
