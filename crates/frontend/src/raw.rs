//! `/v3/kv/raw/KEY`: access to a single key over plain HTTP, with the value as the body. etcd has
//! no equivalent.
//!
//! ```text
//! GET, HEAD  200 and the value, or 404     ?revision=N         an older value
//!                                          If-None-Match: "N"  304 if the key was not changed since
//! PUT        204                           ?lease=ID           attaches the key to a lease
//!                                          ?ttl=30s            or to a new one
//! DELETE     204, or 404
//!                                          If-Match: "N"       412 if the key was changed since
//!                                          If-None-Match: *    412 if the key exists
//! ```
//!
//! The ETag is the key's mod revision. Anyone who can write a key controls what a browser receives
//! here, so responses carry headers that stop browsers from executing or embedding it. Unlike the
//! JSON gateway, this route sends no CORS headers.
//!
//! This is the only frontend module that knows the API's messages.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use cored_api::status::{Code, Status};
use cored_api::{BoxFuture, Call, LargeResponse, Response as Message, http::endpoints};
use cored_config::go;
use cored_proto::Method;
use cored_proto::call::Call as Rpc;
use cored_proto::etcdserverpb as pb;
use cored_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cored_proto::etcdserverpb::request_op::Request as Operation;
use cored_proto::etcdserverpb::response_op::Response as Outcome;
use cored_proto::mvccpb::KeyValue;
use futures_lite::StreamExt as _;
use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, HeaderMap,
    HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH, X_CONTENT_TYPE_OPTIONS,
};
use http::request::Parts;
use http::{Method as Verb, Response, StatusCode};
use http_body::Body as _;
use prost::Message as _;

use super::body::Body;
use super::chunked::{ChunkedBody, Format};
use super::receiving::{self, IncomingBody, RequestBuffer, UNEXPECTED_EOF};
use super::ttl::{is_lease_of, new_lease_id};
use super::{CallMeter, ConnectionInfo, Front, gateway, grpc, json, spawn};

/// The path prefix. The key that follows may contain slashes and percent escapes.
pub(super) const PATH: &str = "/v3/kv/raw/";

/// The most writes that a core continues without their clients. Beyond that, a write stops where it is,
/// and its lease expires.
const ABANDONED_WRITES_MAX: usize = 1024;

const MISSING: Status = Status::fixed(Code::NotFound, "etcdserver: key not found");
const PRECONDITION_FAILED: Status =
    Status::fixed(Code::FailedPrecondition, "the key does not satisfy If-Match or If-None-Match");

