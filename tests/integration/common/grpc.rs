//! A low-level gRPC client. Tests control every part of a request, so they can send invalid ones.

use std::net::Ipv4Addr;

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use prost::Message;
use tokio::net::TcpSocket;

use super::TIMEOUT;

#[derive(Debug, Default)]
pub struct Reply {
    pub http_status: u16,
    pub content_type: String,
    /// `grpc-status`; -1 when there was none.
    pub code: i32,
    /// `grpc-message`, percent-decoded.
    pub text: String,
    /// The bodies of the messages.
    pub messages: Vec<Bytes>,
    /// The error if the stream or the connection broke.
    pub broken: Option<String>,
}

pub struct Request<'a> {
    pub path: &'a str,
    pub method: &'a str,
    pub content_type: &'a str,
    pub headers: Vec<(&'a str, &'a str)>,
    pub body: Bytes,
    /// Whether the client half-closes the stream after the body.
    pub ends: bool,
}

impl<'a> Request<'a> {
    /// A valid request with this message.
    pub fn new(path: &'a str, message: &[u8]) -> Request<'a> {
        Request::raw(path, frame(0, message))
    }

    pub fn raw(path: &'a str, body: Bytes) -> Request<'a> {
        let content_type = "application/grpc";
        Request {
            path,
            method: "POST",
            content_type,
            headers: vec![("te", "trailers")],
            body,
            ends: true,
        }
    }
}

/// Adds the five-byte gRPC prefix to a message.
pub fn frame(flag: u8, message: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(message.len() + 5);
    out.put_u8(flag);
    out.put_u32(u32::try_from(message.len()).expect("a test's message"));
    out.put_slice(message);
    out.freeze()
}

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime")
}

/// Makes a valid unary call. Returns the decoded response, or the error code and message.
pub fn unary<A: Message + Default>(
    port: u16,
    path: &str,
    request: &impl Message,
) -> Result<A, (i32, String)> {
    let reply = call(port, &Request::new(path, &request.encode_to_vec()));
    match reply.code {
        0 => Ok(A::decode(reply.messages[0].clone()).expect("a response of this type")),
        code => Err((code, reply.text)),
    }
}

/// Sends a request on a new connection and waits for the complete response.
pub fn call(port: u16, request: &Request<'_>) -> Reply {
    runtime().block_on(async {
        match tokio::time::timeout(TIMEOUT, exchange(port, request)).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(error)) => {
                Reply { code: -1, broken: Some(error.to_string()), ..Reply::default() }
            }
            Err(_) => panic!("{} {:?} got no response in {TIMEOUT:?}", request.path, request.body),
        }
    })
}

pub type Connection = h2::client::SendRequest<Bytes>;

/// A call whose responses are read only on request.
pub struct Stream {
    pub requests: h2::SendStream<Bytes>,
    response: Option<h2::client::ResponseFuture>,
    body: Option<h2::RecvStream>,
    received: BytesMut,
}

impl Stream {
    /// `path` is a method such as `Watch/Watch`.
    pub async fn open(connection: &Connection, path: &str) -> Stream {
        Stream::open_with(connection, path, &[]).await
    }

    pub async fn open_with(
        connection: &Connection,
        path: &str,
        metadata: &[(&str, &str)],
    ) -> Stream {
        let mut head = http::Request::post(format!("http://x/etcdserverpb.{path}"));
        for (name, value) in [("content-type", "application/grpc")].iter().chain(metadata) {
            head = head.header(*name, value.as_bytes());
        }
        let mut connection = connection.clone().ready().await.unwrap();
        let (response, requests) = connection.send_request(head.body(()).unwrap(), false).unwrap();
        Stream { requests, response: Some(response), body: None, received: BytesMut::new() }
    }

    pub fn send(&mut self, request: &impl Message) {
        self.requests.send_data(frame(0, &request.encode_to_vec()), false).unwrap();
    }

    /// Receives until `bytes` are buffered. Fails with the stream's `grpc-message` if it ends first.
    pub async fn receive(&mut self, bytes: usize) -> Result<(), String> {
        let receive = async {
            if let Some(response) = self.response.take() {
                let (head, body) = response.await.unwrap().into_parts();
                assert_eq!(head.headers.get("grpc-message"), None);
                self.body = Some(body);
            }
            let body = self.body.as_mut().unwrap();
            while self.received.len() < bytes {
                let Some(chunk) = body.data().await else {
                    let mut reply = Reply::default();
                    reply.read_headers(&body.trailers().await.unwrap().unwrap());
                    return Err(reply.text);
                };
                self.received.extend_from_slice(chunk.as_ref().unwrap());
                body.flow_control().release_capacity(chunk.unwrap().len()).unwrap();
            }
            Ok(())
        };
        tokio::time::timeout(TIMEOUT, receive).await.expect("more arrives")
    }

