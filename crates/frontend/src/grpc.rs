//! gRPC over HTTP/2: resolves the method, reads metadata and frames, and writes the status. Error
//! messages and codes match grpc-go, which etcd uses.

use std::borrow::Cow;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use bytes::{Buf, Bytes};
use cored_api::Caller;
use cored_api::handover::Handover;
use cored_api::shares::memory::{HeldInput, PartialRequest, UNCHARGED_BYTES};
use cored_api::status::{Code, Status};
use cored_http2::Head;
use cored_proto::Method;
use cored_proto::call::{CLUSTER_METADATA, ClusterIdentity};
use futures_lite::future::or;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http_body::Body as HttpBody;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

pub use super::chunk::Chunk;
use super::frames::FRAME_HEAD_BYTES;
use super::receiving::RequestBuffer;
use super::{ConnectionInfo, Front, gzip, receiving};

const GRPC: &str = "application/grpc";

/// Maximum length of a path or other client value echoed in an error.
const TEXT_BYTES_MAX: usize = 256;

/// The header prefix for metadata in the JSON gateway.
const GATEWAY_PREFIX: &[u8] = b"grpc-metadata-";

/// gRPC requires escaping `%` and all bytes that are not printable ASCII.
const ESCAPED_IN_MESSAGE: &AsciiSet = &CONTROLS.add(b'%');

const OTHER_CLUSTER: Status =
    Status::fixed(Code::Unavailable, "this member is not known to belong to the expected cluster");

/// Static, because cloning a header name is free, whereas building one would allocate.
static STATUS: HeaderName = HeaderName::from_static("grpc-status");
static MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// Whether a content type is gRPC's, with or without a subtype (`+proto`) or parameters (`;…`).
pub(super) fn is_grpc(content_type: &[u8]) -> bool {
    let rest = content_type.strip_prefix(GRPC.as_bytes());
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

/// Shared headers and trailers, used by nearly all responses.
pub(super) struct Heads {
    opening: Rc<Head>,
    success: Rc<Head>,
}

impl Default for Heads {
    fn default() -> Self {
        let opening = Head::repeated().with(":status", "200").with("content-type", GRPC);
        let success = Head::repeated().with("grpc-status", "0");
        Heads { opening: opening.into(), success: success.into() }
    }
}

/// What a call's request headers mean, apart from its deadline.
pub(super) struct CallHeaders {
    pub(super) method: Method,
    pub(super) caller: Rc<Caller>,
    pub(super) is_gzip: bool,
    /// Whether later calls with the same headers get the same response headers. They do not while
    /// these state an identity that is incomplete.
    pub(super) may_be_reused: bool,
    /// The response headers, and the trailers of a successful call.
    pub(super) opening: Rc<Head>,
    pub(super) success: Rc<Head>,
}

/// Parses a call's request headers. On failure, returns the complete error response.
pub(super) fn parse_headers(
    front: &Front,
    origin: &ConnectionInfo,
    head: &Head,
) -> Result<CallHeaders, Head> {
    let verb = text(head, ":method");
    let path = text(head, ":path");
    if verb != "POST" {
        let text = format!("Received a HEADERS frame with :method {verb:?} which should be POST");
        return Err(rejected("405", &Status { code: Code::Internal, message: text.into() }));
    }
    let content_type = head.get("content-type").unwrap_or_default();
    // The response must echo the request's subtype, such as `application/grpc+proto`.
    let has_subtype = content_type.get(GRPC.len()) == Some(&b'+');
    let mut opening: Rc<Head> = if has_subtype && content_type.len() <= TEXT_BYTES_MAX {
        Head::default().with(":status", "200").with("content-type", content_type).into()
    } else {
        Rc::clone(&front.heads.opening)
    };
    let mut may_be_reused = true;
    if let Some((expected, own)) = identities(front, head) {
        opening = opening.extended().with(CLUSTER_METADATA, own.to_metadata()).into();
        if !expected.admits(own) {
            return Err(failed(&opening, &OTHER_CLUSTER));
        }
        may_be_reused = own.incarnation != 0;
    }
    let Some(&method) = front.methods.get(&*path) else {
        return Err(failed(&opening, &unknown(&path)));
    };
    let (caller, encoding) = metadata(head.iter(), origin, false);
    let is_gzip = encoding.as_deref() == Some(gzip::NAME);
    if let Some(encoding) = encoding
        && !is_gzip
    {
        let encoding = &encoding[..encoding.floor_char_boundary(TEXT_BYTES_MAX)];
        let text = format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}");
        let status = Status { code: Code::Unimplemented, message: text.into() };
        return Err(failed(&opening, &status));
    }
    let success = Rc::clone(&front.heads.success);
    Ok(CallHeaders { method, caller: caller.into(), is_gzip, may_be_reused, opening, success })
}