pub(super) async fn respond<B: IncomingBody>(
    front: &Rc<Front>,
    origin: &Rc<ConnectionInfo>,
    key: Bytes,
    parts: Parts,
    body: B,
) -> Response<Body> {
    let is_head = parts.method == Verb::HEAD;
    let result = match parts.method {
        Verb::GET | Verb::HEAD => read(front, origin, key, &parts).await,
        Verb::PUT | Verb::DELETE => {
            PendingWrite::start(front, origin, key, parts, body).finish().await
        }
        _ => Ok(not_allowed()),
    };
    let mut response = result.unwrap_or_else(|status| {
        let mut response = gateway::failed(&status);
        if status == PRECONDITION_FAILED {
            *response.status_mut() = StatusCode::PRECONDITION_FAILED;
        }
        response
    });
    if is_head {
        let body = std::mem::replace(response.body_mut(), Body::Nothing);
        if let Some(len) = body.size_hint().exact() {
            response.headers_mut().entry(CONTENT_LENGTH).or_insert(len.into());
        }
    }
    for (name, value) in [
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'; sandbox"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
        (CACHE_CONTROL, "private, no-cache"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

fn not_allowed() -> Response<Body> {
    let mut response = Response::new(Body::Nothing);
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD, PUT, DELETE"));
    response
}

async fn read(
    front: &Front,
    origin: &ConnectionInfo,
    key: Bytes,
    parts: &Parts,
) -> Result<Response<Body>, Status> {
    reject_method_override(&parts.headers)?;
    let revision = match parameter(parts, &["revision"])? {
        Some((name, text)) => text.parse().map_err(|_| invalid_value(name, &text))?,
        None => 0,
    };
    let range = pb::RangeRequest { key, revision, ..Default::default() };
    let receive = async |_| Ok(range.encode_to_vec().into());
    let (mut call, response) = invoke(front, origin, parts, Method::Range, receive).await?;
    let (mut range, large) = match response {
        Message::Whole(message, held) => (decode(message)?, Ok(held)),
        Message::Large(mut large) => (first_row(&mut large).await?, Err(large)),
    };
    let Some(kv) = range.kvs.pop() else {
        call.finish(Code::Ok);
        return Err(MISSING);
    };
    let mut response = Response::new(Body::Nothing);
    describe(&kv, range.header.map_or(0, |header| header.revision), response.headers_mut());
    // An older version does not expire with its lease.
    if kv.lease != 0 && revision <= 0 {
        let query = pb::LeaseTimeToLiveRequest { id: kv.lease, keys: false };
        // The value has been read, so an error only omits the header.
        if let Ok(lease) = ask(front, origin, parts, Method::LeaseTimeToLive, query).await {
            response.headers_mut().insert("kv-ttl", lease.ttl.max(0).into());
        }
    }
    if is_known(&parts.headers, kv.mod_revision) {
        call.finish(Code::Ok);
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        return Ok(response);
    }
    response.headers_mut().insert(CONTENT_LENGTH, kv.value.len().into());
    *response.body_mut() = match large {
        Ok(held) => {
            call.finish(Code::Ok);
            call.messages_sent(1);
            Body::Whole(kv.value, held)
        }
        Err(large) => {
            Body::Chunked(Box::new(ChunkedBody::new(large, Format::Value(Some(kv.value)), call)))
        }
    };
    Ok(response)
}

/// Reads a chunked response up to its first row, which is the only one for a single key.
async fn first_row(large: &mut LargeResponse) -> Result<pb::RangeResponse, Status> {
    let mut range = pb::RangeResponse::default();
    while range.kvs.is_empty()
        && let Some(chunk) = large.chunks.next().await
    {
        range.merge(chunk?).map_err(|_| json::MALFORMED)?;
    }
    Ok(range)
}

fn describe(kv: &KeyValue, revision: i64, headers: &mut HeaderMap) {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(ETAG, etag(kv.mod_revision));
    for (name, value) in [
        ("kv-revision", revision),
        ("kv-create-revision", kv.create_revision),
        ("kv-mod-revision", kv.mod_revision),
        ("kv-version", kv.version),
    ] {
        headers.insert(HeaderName::from_static(name), value.into());
    }
    headers.insert("kv-lease", lease_header(kv.lease));
}

fn lease_header(id: i64) -> HeaderValue {
    match id {
        0 => HeaderValue::from_static("0"),
        id => HeaderValue::try_from(format!("{id:016x}")).expect("ASCII"),
    }
}

/// Reads `?lease=`: 16 hexadecimal digits, as `coredctl` prints an ID, or a decimal number, as the JSON
/// gateway does. Text that can be both names the lease that exists.
async fn named_lease(
    front: &Front,
    origin: &ConnectionInfo,
    parts: &Parts,
    text: &str,
) -> Result<i64, Status> {
    let decimal = text.parse::<i64>().ok();
    if text.len() != 16 {
        return decimal.ok_or_else(|| invalid_value("lease", text));
    }
    // The gateway prints no leading zeros.
    let decimal = decimal.filter(|id| id.to_string() == text);
    let hexadecimal = u64::from_str_radix(text, 16).ok().map(u64::cast_signed);
    let Some((hexadecimal, decimal)) = hexadecimal.zip(decimal) else {
        return hexadecimal.or(decimal).ok_or_else(|| invalid_value("lease", text));
    };
    let exists = async |id| {
        let query = pb::LeaseTimeToLiveRequest { id, keys: false };
        let lease = ask(front, origin, parts, Method::LeaseTimeToLive, query).await?;
        Ok::<_, Status>(lease.granted_ttl > 0)
    };
    if !exists(decimal).await? {
        return Ok(hexadecimal);
    }
    if !exists(hexadecimal).await? {
        return Ok(decimal);
    }
    Err(invalid(&format!(
        "two leases match {text}: use {hexadecimal} for the one with this hexadecimal ID, \
         or {decimal:016x} for the one with this decimal ID"
    )))
}

fn etag(mod_revision: i64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{mod_revision}\"")).expect("ASCII")
}

/// Whether `If-None-Match` matches this revision.
fn is_known(headers: &HeaderMap, mod_revision: i64) -> bool {
    let tags = headers.get_all(IF_NONE_MATCH).iter().filter_map(|value| value.to_str().ok());
    tags.flat_map(|tags| tags.split(',')).any(|tag| {
        let tag = tag.trim();
        tag == "*" || revision(tag.strip_prefix("W/").unwrap_or(tag)) == Some(mod_revision)
    })
}

type Written = Result<Response<Body>, Status>;

/// A write that continues if its client leaves after sending the value. Stopping between two of its
/// steps would leak a lease.
struct PendingWrite {
    front: Rc<Front>,
    origin: Rc<ConnectionInfo>,
    /// `None` once it has completed.
    work: Option<BoxFuture<'static, Written>>,
    is_received: Rc<Cell<bool>>,
}

impl PendingWrite {
    fn start(
        front: &Rc<Front>,
        origin: &Rc<ConnectionInfo>,
        key: Bytes,
        parts: Parts,
        mut body: impl IncomingBody,
    ) -> PendingWrite {
        let is_received = Rc::new(Cell::new(false));
        let work = {
            let front = Rc::clone(front);
            let origin = Rc::clone(origin);
            let is_received = Rc::clone(&is_received);
            Box::pin(async move {
                let written = write(&front, &origin, key, &parts, &mut body, &is_received).await;
                if written.is_err() && !is_received.get() {
                    receiving::discard(&mut body).await;
                }
                written
            })
        };
        let front = Rc::clone(front);
        PendingWrite { front, origin: Rc::clone(origin), work: Some(work), is_received }
    }

    async fn finish(mut self) -> Written {
        let written = self.work.as_mut().expect("it has not completed").await;
        self.work = None;
        written
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        let Some(work) = self.work.take() else { return };
        let counted = Rc::clone(&self.front.abandoned_writes);
        if self.is_received.get() && Rc::strong_count(&counted) <= ABANDONED_WRITES_MAX {
            spawn(&self.origin.memory, async move {
                let _counted = counted;
                let _ = work.await;
            });
        }
    }
}

async fn write<B: IncomingBody>(
    front: &Front,
    origin: &ConnectionInfo,
    key: Bytes,
    parts: &Parts,
    body: &mut B,
    is_received: &Cell<bool>,
) -> Written {
    reject_unsupported_headers(&parts.headers)?;
    let compare = conditions(&parts.headers, &key)?;
    let is_put = parts.method == Verb::PUT;
    let mut lease = 0;
    let mut ttl_s = None;
    match parameter(parts, if is_put { &["lease", "ttl"] } else { &[] })? {
        None => {}
        Some(("ttl", text)) => {
            ttl_s = Some(go::parse_ttl(&text).map_err(|_| invalid_value("ttl", &text))?);
        }
        Some((_, text)) => lease = named_lease(front, origin, parts, &text).await?,
    }
    let receive = async |bytes_max| {
        let key = key.clone();
        let operation = if is_put {
            let mut buffer = whole(origin, body, bytes_max).await?;
            is_received.set(true);
            // The TTL begins once the value has arrived. Its buffer stays charged during the grant.
            if let Some(ttl) = ttl_s {
                let grant = pb::LeaseGrantRequest { ttl, id: new_lease_id(&key) };
                lease = ask(front, origin, parts, Method::LeaseGrant, grant).await?.id;
            }
            let value = buffer.take().freeze();
            Operation::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() })
        } else {
            is_received.set(true);
            Operation::RequestDeleteRange(pb::DeleteRangeRequest { key, ..<_>::default() })
        };
        let success = vec![pb::RequestOp { request: Some(operation) }];
        Ok(pb::TxnRequest { compare, success, failure: Vec::new() }.encode_to_vec().into())
    };
    let txn = invoke_small(front, origin, parts, Method::Txn, receive).await;
    let txn = txn.and_then(decode::<pb::TxnResponse>);
    let unused = match &txn {
        Ok(txn) if txn.succeeded && previous_lease(txn) != lease => previous_lease(txn),
        Ok(txn) if txn.succeeded => 0,
        // If the write has been applied nevertheless, its key prevents the revocation.
        _ if ttl_s.is_some() => lease,
        _ => 0,
    };
    if is_lease_of(&key, unused) {
        // This fails if the lease has a key, and the lease then expires.
        let revoke = pb::LeaseRevokeRequest { id: unused };
        let _ = ask(front, origin, parts, Method::LeaseRevoke, revoke).await;
    }
    write_response(parts, txn?, lease)
}

