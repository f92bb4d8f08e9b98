//! A blocking gRPC client that knows all members. Like etcd's client, it retries a request on
//! another member if it was definitely not processed: the connection was refused, or a GOAWAY
//! excluded the request.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::net::TcpStream;
use tokio::runtime::Runtime;

use super::grpc::{self, Request, exchange_on};
use super::wait::pace;

/// The backoff after a round in which no member accepted a connection.
const PAUSE: Duration = Duration::from_millis(10);

pub struct Client {
    runtime: Runtime,
    ports: Vec<u16>,
    /// The current member.
    at: usize,
    connection: Option<h2::client::SendRequest<Bytes>>,
    timeout: Duration,
    /// Whether to send `hasleader`, as etcd's client does for `WithRequireLeader`.
    requires_leader: bool,
    /// Sent with every request, unless it is empty.
    token: String,
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The server returned this gRPC code and message.
    Status(i32, String),
    /// The connection broke or the request timed out.
    Broken(String),
}

impl Client {
    /// A client that starts with member `at`.
    pub fn new(ports: Vec<u16>, at: usize, timeout: Duration) -> Client {
        let (runtime, requires_leader) = (grpc::runtime(), false);
        Client {
            runtime,
            ports,
            at,
            connection: None,
            timeout,
            requires_leader,
            token: String::new(),
        }
    }

    /// A client for a single member.
    pub fn of(port: u16, timeout: Duration) -> Client {
        Client::new(vec![port], 0, timeout)
    }

    pub fn requiring_leader(mut self) -> Client {
        self.requires_leader = true;
        self
    }

    pub fn with_token(mut self, token: &str) -> Client {
        token.clone_into(&mut self.token);
        self
    }

    /// Calls a method. After a failure, the next call goes to the next member.
    pub fn call<A: Message + Default>(
        &mut self,
        path: &str,
        message: &impl Message,
    ) -> Result<A, Failure> {
        let mut request = Request::new(path, &message.encode_to_vec());
        if self.requires_leader {
            request.headers.push(("hasleader", "true"));
        }
        let Client { runtime, ports, at, connection, timeout, token, .. } = self;
        if !token.is_empty() {
            request.headers.push(("token", token));
        }
        let result = runtime.block_on(async {
            let work = async {
                loop {
                    match exchange(ports[*at % ports.len()], connection, &request).await {
                        Outcome::Responded(reply) => return Ok(reply),
                        Outcome::Broken(error) => return Err(Failure::Broken(error)),
                        Outcome::NotProcessed => {
                            *connection = None;
                            *at += 1;
                            if at.is_multiple_of(ports.len()) {
                                pace(PAUSE);
                                // Lets the timeout expire.
                                tokio::task::yield_now().await;
                            }
                        }
                    }
                }
            };
            let late = || Failure::Broken(format!("no response in {timeout:?}"));
            tokio::time::timeout(*timeout, work).await.unwrap_or_else(|_| Err(late()))
        });
        let response = result.and_then(|reply| match reply.code {
            0 => Ok(A::decode(reply.messages[0].clone()).expect("a response of this type")),
            code => Err(Failure::Status(code, reply.text)),
        });
        if response.is_err() {
            self.connection = None;
            self.at += 1;
        }
        response
    }
}

enum Outcome {
    Responded(grpc::Reply),
    Broken(String),
    NotProcessed,
}

async fn exchange(
    port: u16,
    connection: &mut Option<h2::client::SendRequest<Bytes>>,
    request: &Request<'_>,
) -> Outcome {
    if connection.is_none() {
        *connection = connect(port).await;
    }
    let Some(open) = connection else { return Outcome::NotProcessed };
    let Ok(ready) = open.clone().ready().await else { return Outcome::NotProcessed };
    match exchange_on(ready, port, request).await {
        Ok(reply) => Outcome::Responded(reply),
        // The GOAWAY's last stream ID was below this request's.
        Err(error) if error.is_remote() && error.is_go_away() => Outcome::NotProcessed,
        Err(error) if error.reason() == Some(h2::Reason::REFUSED_STREAM) => Outcome::NotProcessed,
        Err(error) => Outcome::Broken(error.to_string()),
    }
}

/// Connects and spawns the task that drives the connection. Returns `None` if the connection fails.
async fn connect(port: u16) -> Option<h2::client::SendRequest<Bytes>> {
    let socket = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
    socket.set_nodelay(true).expect("a socket has options");
    let (send, connection) = h2::client::handshake(socket).await.ok()?;
    tokio::spawn(async move {
        // Connection errors surface through its requests.
        let _ = connection.await;
    });
    Some(send)
}