/// The cluster that a request expects and the one that this member states, if the request asks.
pub(super) fn identities(
    front: &Front,
    request: &Head,
) -> Option<(ClusterIdentity, ClusterIdentity)> {
    /// A malformed value names no cluster.
    const NO_CLUSTER: ClusterIdentity =
        ClusterIdentity { cluster_id: u64::MAX, incarnation: u64::MAX };
    let expected = ClusterIdentity::from_metadata(request.get(CLUSTER_METADATA)?);
    let expected = expected.unwrap_or(NO_CLUSTER);
    Some((expected, front.api.stated_identity()))
}

/// Returns a header's value, truncated to `TEXT_BYTES_MAX`. Error responses echo the value, so with
/// HPACK a tiny request could otherwise cause a large response.
fn text<'a>(head: &'a Head, name: &str) -> Cow<'a, str> {
    let value = head.get(name).unwrap_or_default();
    String::from_utf8_lossy(&value[..value.len().min(TEXT_BYTES_MAX)])
}

pub(super) fn caller(headers: &HeaderMap, origin: &ConnectionInfo) -> Caller {
    let headers = headers.iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()));
    metadata(headers, origin, true).0
}

/// Extracts the caller and the compression name, if any. A single pass over the few headers is
/// cheaper than looking up each name.
///
/// With `json`, only `Authorization` and headers prefixed with [`GATEWAY_PREFIX`] are metadata, as
/// in grpc-gateway. A proxy's `Grpcgateway-Accept` counts too, because the `/debug` pages accept
/// certificates.
fn metadata<'a>(
    headers: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    origin: &ConnectionInfo,
    json: bool,
) -> (Caller, Option<String>) {
    let mut caller = Caller {
        json,
        common_name: origin.common_name.clone(),
        memory: origin.memory.clone(),
        client: origin.client,
        ..Caller::default()
    };
    let mut authorization = None;
    let mut encoding = None;
    for (name, value) in headers {
        let Some(text) = std::str::from_utf8(value).ok().filter(|text| text.is_ascii()) else {
            continue;
        };
        let name = match name.strip_prefix(GATEWAY_PREFIX) {
            Some(name) if json => name,
            _ if json && !matches!(name, b"authorization" | b"grpcgateway-accept") => continue,
            _ => name,
        };
        let place = match name {
            b"token" => &mut caller.token,
            b"authorization" => &mut authorization,
            b"client-api-version" => &mut caller.client_api_version,
            b"grpc-encoding" if text != "identity" => &mut encoding,
            // A proxy sends this header so that the proxy's own certificate is not taken as the
            // identity of its clients. etcd does the same.
            b"grpcgateway-accept" => {
                caller.common_name = None;
                continue;
            }
            b"cored-local" => {
                caller.asks_standby = text == "true";
                continue;
            }
            b"hasleader" => {
                caller.requires_leader = text == "true";
                continue;
            }
            _ => continue,
        };
        // For a repeated header, the first value wins.
        place.get_or_insert_with(|| text.to_owned());
    }
    if let Some(token) = caller.token.take().or(authorization) {
        let bare = token.strip_prefix("Bearer ").map(str::to_owned);
        caller.token = Some(bare.unwrap_or(token));
    }
    (caller, encoding)
}

/// Fails with grpc-go's status if a message is too large.
pub(super) fn check_size(len: usize, len_max: usize) -> Result<(), Status> {
    if len <= len_max {
        return Ok(());
    }
    let text = format!("grpc: received message larger than max ({len} vs. {len_max})");
    Err(Status { code: Code::ResourceExhausted, message: text.into() })
}