/// The lease that the transaction has read before its write, or 0; see [`Call::is_raw`].
fn previous_lease(txn: &pb::TxnResponse) -> i64 {
    match txn.responses.first().and_then(|outcome| outcome.response.as_ref()) {
        Some(Outcome::ResponseRange(range)) => range.kvs.first().map_or(0, |kv| kv.lease),
        _ => 0,
    }
}

fn write_response(
    parts: &Parts,
    mut txn: pb::TxnResponse,
    lease: i64,
) -> Result<Response<Body>, Status> {
    if !txn.succeeded {
        return Err(PRECONDITION_FAILED);
    }
    let outcome = txn.responses.pop().and_then(|outcome| outcome.response);
    if matches!(outcome, Some(Outcome::ResponseDeleteRange(deleted)) if deleted.deleted == 0) {
        return Err(MISSING);
    }
    let revision = txn.header.map_or(0, |header| header.revision);
    let mut response = Response::new(Body::Nothing);
    *response.status_mut() = StatusCode::NO_CONTENT;
    response.headers_mut().insert("kv-revision", revision.into());
    if parts.method == Verb::PUT {
        response.headers_mut().insert(ETAG, etag(revision));
        response.headers_mut().insert("kv-lease", lease_header(lease));
    }
    Ok(response)
}

