//! The HTTP endpoints for health, metrics and version. This file handles paths, methods and
//! headers; the content comes from [`Config`](super::Config) and [`cored_api::Api::page`]. `/` is a static
//! web page that uses the other endpoints and the JSON gateway.

use std::borrow::Cow;
use std::rc::Rc;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use cored_api::http::endpoints::Page;
use cored_api::shares::memory::Reservation;
use futures_lite::future::yield_now;
use http::header::{
    ALLOW, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue,
    X_CONTENT_TYPE_OPTIONS as NOSNIFF,
};
use http::{Method as Verb, Request, Response, StatusCode};
use sha2::{Digest, Sha256};

use super::body::Body;
use super::receiving::{IncomingBody, discard};
use super::{ConnectionInfo, Front, grpc, gzip};

pub(super) const TEXT: &str = "text/plain; charset=utf-8";
const HTML: &str = "text/html; charset=utf-8";
const JSON: &str = "application/json; charset=utf-8";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

pub(super) const INDEX_HTML: &str = include_str!("page.html");

/// The page's content security policy: only its own script and styles, and connections only to this
/// member.
static INDEX_POLICY: LazyLock<HeaderValue> = LazyLock::new(|| {
    let hash = |tag: &str| {
        let (_, rest) =
            INDEX_HTML.split_once(&format!("<{tag}>")).expect("the page has this element");
        let (content, _) = rest.split_once(&format!("</{tag}>")).expect("a closing tag");
        BASE64_STANDARD.encode(Sha256::digest(content))
    };
    let policy = format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; img-src data:; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        hash("script"),
        hash("style"),
    );
    HeaderValue::try_from(policy).expect("ASCII")
});

pub(super) fn is_monitoring(path: &str) -> bool {
    let first = path.trim_start_matches('/').split('/').next();
    matches!(first, Some("metrics" | "health" | "livez" | "readyz"))
}

/// Memory to reserve before rendering the response for `path`. For health checks, the amount is
/// small enough to be granted immediately even if no memory is free.
fn expected_bytes(path: &str) -> usize {
    if is_monitoring(path) && path != "/metrics" { 1 << 10 } else { 256 << 10 }
}

pub(super) fn not_found() -> Response<Body> {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}

pub(super) async fn respond<B: IncomingBody>(
    front: &Front,
    origin: &ConnectionInfo,
    path: &str,
    mut request: Request<B>,
) -> Response<Body> {
    // No endpoint has a use for the body, but only its end shows that the request is well-formed.
    discard(request.body_mut()).await;
    // A connection's credit is checked once per poll, and nothing else here need wait. One poll could
    // therefore render a page for each of many pipelined requests.
    yield_now().await;
    let compresses = path == "/metrics" && gzip::is_accepted(request.headers());
    let encoder_bytes = if compresses { gzip::ENCODER_BYTES } else { 0 };
    let held = origin.memory.reserve(expected_bytes(path) + encoder_bytes).await;
    let page = |content_type, body| Some(Page { status: 200, content_type, body });
    let page = match path {
        "/" => page(HTML, Bytes::from_static(INDEX_HTML.as_bytes())),
        // Any HTTP method is accepted, as in etcd.
        "/metrics" if compresses => {
            page(PROMETHEUS, gzip::deflate((front.config.metrics)().into()).await)
        }
        "/metrics" => page(PROMETHEUS, (front.config.metrics)().into()),
        "/debug/vars" => page(JSON, (front.config.vars)().into()),
        _ => {
            let query = request.uri().query().unwrap_or_default();
            let caller = grpc::caller(request.headers(), origin);
            Rc::clone(&front.api).page(path.to_owned(), query.to_owned(), caller).await
        }
    };
    match page {
        None => not_found(),
        Some(_) if request.method() != Verb::GET && path != "/metrics" => {
            let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
            response
        }
        Some(page) => {
            let mut response = text(StatusCode::OK, "");
            let held = held.start_sending(page.body.len());
            *response.body_mut() = Body::Whole(page.body, held);
            *response.status_mut() = StatusCode::from_u16(page.status).unwrap_or_default();
            let content_type = HeaderValue::from_static(page.content_type);
            response.headers_mut().insert(CONTENT_TYPE, content_type);
            if compresses {
                response
                    .headers_mut()
                    .insert(CONTENT_ENCODING, HeaderValue::from_static(gzip::NAME));
            }
            if path == "/" {
                response.headers_mut().insert(CONTENT_SECURITY_POLICY, INDEX_POLICY.clone());
            } else if !(path.starts_with("/livez") || path.starts_with("/readyz")) {
                // etcd sends `nosniff` only with errors, `/livez` and `/readyz`.
                response.headers_mut().remove(NOSNIFF);
            }
            if path.starts_with("/debug/pprof/") {
                // Without this, `go tool pprof` does not print the error message.
                response.headers_mut().insert("x-go-pprof", HeaderValue::from_static("1"));
            }
            response
        }
    }
}

/// A plain-text response. `nosniff` stops browsers from interpreting it as anything else.
pub(super) fn text(status: StatusCode, body: impl Into<Cow<'static, str>>) -> Response<Body> {
    let bytes = match body.into() {
        Cow::Borrowed(text) => Bytes::from_static(text.as_bytes()),
        Cow::Owned(text) => Bytes::from(text),
    };
    let mut response = Response::new(Body::Whole(bytes, Reservation::default()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(TEXT));
    headers.insert(NOSNIFF, HeaderValue::from_static("nosniff"));
    response
}
