//! Calls every method over gRPC and JSON, and every other HTTP route that needs credentials. The
//! requests are generated from the `.proto` files, so a new method is covered without a change here.

use std::net::TcpStream;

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

/// The routes that are not in the table of methods. Those of a standby are 404 elsewhere.
const PAGES: [(&str, &str); 10] = [
    ("GET", "/v3/kv/raw/secret"),
    ("PUT", "/v3/kv/raw/secret"),
    ("DELETE", "/v3/kv/raw/secret"),
    ("GET", "/debug/hot"),
    ("GET", "/debug/slow"),
    ("GET", "/debug/pprof/profile?seconds=1"),
    ("GET", "/debug/follow"),
    ("POST", "/debug/archived"),
    ("POST", "/debug/take-over"),
    ("POST", "/debug/reseed"),
];

/// Any other outcome, even an error such as "member not found", shows that a call was let through.
const REJECTIONS: [&str; 10] = [
    "user name is empty",
    "invalid auth token",
    "permission denied",
    "revision of auth store is old",
    "too many open calls without valid credentials",
    "no leader",
    "leader changed",
    "request timed out",
    "server stopped",
    "404 page not found",
];

#[derive(Clone)]
pub struct Route {
    verb: &'static str,
    pub path: String,
    is_grpc: bool,
    body: Bytes,
    /// The method that serves it, unless it is a `/debug` page.
    pub method: Option<Method>,
}

impl Route {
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
        let route =
            |path, is_grpc, body| Route { verb: "POST", path, is_grpc, body, method: Some(method) };
        routes.push(route(method.path().to_owned(), true, grpc::frame(0, &encoded)));
        for path in properties(method).routes {
            routes.push(route(format!("/v3/{path}"), false, json.to_string().into()));
        }
    }
    for (verb, path) in PAGES {
        let raw = if verb == "GET" { Method::Range } else { Method::Put };
        let method = path.starts_with("/v3/").then_some(raw);
        let path = path.to_owned();
        routes.push(Route { verb, path, is_grpc: false, body: Bytes::new(), method });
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
    socket.set_nonblocking(true).expect("a socket has options");
    let socket = tokio::net::TcpStream::from_std(socket).expect("a runtime");
    // A stopping member closes its connections.
    let Ok((sender, connection)) = h2::client::handshake(socket).await else { return Vec::new() };
    tokio::spawn(connection);
    let mut calls = JoinSet::new();
    for route in routes {
        let (sender, token) = (sender.clone(), token.clone());
        calls.spawn(async move {
            let outcome = tokio::time::timeout(TIMEOUT, call(sender, &token, &route)).await;
            let outcome = outcome.unwrap_or(Ok("no response".to_owned())).ok()?;
            // As in etcd, a denied `Observe` closes its stream without a message or an error.
            let is_empty = outcome.is_empty() && route.method == Some(Method::Observe);
            let is_rejected = is_empty || REJECTIONS.iter().any(|text| outcome.contains(text));
            let start: String = outcome.chars().take(150).collect();
            (!is_rejected).then(|| format!("{} {}: {start:?}", route.verb, route.path))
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
    let content_type = if route.is_grpc { "application/grpc" } else { "application/json" };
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