/// Rejects the headers that would change the meaning of a write. Other unknown headers are ignored,
/// because clients and proxies add many.
fn reject_unsupported_headers(headers: &HeaderMap) -> Result<(), Status> {
    reject_method_override(headers)?;
    for (name, value) in headers {
        let is = |expected: &str| value.as_bytes().eq_ignore_ascii_case(expected.as_bytes());
        let is_unsupported = match name.as_str() {
            // Encodings of the body.
            "content-encoding" => !is("identity"),
            "transfer-encoding" => !is("chunked"),
            "content-transfer-encoding" => !(is("binary") || is("8bit") || is("7bit")),
            // Partial writes and copies.
            "content-range" | "range" | "x-update-range" | "upload-offset" => true,
            "x-amz-write-offset-bytes" | "x-amz-copy-source" => true,
            // Checksums, which may also follow the body.
            "content-md5" | "digest" | "content-digest" | "repr-digest" | "trailer" => true,
            "x-goog-hash" | "x-amz-trailer" => true,
            name if name.starts_with("x-amz-checksum-") || name.starts_with("x-checksum") => true,
            // Conditions.
            "if-match" | "if-none-match" => false,
            "if" | "overwrite" | "idempotency-key" => true,
            // The `kv-` headers only describe a key. In a request, they would seem to set its lease.
            name => name.starts_with("if-") || name.starts_with("kv-"),
        };
        if is_unsupported {
            return Err(invalid(&format!("unsupported header for a write: {name}")));
        }
    }
    Ok(())
}

/// Applies to reads too, where a 200 would pass for the success of a write.
fn reject_method_override(headers: &HeaderMap) -> Result<(), Status> {
    for name in ["x-http-method-override", "x-http-method", "x-method-override"] {
        if headers.contains_key(name) {
            return Err(invalid(&format!("unsupported header: {name}")));
        }
    }
    Ok(())
}

/// Converts `If-Match` and `If-None-Match` to compares.
fn conditions(headers: &HeaderMap, key: &Bytes) -> Result<Vec<pb::Compare>, Status> {
    let compare = |result: CompareResult, target: CompareTarget, operand| pb::Compare {
        result: result.into(),
        target: target.into(),
        key: key.clone(),
        target_union: Some(operand),
        ..Default::default()
    };
    let version = |result| compare(result, CompareTarget::Version, TargetUnion::Version(0));
    let mut conditions = Vec::new();
    for value in headers.get_all(IF_MATCH) {
        conditions.push(match value.to_str().unwrap_or_default().trim() {
            "*" => version(CompareResult::Greater),
            tag => {
                let revision =
                    revision(tag).ok_or_else(|| invalid("If-Match needs one revision, or *"))?;
                let operand = TargetUnion::ModRevision(revision);
                compare(CompareResult::Equal, CompareTarget::Mod, operand)
            }
        });
    }
    for value in headers.get_all(IF_NONE_MATCH) {
        if value != "*" {
            return Err(invalid("If-None-Match can only be * for a write"));
        }
        conditions.push(version(CompareResult::Equal));
    }
    Ok(conditions)
}

