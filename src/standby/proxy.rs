//! Proxies client calls from this standby cluster to its source. Messages are forwarded in both
//! directions without being decoded, along with the token and other metadata.
//!
//! A proxied call must have only the permissions of its client's token. Without a token, the source
//! would run it as the user named in this member's `--follow-cert`. Such a call therefore gets
//! extra metadata that keeps it anonymous; see `Anonymization`.

use std::cell::Cell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use cored_api::Caller;
use cored_api::status::{Code, Status};
use cored_api::upstream::{STREAM_MESSAGE_BYTES, StreamEvent, with_header};
use cored_client::{Call as _, Client, Error, Stream};
use cored_proto::sizes::MESSAGE_BYTES_MAX;
use cored_proto::{Method, etcdserverpb as pb};
use futures_lite::future::or;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};

use super::connections::{Connections, ResponseBudget, Session};
use super::writes::RecentWrites;

/// Write responses up to this size are accepted without a memory reservation. Unlike a read, a
/// write cannot be cancelled and retried once memory is available.
const WRITE_RESPONSE_BYTES: usize = 16 << 20;

/// Responses up to this size are covered by the caller's own memory reservation.
const SMALL_RESPONSE_BYTES: usize = 1 << 20;

/// After an election at the source, a call that was waiting for its leader gets this much more time.
/// etcd's followers would wait 7 s for the old leader.
const ELECTION_GRACE: Duration = Duration::from_millis(300);

/// A token that no server accepts.
const INVALID_TOKEN: &str = "anonymous";

/// Longer tokens are invalid. The source accepts 64 KiB for all headers of a call.
const TOKEN_BYTES_MAX: usize = 32 << 10;

const CERTIFICATE_USER: Status = Status::fixed(
    Code::PermissionDenied,
    "this cluster follows another one, and cannot forward the user of a client certificate: until \
     it takes over, use a password or the endpoints of the other cluster",
);

const UNCONFIRMED: &str = "this cluster follows another one, and forwards no calls until that one \
     has shown that it trusts all CAs of --trusted-ca-file";

/// Metadata that stops the source from identifying a call by the connection's certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Anonymization {
    /// This member presents no certificate.
    NotNeeded,
    /// [`INVALID_TOKEN`]. A token has precedence over the certificate, and is ignored while
    /// authentication is disabled.
    InvalidToken,
    /// The header of etcd's JSON gateway, which makes etcd ignore the certificate (CVE-2018-16886).
    /// Used only for those 3.4 and 3.5 releases that reject an invalid token even while
    /// authentication is disabled, because etcd logs a warning per call.
    GatewayHeader,
}

#[derive(Debug)]
pub(super) struct ProxiedCall {
    method: Method,
    client: Option<SocketAddr>,
    metadata: Vec<(&'static str, String)>,
    has_token: bool,
    /// The error for a client without a token, if the source requires a user.
    no_user: Status,
    body: Body,
}

#[derive(Debug)]
pub(super) enum Body {
    /// A unary call. It may be retried if `is_read`.
    Unary {
        request: Bytes,
        is_read: bool,
        header: Option<pb::ResponseHeader>,
        response: oneshot::Sender<Result<Bytes, Status>>,
    },
    Stream {
        requests: mpsc::Receiver<Bytes>,
        responses: mpsc::Sender<StreamEvent>,
    },
}

impl ProxiedCall {
    pub(super) fn new(method: Method, caller: &Caller, body: Body) -> ProxiedCall {
        // A malformed header would make the source reset the stream, which looks like an outage.
        let is_malformed = |value: &str| {
            !(1..=TOKEN_BYTES_MAX).contains(&value.len())
                || !value.bytes().all(|byte| byte.is_ascii_graphic())
        };
        let token = caller.token.as_deref();
        let token = token.map(|token| if is_malformed(token) { INVALID_TOKEN } else { token });
        let version = caller.client_api_version.as_deref();
        let metadata = [
            ("token", token),
            ("client-api-version", version.filter(|it| it.len() < 64 && !is_malformed(it))),
            ("hasleader", caller.requires_leader.then_some("true")),
        ];
        let metadata = metadata.into_iter().filter_map(|(name, value)| Some((name, value?.into())));
        let is_named = caller.common_name.is_some() && !caller.json;
        let no_user = if is_named { CERTIFICATE_USER } else { Status::USER_EMPTY };
        ProxiedCall {
            method,
            client: caller.client,
            metadata: metadata.collect(),
            has_token: token.is_some(),
            no_user,
            body,
        }
    }