/// grpc-go's status for an unknown method path.
fn unknown(path: &str) -> Status {
    let name = path.strip_prefix('/').unwrap_or(path);
    let text = match name.rsplit_once('/') {
        None => format!("malformed method name: {path:?}"),
        Some((service, method)) if Method::ALL.iter().any(|it| it.service() == service) => {
            format!("unknown method {method} for service {service}")
        }
        Some((service, _)) => format!("unknown service {service}"),
    };
    Status { code: Code::Unimplemented, message: text.into() }
}

/// A trailers-only response, for a call that failed before its first message.
pub(super) fn failed(opening: &Head, status: &Status) -> Head {
    let mut headers = HeaderMap::with_capacity(2);
    status_headers(Some(status), &mut headers);
    with_headers(opening.extended(), &headers)
}

/// The response to a call that is rejected before it starts, with HTTP status `http`.
pub(super) fn rejected(http: &str, status: &Status) -> Head {
    let opening = Head::default().with(":status", http).with("content-type", GRPC);
    failed(&opening, status)
}

/// grpc-go's response to an HTTP/2 request for a gRPC method with a non-gRPC content type.
pub(super) fn wrong_content_type(head: &Head) -> Head {
    let text = format!("invalid gRPC request content-type {:?}", text(head, "content-type"));
    let status = Status { code: Code::InvalidArgument, message: text.into() };
    rejected("415", &status)
}

pub(super) fn with_headers(mut head: Head, headers: &HeaderMap) -> Head {
    for (name, value) in headers {
        head.add(name.as_str().as_bytes(), value.as_bytes());
    }
    head
}

/// Adds a status to headers or trailers. `None` means success.
pub(super) fn status_headers(status: Option<&Status>, headers: &mut HeaderMap) {
    const CODES: [&str; 17] = [
        "0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15", "16",
    ];
    let code = status.map_or(Code::Ok, |status| status.code) as usize;
    headers.insert(STATUS.clone(), HeaderValue::from_static(CODES[code]));
    if let Some(status) = status
        && !status.message.is_empty()
    {
        let text = utf8_percent_encode(status.text(), ESCAPED_IN_MESSAGE).to_string();
        let text = HeaderValue::try_from(text);
        headers.insert(MESSAGE.clone(), text.expect("only printable ASCII is left"));
    }
}

/// Reads messages from a request body that arrives in chunks of any size. Each message has an
/// allocation of its own size, so a charge for its length covers it. One that is a whole chunk is not
/// copied.
pub struct Messages<B> {
    body: B,
    len_max: usize,
    /// Whether messages may be compressed. Each one has its own flag.
    pub(super) is_gzip: bool,
    /// The unconsumed part of the last chunk.
    chunk: Bytes,
    /// The size of that chunk, which is allocated until all of it is consumed.
    chunk_bytes: usize,
    /// Covers the chunk until the call asks for its next message.
    chunk_held: Option<HeldInput>,
    /// The start of a message that spans chunks, including its frame header.
    partial: RequestBuffer,
    /// Ends the messages early, so that the call can move to another core.
    pub(super) handover: Option<Rc<Handover>>,
}

impl<B: HttpBody<Data = Bytes> + Unpin> Messages<B> {
    pub fn new(body: B, held: PartialRequest) -> Messages<B> {
        Messages {
            body,
            len_max: 0,
            is_gzip: false,
            chunk: Bytes::new(),
            chunk_bytes: 0,
            chunk_held: None,
            partial: RequestBuffer::new(held),
            handover: None,
        }
    }

