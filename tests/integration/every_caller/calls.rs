//! Calls every method over gRPC and JSON, the streaming ones also over WebSocket, and every other HTTP
//! route that needs credentials. The requests are generated from the `.proto` files, so a new method
//! is covered without a change here.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use bytes::Bytes;
use cored_api::methods::{Access, properties};
use cored_proto::Method;
use cored_proto::shape::{self, Field, Kind, Shape};
use prost::encoding::encode_varint;
use serde_json::{Map, Value, json};
use tokio::task::JoinSet;

use crate::common::http::b64;
use crate::common::wait::wait_for;
use crate::common::{TIMEOUT, grpc};

/// Every request names this key, or a user or role with this name. Only root may access it.
pub const KEY: &str = "secret";

/// The routes that are not in the table of methods.
const PAGES: [(&str, &str); 7] = [
    ("GET", "/v3/kv/raw/secret"),
    ("PUT", "/v3/kv/raw/secret"),
    ("DELETE", "/v3/kv/raw/secret"),
    ("GET", "/debug/hot"),
    ("GET", "/debug/slow"),
    ("GET", "/debug/limits"),
    ("GET", "/debug/pprof/profile?seconds=1"),
];

/// Any other outcome, even an error such as "member not found", shows that a call was let through.
const REJECTIONS: [&str; 11] = [
    "user name is empty",
    "invalid auth token",
    "permission denied",
    "revision of auth store is old",
    "too many open calls without valid credentials",
    "no longer trusts its source's users",
    "no leader",
    "leader changed",
    "request timed out",
    "server stopped",
    "404 page not found",
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Protocol {
    Grpc,
    Json,
    WebSocket,
}

#[derive(Clone)]
pub struct Route {
    verb: &'static str,
    pub path: String,
    protocol: Protocol,
    body: Bytes,
    /// The method that serves it, unless it is a `/debug` page.
    pub method: Option<Method>,
}

impl Route {
    pub fn name(&self) -> String {
        format!("{:?} {} {}", self.protocol, self.verb, self.path)
    }

    /// Whether it is enough to be some user.
    pub fn is_for_users(&self) -> bool {
        self.method.is_some_and(|method| properties(method).access == Access::User)
    }
}

/// All routes, except those that are open to anyone.
pub fn routes() -> Vec<Route> {
    let mut routes = Vec::new();
    for &method in Method::ALL.iter().filter(|it| properties(**it).access != Access::Anyone) {
        let (encoded, json) = request(shape::find(method.input()).expect("a message of the API"));
        let route = |path, protocol, body| Route {
            verb: "POST",
            path,
            protocol,
            body,
            method: Some(method),
        };
        routes.push(route(method.path().to_owned(), Protocol::Grpc, grpc::frame(0, &encoded)));
        for path in properties(method).routes {
            let post = route(format!("/v3/{path}"), Protocol::Json, json.to_string().into());
            if method.kind() != cored_proto::Kind::Unary {
                routes.push(Route { protocol: Protocol::WebSocket, ..post.clone() });
            }
            routes.push(post);
        }
    }
    for (verb, path) in PAGES {
        let raw = if verb == "GET" { Method::Range } else { Method::Put };
        let method = path.starts_with("/v3/").then_some(raw);
        let path = path.to_owned();
        routes.push(Route { verb, path, protocol: Protocol::Json, body: Bytes::new(), method });
    }
    routes
}

/// A valid request in both encodings. Reads are serializable, so that they need no leader.
fn request(shape: &Shape) -> (Vec<u8>, Value) {
    let mut encoded = Vec::new();
    let mut object = Map::new();
    let mut has_choice = false;
    for Field { name, number, oneof, kind, repeated, .. } in shape.fields {
        if oneof.is_some() && std::mem::replace(&mut has_choice, true) {
            continue;
        }
        let (content, value) = match kind {
            Kind::Bytes if *name != "range_end" => (Some(KEY.into()), json!(b64(KEY))),
            Kind::String => (Some(KEY.into()), json!(KEY)),
            Kind::Message(inner) => {
                let (content, value) = request(inner);
                (Some(content), value)
            }
            Kind::Bool if *name == "serializable" => (None, json!(true)),
            // This raises an alarm, and enables a downgrade.
            Kind::Enum(_) if ["action", "alarm"].contains(name) => (None, json!(1)),
            _ => continue,
        };
        let wire_type = if content.is_some() { 2 } else { 0 };
        encode_varint(u64::from(*number) << 3 | wire_type, &mut encoded);
        encode_varint(content.as_ref().map_or(1, |it| it.len() as u64), &mut encoded);
        encoded.extend(content.into_iter().flatten());
        object.insert((*name).to_owned(), if *repeated { json!([value]) } else { value });
    }
    (encoded, object.into())
}

/// Connects as soon as the port is open.
pub fn connect(port: u16) -> TcpStream {
    wait_for("the port is open", || TcpStream::connect(("127.0.0.1", port)).ok())
}

/// Sends all calls concurrently, with `token` unless it is empty. Returns those that were not
/// rejected, each with the start of its response.
pub async fn admitted(socket: TcpStream, token: String, routes: Vec<Route>) -> Vec<String> {
    // A stopping member closes its connections.
    let Ok(address) = socket.peer_addr() else { return Vec::new() };
    socket.set_nonblocking(true).expect("a socket has options");
    let socket = tokio::net::TcpStream::from_std(socket).expect("a runtime");
    let Ok((sender, connection)) = h2::client::handshake(socket).await else { return Vec::new() };
    tokio::spawn(connection);
    let mut calls = JoinSet::new();
    for route in routes {
        let (sender, token) = (sender.clone(), token.clone());
        calls.spawn(async move {
            let response = async {
                if route.protocol == Protocol::WebSocket {
                    let route = route.clone();
                    let call = move || call_websocket(address, &token, &route).ok();
                    return tokio::task::spawn_blocking(call).await.expect("it does not panic");
                }
                call(sender, &token, &route).await.ok()
            };
            let outcome = tokio::time::timeout(TIMEOUT, response).await;
            let outcome = outcome.unwrap_or(Some("no response".to_owned()))?;
            // As in etcd, a denied `Observe` closes its stream without a message or an error.
            let is_empty = outcome.is_empty() && route.method == Some(Method::Observe);
            let is_rejected = is_empty || REJECTIONS.iter().any(|text| outcome.contains(text));
            let start: String = outcome.chars().take(150).collect();
            (!is_rejected).then(|| format!("{}: {start:?}", route.name()))
        });
    }
    calls.join_all().await.into_iter().flatten().collect()
}

/// Returns the first chunk of the response, or else its gRPC error message.
async fn call(
    sender: h2::client::SendRequest<Bytes>,
    token: &str,
    route: &Route,
) -> Result<String, h2::Error> {
    let is_grpc = route.protocol == Protocol::Grpc;
    let content_type = if is_grpc { "application/grpc" } else { "application/json" };
    let mut head = http::Request::builder()
        .method(route.verb)
        .uri(format!("http://localhost{}", route.path))
        .header("content-type", content_type);
    if !token.is_empty() {
        head = head.header("authorization", token);
    }
    let head = head.body(()).expect("a request that HTTP allows");
    let (response, mut body) = sender.ready().await?.send_request(head, false)?;
    body.send_data(route.body.clone(), true)?;
    let (head, mut body) = response.await?.into_parts();
    while let Some(chunk) = body.data().await.transpose()? {
        if !chunk.is_empty() {
            let _ = body.flow_control().release_capacity(chunk.len());
            return Ok(String::from_utf8_lossy(&chunk).into_owned());
        }
    }
    let trailers = body.trailers().await?.unwrap_or(head.headers);
    let message = trailers.get("grpc-message").map_or(&[][..], |it| it.as_bytes());
    Ok(String::from_utf8_lossy(message).into_owned())
}

/// Returns the start of the first message, or nothing if the server closes the WebSocket first.
fn call_websocket(address: SocketAddr, token: &str, route: &Route) -> io::Result<String> {
    const FINAL_TEXT: u8 = 0x81;
    const MASKED: u8 = 0x80;
    const CLOSE: u8 = 0x88;
    let mut socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(2 * TIMEOUT))?;
    let mut head = format!(
        "GET {} HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: {}\r\n",
        route.path,
        b64("sixteen bytes ok"),
    );
    if !token.is_empty() {
        head += &format!("sec-websocket-protocol: Bearer, {token}\r\n");
    }
    socket.write_all(format!("{head}\r\n").as_bytes())?;
    let mut reader = BufReader::new(socket.try_clone()?);
    let mut response = String::new();
    while !response.ends_with("\r\n\r\n") {
        if reader.read_line(&mut response)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    assert!(response.starts_with("HTTP/1.1 101"), "{response}");

    let len = u8::try_from(route.body.len()).ok().filter(|len| *len < 126);
    let header = [FINAL_TEXT, MASKED | len.expect("a short request"), 0, 0, 0, 0];
    socket.write_all(&[&header[..], &route.body].concat())?;
    let mut header = [0; 2];
    reader.read_exact(&mut header)?;
    if header[0] == CLOSE {
        return Ok(String::new());
    }
    // 126 announces a length of two bytes. After 127, the start of the frame is enough.
    let mut len_bytes = usize::from(header[1]);
    if len_bytes == 126 {
        reader.read_exact(&mut header)?;
        len_bytes = u16::from_be_bytes(header).into();
    }
    let mut start = vec![0; len_bytes];
    reader.read_exact(&mut start)?;
    Ok(String::from_utf8_lossy(&start).into_owned())
}