    async fn run(self, proxy: &Proxy) {
        let ProxiedCall { method, client, metadata, has_token, no_user, body } = self;
        let path = method.path();
        let session = proxy.connections.session(client);
        let metadata = async {
            if super::handshake::is_proxy_blocked() {
                return Err(Error::Status {
                    code: Code::Unavailable as u32,
                    message: UNCONFIRMED.into(),
                });
            }
            let mut metadata: Vec<_> =
                metadata.iter().map(|(name, value)| (*name, value.as_str())).collect();
            if !has_token {
                metadata.extend(proxy.anonymous(&session).await?.metadata());
            }
            Ok::<_, Error>(metadata)
        };
        let status = |error| match status(error) {
            Status { message, .. } if !has_token && requires_user(&message) => no_user,
            status => status,
        };
        match body {
            Body::Unary { request, is_read, header, mut response } => {
                let work = async {
                    let metadata = metadata.await?;
                    let write = if is_read { None } else { proxy.writes.begin(method, &request) };
                    let call =
                        call_unary(&session, path, &metadata, &request, is_read, &proxy.large);
                    let mut reserved = or(call, abandoned(&proxy.term, method, || true)).await?;
                    if let Some(write) = write {
                        write.finish(&reserved.message);
                    }
                    if let Some(header) = header {
                        reserved.message = with_header(method, reserved.message, header);
                    }
                    Ok(Bytes::from_owner(reserved))
                };
                let gone = async {
                    response.closed().await;
                    session.note_canceled();
                    None
                };
                if let Some(responded) = or(gone, async { Some(work.await) }).await {
                    // The client may have disconnected.
                    let _ = response.send(responded.map_err(status));
                }
            }
            Body::Stream { mut requests, responses } => {
                let gone = async {
                    responses.closed().await;
                    session.note_canceled();
                    Ok(())
                };
                let source = session.streams();
                let work = async {
                    let mut stream = source.open_with(path, &metadata.await?).await?;
                    let pending = Cell::new(0);
                    let exchange =
                        exchange(source, &mut stream, &mut requests, &responses, &pending);
                    or(exchange, abandoned(&proxy.term, method, || pending.get() > 0)).await
                };
                if let Err(error) = or(gone, work).await {
                    let _ = responses.send(StreamEvent::Failed(status(error))).await;
                }
            }
        }
    }
}

impl Anonymization {
    fn metadata(self) -> Option<(&'static str, &'static str)> {
        match self {
            Anonymization::NotNeeded => None,
            Anonymization::InvalidToken => Some(("token", INVALID_TOKEN)),
            Anonymization::GatewayHeader => Some(("grpcgateway-accept", "*/*")),
        }
    }
}

/// Whether this is the source's error for an anonymous call that needs a user.
fn requires_user(message: &str) -> bool {
    message == Status::INVALID_AUTH_TOKEN.message || message == Status::USER_EMPTY.message
}

struct Proxy {
    connections: Rc<Connections>,
    large: ResponseBudget,
    /// The source's Raft term.
    term: watch::Receiver<u64>,
    writes: RecentWrites,
    /// `None` until the source has been probed.
    anonymous: Cell<Option<Anonymization>>,
}

impl Proxy {
    /// Returns how to tag an anonymous call. The first use probes the source with an invalid token.
    async fn anonymous(&self, session: &Session) -> Result<Anonymization, Error> {
        if let Some(known) = self.anonymous.get() {
            return Ok(known);
        }
        let probe = async |path, request: Vec<u8>| {
            let token = [("token", INVALID_TOKEN)];
            match call_unary(session, path, &token, &request.into(), false, &self.large).await {
                Err(Error::Status { message, .. }) if requires_user(&message) => Ok(None),
                response => response.map(|it| Some(it.message)),
            }
        };
        let status = probe(pb::StatusRequest::PATH, Vec::new()).await?;
        let status = status.and_then(|status| pb::StatusResponse::decode(status).ok());
        let version = status.map(|status| status.version).unwrap_or_default();
        let is_old_etcd = version.starts_with("3.4.") || version.starts_with("3.5.");
        let key = Bytes::from_static(b"\0");
        let range = pb::RangeRequest { key, serializable: true, ..Default::default() };
        let needs_header =
            is_old_etcd && probe(pb::RangeRequest::PATH, range.encode_to_vec()).await?.is_none();
        let found =
            if needs_header { Anonymization::GatewayHeader } else { Anonymization::InvalidToken };
        self.anonymous.set(Some(found));
        Ok(found)
    }
}

/// Fails if the source's leader executes `method`, and the call still `is_pending` shortly after
/// an election. Its outcome is then unknown.
async fn abandoned<T>(
    term: &watch::Receiver<u64>,
    method: Method,
    is_pending: impl Fn() -> bool,
) -> Result<T, Error> {
    use Method::{DeleteRange, LeaseGrant, LeaseKeepAlive, LeaseRevoke, Put, Txn};
    let mut term = term.clone();
    let mut known = *term.borrow_and_update();
    while matches!(method, Put | DeleteRange | Txn | LeaseGrant | LeaseRevoke | LeaseKeepAlive)
        && term.changed().await.is_ok()
    {
        if std::mem::replace(&mut known, *term.borrow()) != 0 && is_pending() {
            tokio::time::sleep(ELECTION_GRACE).await;
            if is_pending() {
                let Status { code, message } = Status::TIMEOUT;
                return Err(Error::Status { code: code as u32, message: message.into() });
            }
        }
    }
    std::future::pending().await
}

/// Makes a unary call. The response size is known from its first bytes. A read with a large
/// response is cancelled and retried once memory has been reserved for it.
async fn call_unary(
    session: &Session,
    path: &str,
    metadata: &[(&str, &str)],
    request: &Bytes,
    is_read: bool,
    large: &ResponseBudget,
) -> Result<ReservedResponse, Error> {
    let source = session.unary();
    let mut bytes_max = if is_read { SMALL_RESPONSE_BYTES } else { WRITE_RESPONSE_BYTES };
    let mut memory = Vec::new();
    let mut may_retry = is_read;
    loop {
        let mut stream = source.open_with(path, metadata).await?;
        let mut response = stream.only_encoded(request, bytes_max).await;
        if let Err(Error::TooLarge { len, .. }) = response
            && !is_read
            && let Some(reserved) = large.try_reserve(len)
        {
            memory.push(reserved);
            response = stream.resume_only(len).await;
        }
        match response {
            Err(Error::TooLarge { len, .. }) if is_read && len <= MESSAGE_BYTES_MAX => {
                memory.clear();
                // The response may grow before the retry.
                bytes_max = len + len / 8;
                for budget in [&session.share, large] {
                    memory.push(budget.reserve(bytes_max).await);
                }
            }
            Err(error) => {
                source.note_failure(&stream, &error);
                if !matches!(error, Error::Silent) || !std::mem::take(&mut may_retry) {
                    return Err(error);
                }
            }
            Ok(message) => return Ok(ReservedResponse { message, _memory: memory }),
        }
    }
}

/// A response that holds its memory reservation until the client has received it.
struct ReservedResponse {
    message: Bytes,
    _memory: Vec<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for ReservedResponse {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}

/// Forwards messages in both directions until the source finishes the call. Each side waits for the
/// other, and a large response is read only once its client has the memory for it. `pending`
/// counts the requests minus the responses.
async fn exchange(
    source: &Client,
    stream: &mut Stream,
    requests: &mut mpsc::Receiver<Bytes>,
    responses: &mpsc::Sender<StreamEvent>,
    pending: &Cell<i64>,
) -> Result<(), Error> {
    enum RelayEvent {
        Request(Option<Bytes>),
        Response(Option<Bytes>),
    }
    let mut is_sending = true;
    stream.accept(STREAM_MESSAGE_BYTES);
    loop {
        let next = poll_fn(|cx| {
            if let Poll::Ready(response) = pin!(stream.next_encoded()).poll(cx) {
                return Poll::Ready(response.map(RelayEvent::Response));
            }
            if !is_sending {
                return Poll::Pending;
            }
            // Take a request only once the last has been sent, so that a client that is faster than
            // the source waits for it.
            ready!(stream.poll_flushed(cx));
            requests.poll_recv(cx).map(|request| Ok(RelayEvent::Request(request)))
        });
        // If sending a response fails, the client has disconnected, and this future is dropped.
        match next.await.inspect_err(|error| _ = source.note_failure(stream, error)) {
            Ok(RelayEvent::Request(Some(message))) => {
                pending.update(|count| count + 1);
                stream.send_encoded(&message, false);
            }
            Ok(RelayEvent::Request(None)) => {
                stream.end();
                is_sending = false;
            }
            Ok(RelayEvent::Response(None)) => return Ok(()),
            Ok(RelayEvent::Response(Some(message))) => {
                pending.update(|count| count - 1);
                let _ = responses.send(StreamEvent::Message(message)).await;
                stream.accept(STREAM_MESSAGE_BYTES);
            }
            Err(Error::TooLarge { len, .. }) if len <= MESSAGE_BYTES_MAX => {
                let (reserved, granted) = oneshot::channel();
                let _ = responses.send(StreamEvent::Large { len_bytes: len, reserved }).await;
                if granted.await.is_err() {
                    return Ok(());
                }
                stream.accept(len);
            }
            Err(error) => return Err(error),
        }
    }
}

/// Passes the source's status through, and maps other errors to the retryable `UNAVAILABLE`.
fn status(error: Error) -> Status {
    match error {
        Error::Status { code, message } => {
            Status { code: Code::from_number(code), message: message.into() }
        }
        error => Status { code: Code::Unavailable, message: format!("the source: {error}").into() },
    }
}

/// Proxies calls until the member exits. `responses_bytes` is the member's budget for responses.
pub(super) async fn run(
    connections: Rc<Connections>,
    term: watch::Receiver<u64>,
    writes: RecentWrites,
    mut calls: mpsc::UnboundedReceiver<ProxiedCall>,
    responses_bytes: usize,
) {
    let has_certificate = connections.has_certificate();
    let proxy = Rc::new(Proxy {
        connections,
        large: ResponseBudget::new(responses_bytes),
        term,
        writes,
        anonymous: Cell::new((!has_certificate).then_some(Anonymization::NotNeeded)),
    });
    while let Some(call) = calls.recv().await {
        let proxy = Rc::clone(&proxy);
        tokio::task::spawn_local(async move { call.run(&proxy).await });
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::poll_once;

    use super::*;

    #[test]
    fn only_calls_that_wait_for_the_old_leader_fail_after_an_election() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        runtime.expect("a runtime").block_on(async {
            let (elect, term) = watch::channel(1);
            let mut range = pin!(abandoned::<()>(&term, Method::Range, || true));
            let mut idle = pin!(abandoned::<()>(&term, Method::LeaseKeepAlive, || false));
            let mut put = pin!(abandoned::<()>(&term, Method::Put, || true));
            assert!(poll_once(or(&mut range, or(&mut idle, &mut put))).await.is_none());
            elect.send(2).expect("a receiver");
            let first = or(&mut range, or(&mut idle, put)).await;
            assert_eq!(first.map_err(status), Err(Status::TIMEOUT));
            assert!(poll_once(or(range, idle)).await.is_none());
        });
    }
}