    /// Returns the next message, or `None` at the end. A frame that is malformed, truncated or larger
    /// than `len_max` yields grpc-go's status.
    pub async fn next(&mut self, len_max: usize) -> Result<Option<Bytes>, Status> {
        self.len_max = len_max;
        loop {
            if let Some((is_compressed, message)) = self.take().await? {
                self.keep_chunk()?;
                if !is_compressed {
                    return Ok(Some(message));
                }
                let inflated = gzip::inflate(message, self.len_max, &mut self.partial.held);
                return Box::pin(inflated).await.map(Some);
            }
            self.keep_chunk()?;
            let broken = Status::fixed(Code::Canceled, "context canceled");
            let is_between_messages = self.partial.bytes.is_empty();
            let suspended = poll_fn(|_| {
                if is_between_messages
                    && let Some(handover) = &self.handover
                    && handover.begin()
                {
                    return Poll::Ready(Ok(None));
                }
                Poll::Pending
            });
            let chunk = receiving::next_chunk(&mut self.body, &self.partial.held, broken);
            match or(suspended, chunk).await? {
                Some(chunk) => self.set_chunk(chunk),
                None if self.partial.bytes.is_empty() => return Ok(None),
                None => return Err(Status::fixed(Code::Unknown, "unexpected EOF")),
            }
        }
    }

    pub(super) fn set_chunk(&mut self, chunk: Bytes) {
        self.chunk_bytes = chunk.len();
        self.chunk = chunk;
    }

    /// Frees the chunk if it is consumed, and otherwise charges it.
    pub(super) fn keep_chunk(&mut self) -> Result<(), Status> {
        if self.chunk.is_empty() {
            self.chunk = Bytes::new();
            self.chunk_held = None;
        } else if self.chunk_held.is_none() {
            self.chunk_held = self.partial.held.hold(self.chunk_bytes)?;
        }
        Ok(())
    }

    /// Returns `(is_compressed, message)` if the next message has fully arrived, and otherwise consumes
    /// the chunk. Waits until there is memory for the whole message.
    async fn take(&mut self) -> Result<Option<(bool, Bytes)>, Status> {
        if self.partial.bytes.is_empty()
            && let Some(&head) = self.chunk.first_chunk::<FRAME_HEAD_BYTES>()
            && let len = self.check(head)?
            && self.chunk.len() >= FRAME_HEAD_BYTES + len
        {
            if len > UNCHARGED_BYTES {
                self.keep_chunk()?;
                self.partial.held.reserve(len, 0).await?;
                self.partial.held.release();
            }
            self.chunk.advance(FRAME_HEAD_BYTES);
            let mut message = self.chunk.split_to(len);
            if FRAME_HEAD_BYTES + len < self.chunk_bytes {
                message = Bytes::copy_from_slice(&message);
            }
            return Ok(Some((head[0] == 1, message)));
        }
        self.fill(FRAME_HEAD_BYTES).await?;
        let Some(head) = self.partial.bytes.first_chunk::<FRAME_HEAD_BYTES>() else {
            return Ok(None);
        };
        let is_compressed = head[0] == 1;
        let whole = FRAME_HEAD_BYTES + self.check(*head)?;
        self.fill(whole).await?;
        if self.partial.bytes.len() < whole {
            return Ok(None);
        }
        let mut frame = self.partial.take().freeze();
        frame.advance(FRAME_HEAD_BYTES);
        Ok(Some((is_compressed, frame)))
    }

    /// Validates a frame header and returns the message length.
    fn check(&self, head: [u8; FRAME_HEAD_BYTES]) -> Result<usize, Status> {
        let len = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
        // Check the length first: grpc-go reads the message before it looks at the flag.
        check_size(len, self.len_max)?;
        match head[0] {
            0 => Ok(len),
            1 if self.is_gzip => Ok(len),
            1 => Err(Status::fixed(
                Code::Internal,
                "grpc: compressed flag set with identity or empty encoding",
            )),
            flag => {
                let text = format!("grpc: received unexpected payload format {flag}");
                Err(Status { code: Code::Internal, message: text.into() })
            }
        }
    }

    /// Moves bytes from `chunk` to `partial` until `partial` has `len` bytes or `chunk` is empty.
    async fn fill(&mut self, len: usize) -> Result<(), Status> {
        let count = len.saturating_sub(self.partial.bytes.len()).min(self.chunk.len());
        if count == 0 {
            return Ok(());
        }
        if len > self.partial.bytes.capacity() {
            self.keep_chunk()?;
            Box::pin(self.partial.reserve(len, 0)).await?;
        }
        self.partial.extend(&self.chunk.split_to(count))
    }
}
