//! A client for one server that makes calls and opens watch streams over gRPC or the JSON gateway.
//! All responses are returned as JSON.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cored_proto::{Method, shape};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::json;
use super::spelling::respelled;
use crate::common::grpc::{self, frame};
use crate::common::{Http, http};

/// Connections per server. cored assigns them to its cores round-robin.
const CONNECTIONS: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    Grpc,
    /// HTTP/1.1 with JSON.
    Gateway,
}

/// The compared methods and their paths in the gateway.
const ROUTES: &[(&str, &str)] = &[
    ("KV/Range", "kv/range"),
    ("KV/RangeStream", ""),
    ("KV/Put", "kv/put"),
    ("KV/DeleteRange", "kv/deleterange"),
    ("KV/Txn", "kv/txn"),
    ("KV/Compact", "kv/compaction"),
    ("Watch/Watch", "watch"),
    ("Lease/LeaseGrant", "lease/grant"),
    ("Lease/LeaseRevoke", "lease/revoke"),
    ("Lease/LeaseKeepAlive", "lease/keepalive"),
    ("Lease/LeaseTimeToLive", "lease/timetolive"),
    ("Lease/LeaseLeases", "lease/leases"),
    ("Maintenance/HashKV", "maintenance/hashkv"),
    ("Maintenance/Alarm", "maintenance/alarm"),
];

/// The path of a method such as `KV/Put` in the gateway, below `/v3/`. Empty if it has none.
pub fn route(name: &str) -> &'static str {
    ROUTES.iter().find(|route| route.0 == name).expect("a method that is compared").1
}

/// The method with a name such as `KV/Put`.
pub fn method(name: &str) -> Method {
    Method::at(&format!("/etcdserverpb.{name}")).expect("a method of the API")
}

/// A request as JSON.
pub fn request_json(name: &str, message: &[u8]) -> Value {
    json::of(message, shape::find(method(name).input()).expect("a message of the API"))
}

/// The JSON of a message as it is sent. For the gateway, this is one of several equivalent
/// spellings.
pub fn sent_json(protocol: Protocol, name: &str, message: &[u8]) -> Value {
    let request = request_json(name, message);
    if protocol == Protocol::Gateway { respelled(name, message, request) } else { request }
}

fn response_json(name: &str, message: &[u8]) -> Value {
    json::of(message, shape::find(method(name).output()).expect("a message of the API"))
}

/// Connections to one server.
pub struct Client {
    port: u16,
    timeout: Duration,
    protocol: Protocol,
    connections: Vec<SendRequest<Bytes>>,
    http: Vec<Http>,
}

impl Client {
    pub async fn connect(port: u16, protocol: Protocol, timeout: Duration) -> Client {
        let (mut connections, mut http) = (Vec::new(), Vec::new());
        for _ in 0..CONNECTIONS {
            match protocol {
                Protocol::Grpc => connections.push(grpc::connect(port).await.expect("HTTP/2")),
                Protocol::Gateway => http.push(Http::connect(port)),
            }
        }
        Client { port, timeout, protocol, connections, http }
    }

    /// Makes a call and returns the complete response: `{"messages": [..]}`, plus the error if
    /// there was one.
    pub async fn call(&mut self, connection: usize, name: &str, message: &[u8]) -> Value {
        if self.protocol == Protocol::Gateway {
            return self.call_gateway(connection, name, message);
        }
        let method = method(name);
        let path = format!("/{}/{}", method.service(), method.name());
        let send = self.connections[connection % CONNECTIONS].clone();
        let request = grpc::Request::new(&path, message);
        let reply = timeout(self.timeout, grpc::exchange_on(send, self.port, &request)).await;
        let reply = match reply {
            Ok(Ok(reply)) => reply,
            Ok(Err(error)) => return json!({"broken": error.to_string()}),
            Err(_) => return json!({"broken": "no response"}),
        };
        let messages = reply.messages.iter().map(|message| response_json(name, message));
        let messages: Vec<Value> = messages.collect();
        match reply.code {
            0 => json!({"messages": messages}),
            code => json!({"messages": messages, "code": code, "message": reply.text}),
        }
    }