/// Parses an ETag's revision. The quotes are optional, to make it easier to type in a shell.
fn revision(tag: &str) -> Option<i64> {
    tag.trim_matches('"').parse().ok()
}

async fn whole(
    origin: &ConnectionInfo,
    body: &mut impl IncomingBody,
    bytes_max: usize,
) -> Result<RequestBuffer, Status> {
    let mut buffer = RequestBuffer::new(origin.memory.partial_request());
    while let Some(chunk) = receiving::next_chunk(body, &buffer.held, UNEXPECTED_EOF).await? {
        grpc::check_size(buffer.bytes.len() + chunk.len(), bytes_max)?;
        buffer.append(&chunk, body, bytes_max).await?;
    }
    Ok(buffer)
}

/// Calls a method with the request that `receive` builds, which may have the given size.
async fn invoke(
    front: &Front,
    origin: &ConnectionInfo,
    parts: &Parts,
    method: Method,
    receive: impl AsyncFnOnce(usize) -> Result<Bytes, Status>,
) -> Result<(CallMeter, Message), Status> {
    let mut call = CallMeter::begin(&front.config, method);
    let receive = async |bytes_max| {
        let request = receive(bytes_max).await?;
        call.message_received();
        grpc::check_size(request.len(), bytes_max).map(|()| request)
    };
    let caller = grpc::caller(&parts.headers, origin);
    let mut unary = Call::new(method, caller);
    unary.is_raw = true;
    let progress = Rc::clone(&front.api).unary(unary, receive);
    let response = async { progress.await?.response().await }.await;
    match response {
        Ok(response) => Ok((call, response)),
        Err(status) => {
            call.finish(status.code);
            Err(status)
        }
    }
}

/// Like [`invoke`], for a response without values.
async fn invoke_small(
    front: &Front,
    origin: &ConnectionInfo,
    parts: &Parts,
    method: Method,
    receive: impl AsyncFnOnce(usize) -> Result<Bytes, Status>,
) -> Result<Bytes, Status> {
    let (mut call, response) = invoke(front, origin, parts, method, receive).await?;
    call.finish(Code::Ok);
    call.messages_sent(1);
    match response {
        Message::Whole(response, _) => Ok(response),
        // Its only row has a long key.
        Message::Large(large) => {
            let chunks: Vec<Bytes> = large.chunks.try_collect().await?;
            Ok(chunks.concat().into())
        }
    }
}

/// Calls a lease method. The future is boxed, so that it does not enlarge that of every request.
async fn ask<R: Rpc>(
    front: &Front,
    origin: &ConnectionInfo,
    parts: &Parts,
    method: Method,
    request: R,
) -> Result<R::Response, Status> {
    let receive = async |_| Ok(request.encode_to_vec().into());
    decode(Box::pin(invoke_small(front, origin, parts, method, receive)).await?)
}

fn decode<M: prost::Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|_| json::MALFORMED)
}

/// Returns the name and the value of the query's only parameter, which must have one of `names`.
fn parameter<'a>(parts: &'a Parts, names: &[&str]) -> Result<Option<(&'a str, String)>, Status> {
    let mut found = None;
    for pair in parts.uri.query().unwrap_or_default().split_terminator('&') {
        let (name, encoded) = pair.split_once('=').unwrap_or((pair, ""));
        if !names.contains(&name) {
            return Err(invalid(&format!("unknown parameter for {}: {name:?}", parts.method)));
        }
        if let Some((first, _)) = found {
            return Err(invalid(&format!("the parameter {name} cannot be combined with {first}")));
        }
        let value = endpoints::values(pair, name).next();
        found = Some((name, value.ok_or_else(|| invalid_value(name, encoded))?));
    }
    Ok(found)
}

fn invalid_value(name: &str, text: &str) -> Status {
    invalid(&format!("invalid {name}: {text:?}"))
}

fn invalid(text: &str) -> Status {
    Status { code: Code::InvalidArgument, message: text.to_owned().into() }
}