    pub async fn try_next<A: Message + Default>(&mut self) -> Result<A, String> {
        self.receive(5).await?;
        let len = u32::from_be_bytes(self.received[1..5].try_into().unwrap()) as usize;
        self.receive(5 + len).await?;
        self.received.advance(5);
        Ok(A::decode(self.received.split_to(len).freeze()).expect("a response of this type"))
    }

    pub async fn next<A: Message + Default>(&mut self) -> A {
        self.try_next().await.expect("the stream stays open")
    }
}

/// Connects and spawns the task that drives the connection.
pub async fn connect(port: u16) -> Result<h2::client::SendRequest<Bytes>, h2::Error> {
    connect_with_window(port, 16 << 20).await
}

/// Like [`connect`], with a stream flow-control window of `bytes`.
pub async fn connect_with_window(
    port: u16,
    bytes: u32,
) -> Result<h2::client::SendRequest<Bytes>, h2::Error> {
    connect_from(Ipv4Addr::LOCALHOST, port, bytes).await
}

/// Like [`connect_with_window`], from a loopback address. Members tell clients apart by those.
pub async fn connect_from(from: Ipv4Addr, port: u16, bytes: u32) -> Result<Connection, h2::Error> {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind((from, 0).into()).expect("a loopback address");
    let socket = socket.connect((Ipv4Addr::LOCALHOST, port).into()).await;
    let socket = socket.expect("the server accepts");
    socket.set_nodelay(true).expect("a socket has options");
    let (send, connection) = h2::client::Builder::new()
        .initial_window_size(bytes)
        .initial_connection_window_size(1 << 30)
        .handshake(socket)
        .await?;
    let mut connection = Box::pin(connection);
    // The task is dropped along with the caller's runtime.
    tokio::spawn(async move {
        let _ = connection.as_mut().await;
    });
    send.ready().await
}

async fn exchange(port: u16, request: &Request<'_>) -> Result<Reply, h2::Error> {
    exchange_on(connect(port).await?, port, request).await
}

/// Sends a request on a connection to `port` and reads the complete response.
pub async fn exchange_on(
    connection: h2::client::SendRequest<Bytes>,
    port: u16,
    request: &Request<'_>,
) -> Result<Reply, h2::Error> {
    let mut send = connection.ready().await?;
    let mut builder = http::Request::builder()
        .method(request.method)
        .uri(format!("http://127.0.0.1:{port}{}", request.path))
        .header("content-type", request.content_type);
    for (name, value) in &request.headers {
        builder = builder.header(*name, value.as_bytes());
    }
    let head = builder.body(()).expect("a request that HTTP allows");
    let (response, mut body) = send.send_request(head, false)?;
    if !request.body.is_empty() || request.ends {
        body.send_data(request.body.clone(), request.ends)?;
    }
    let response = response.await?;
    let mut reply = Reply { http_status: response.status().as_u16(), code: -1, ..Reply::default() };
    reply.read_headers(response.headers());
    let mut body = response.into_body();
    let mut bytes = BytesMut::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        let _ = body.flow_control().release_capacity(chunk.len());
        bytes.extend_from_slice(&chunk);
    }
    if let Some(trailers) = body.trailers().await? {
        reply.read_headers(&trailers);
    }
    let is_grpc = reply.content_type.starts_with("application/grpc");
    while is_grpc && bytes.len() >= 5 {
        let length = u32::from_be_bytes(bytes[1..5].try_into().expect("four bytes")) as usize;
        let _ = bytes.split_to(5);
        reply.messages.push(bytes.split_to(length).freeze());
    }
    Ok(reply)
}

impl Reply {
    fn read_headers(&mut self, headers: &http::HeaderMap) {
        let read = |name| headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()));
        if let Some(kind) = read("content-type") {
            self.content_type = kind.into_owned();
        }
        if let Some(code) = read("grpc-status") {
            self.code = code.parse().expect("grpc-status is a number");
        }
        if let Some(text) = read("grpc-message") {
            self.text = percent_encoding::percent_decode_str(&text).decode_utf8_lossy().into();
        }
    }
}