    fn call_gateway(&mut self, connection: usize, name: &str, message: &[u8]) -> Value {
        let http = &mut self.http[connection % CONNECTIONS];
        let path = format!("/v3/{}", route(name));
        let body = sent_json(self.protocol, name, message).to_string();
        match http.request("POST", &path, body.as_bytes()) {
            Ok(response) => {
                let text = response.text();
                let parse = |line| serde_json::from_str(line).unwrap_or_else(|_| json!(line));
                let lines: Vec<Value> = text.lines().map(parse).map(mask_parse_error).collect();
                json!({"status": response.status, "messages": lines})
            }
            Err(error) => json!({"broken": error.to_string()}),
        }
    }

    /// Opens a watch stream with its first message.
    pub async fn watch(&mut self, connection: usize, message: &[u8]) -> Stream {
        if self.protocol == Protocol::Gateway {
            let http = Http::connect(self.port);
            let lines = http.stream("/v3/watch", &sent_json(self.protocol, "Watch/Watch", message));
            return Stream::Lines(lines.expect("a stream"));
        }
        let send = self.connections[connection % CONNECTIONS].clone();
        let mut send = send.ready().await.expect("a connection");
        let request = http_request(self.port, "/etcdserverpb.Watch/Watch");
        let (response, requests) = send.send_request(request, false).expect("a stream");
        let mut stream = Stream::Grpc {
            timeout: self.timeout,
            requests,
            response: Some(response),
            body: None,
            rest: BytesMut::new(),
        };
        stream.send(message);
        stream
    }
}

/// Replaces the message of a JSON parse error, whose wording differs. Its code is still compared.
fn mask_parse_error(mut response: Value) -> Value {
    let message = response["message"].as_str().unwrap_or_default();
    if message.starts_with("proto:") || message.starts_with("invalid JSON request:") {
        response["message"] = json!("(JSON parse error)");
    }
    response
}

fn http_request(port: u16, path: &str) -> ::http::Request<()> {
    ::http::Request::builder()
        .method("POST")
        .uri(format!("http://127.0.0.1:{port}{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .expect("a request")
}

pub enum Stream {
    Grpc {
        timeout: Duration,
        requests: SendStream<Bytes>,
        response: Option<ResponseFuture>,
        body: Option<RecvStream>,
        rest: BytesMut,
    },
    Lines(http::Lines),
}

impl Stream {
    /// Sends another message. Not possible through the gateway, where a stream has only one
    /// request.
    pub fn send(&mut self, message: &[u8]) {
        let Stream::Grpc { requests, .. } = self else { panic!("the gateway takes one message") };
        requests.send_data(frame(0, message), false).expect("an open stream");
    }

    /// The next response. Fails if the stream closes or on timeout.
    pub async fn next(&mut self) -> Result<Value, String> {
        match self {
            Stream::Lines(lines) => {
                let line = lines.next().map_err(|error| error.to_string())?;
                Ok(line.ok_or("the stream closed")?["result"].take())
            }
            Stream::Grpc { timeout: time_limit, response, body, rest, .. } => {
                match timeout(*time_limit, next_message(response, body, rest)).await {
                    Ok(message) => Ok(response_json("Watch/Watch", &message?)),
                    Err(_) => Err("timed out".to_owned()),
                }
            }
        }
    }
}

async fn next_message(
    response: &mut Option<ResponseFuture>,
    body: &mut Option<RecvStream>,
    rest: &mut BytesMut,
) -> Result<Bytes, String> {
    if let Some(response) = response.take() {
        *body = Some(response.await.map_err(|error| error.to_string())?.into_body());
    }
    let body = body.as_mut().expect("just set");
    loop {
        if rest.len() >= 5 {
            let len = u32::from_be_bytes(rest[1..5].try_into().expect("four bytes")) as usize;
            if rest.len() >= 5 + len {
                let _ = rest.split_to(5);
                return Ok(rest.split_to(len).freeze());
            }
        }
        let chunk = body.data().await.ok_or("the stream closed")?;
        let chunk = chunk.map_err(|error| error.to_string())?;
        let _ = body.flow_control().release_capacity(chunk.len());
        rest.extend_from_slice(&chunk);
    }
}
