//! Routes a request to gRPC, the JSON gateway or an HTTP endpoint. For non-gRPC requests, it also
//! applies the browser access rules and adds etcd's CORS headers.

use std::borrow::Cow;
use std::rc::Rc;

use bytes::Bytes;
use cored_api::status::{Code, Status};
use http::header::{HeaderMap, HeaderValue, LOCATION};
use http::{Method as Verb, Request, Response, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::access::Sender;
use super::body::{Body, with_reservation};
use super::listener::Protocols;
use super::receiving::IncomingBody;
use super::{ConnectionInfo, Front, endpoints, gateway, raw, websocket};

/// Longer paths get a 404 instead of a redirect. A redirect echoes the path, so with HPACK a tiny
/// request could otherwise cause a large response.
const REDIRECT_BYTES_MAX: usize = 256;

/// The bytes that Go escapes in the path of a URL.
const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b',')
    .remove(b'/')
    .remove(b':')
    .remove(b';')
    .remove(b'=')
    .remove(b'@');

const CROSS_SITE: Status = Status::fixed(
    Code::PermissionDenied,
    "this request comes from a web page whose origin is not listed in --cors",
);

/// Serves any non-gRPC request, over HTTP/1.1 or HTTP/2.
pub(super) async fn serve<B: IncomingBody>(
    front: &Rc<Front>,
    origin: &Rc<ConnectionInfo>,
    request: Request<B>,
) -> Response<Body> {
    let response = respond(front, origin, request).await;
    with_reservation(response, &origin.memory).await
}

async fn respond<B: IncomingBody>(
    front: &Rc<Front>,
    origin: &Rc<ConnectionInfo>,
    request: Request<B>,
) -> Response<Body> {
    let path = decoded(request.uri().path()).into_owned();
    let access = &front.config.access;
    let is_monitoring = origin.offer == Protocols::Monitoring;
    let sender = Sender {
        is_loopback: origin.is_loopback,
        is_monitoring,
        has_certificate: origin.has_certificate,
    };
    if (!origin.is_secure || access.checks_secure(&path, sender))
        && let Some(rejection) = access.rejection(&request, &path, sender)
    {
        return endpoints::text(StatusCode::MISDIRECTED_REQUEST, rejection);
    }
    if !access.allows(&request, &path, sender) {
        return gateway::failed(&CROSS_SITE);
    }
    if is_monitoring {
        return if endpoints::is_monitoring(&path) {
            endpoints::respond(front, origin, &path, request).await
        } else {
            endpoints::not_found()
        };
    }
    let allowed = access.origin(request.headers());
    let has_gateway = !access.no_gateway;
    if has_gateway && let Some(key) = request.uri().path().strip_prefix(raw::PATH) {
        let key = percent_decode_str(key).collect::<Bytes>();
        let (parts, body) = request.into_parts();
        return raw::respond(front, origin, key, parts, body).await;
    }
    let mut response = if request.method() == Verb::OPTIONS {
        Response::new(Body::Nothing)
    } else if let Some(clean) = cleaned(&path).filter(|clean| clean.len() <= REDIRECT_BYTES_MAX) {
        redirect(&clean, request.uri().query())
    } else if has_gateway
        && let Some(below) =
            // Old clients use v3beta.
            path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
    {
        let (parts, body) = request.into_parts();
        if websocket::is_wanted(&parts) {
            websocket::accept(front, origin, below, parts)
        } else {
            gateway::respond(front, origin, below, parts, body).await
        }
    } else {
        endpoints::respond(front, origin, &path, request).await
    };
    if let Some(allowed) = allowed {
        cors(response.headers_mut(), allowed);
    }
    response
}

/// Lets pages from `origin` read the response.
fn cors(headers: &mut HeaderMap, origin: HeaderValue) {
    for (name, value) in [
        ("access-control-allow-headers", "accept, content-type, authorization"),
        ("access-control-allow-methods", "POST, GET, OPTIONS, PUT, DELETE"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.insert("access-control-allow-origin", origin);
}

/// Decodes percent escapes. If the result is not UTF-8, returns the path unchanged, which matches
/// no route.
fn decoded(path: &str) -> Cow<'_, str> {
    percent_decode_str(path).decode_utf8().unwrap_or(Cow::Borrowed(path))
}

/// Returns where Go's router would redirect a path with `.`, `..` or empty segments, or `None` if
/// it has none.
fn cleaned(path: &str) -> Option<String> {
    if path == "/v3" {
        return Some("/v3/".into());
    }
    let odd = |part: &str| matches!(part, "" | "." | "..");
    if !path.starts_with('/') || !path[1..].trim_end_matches('/').split('/').any(odd) {
        let is_canonical = path == "/" || !path.ends_with("//");
        if is_canonical {
            return None;
        }
    }
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let slash = if path.ends_with('/') && !parts.is_empty() { "/" } else { "" };
    let clean = format!("/{}{slash}", parts.join("/"));
    (clean != path).then_some(clean)
}

/// Redirects to `path`, which is percent-decoded. It is re-escaped as in Go, because browsers would
/// treat `/\evil.example` as another site's address.
fn redirect(path: &str, query: Option<&str>) -> Response<Body> {
    let mut location = utf8_percent_encode(path, ESCAPED_IN_PATH).to_string();
    if let Some(query) = query {
        location.extend(["?", query]);
    }
    let mut response = Response::new(Body::Nothing);
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    // From bytes, because the query is kept as it came, and need not be ASCII.
    if let Ok(location) = HeaderValue::from_bytes(location.as_bytes()) {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::{LOCATION, cleaned, decoded, redirect};

    #[test]
    fn non_canonical_paths_are_redirected() {
        for (path, clean) in [
            ("/v3", "/v3/"),
            ("/v3//kv/put", "/v3/kv/put"),
            ("/v3/kv/../kv/./put/", "/v3/kv/put/"),
            ("//", "/"),
            ("/../..", "/"),
            ("/v3/kv//", "/v3/kv/"),
        ] {
            assert_eq!(cleaned(path).as_deref(), Some(clean), "{path}");
            assert_eq!(cleaned(clean), None, "{clean}");
        }
        for path in ["/", "/health", "/v3/kv/put", "/v3/kv/put/", "/a..b"] {
            assert_eq!(cleaned(path), None, "{path}");
        }
    }

    #[test]
    fn a_redirect_stays_on_this_site() {
        for (path, query, location) in [
            ("/\\evil.example/x", None, "/%5Cevil.example/x"),
            ("/\t/evil.example", None, "/%09/evil.example"),
            ("/a b?c%/\u{e9}", Some("d=%20"), "/a%20b%3Fc%25/%C3%A9?d=%20"),
            ("/v3/", None, "/v3/"),
            ("/v3/", Some("\u{e9}"), "/v3/?\u{e9}"),
        ] {
            assert_eq!(redirect(path, query).headers()[LOCATION], location);
        }
    }

    #[test]
    fn only_valid_escapes_are_decoded() {
        for (path, text) in
            [("/%70ut", "/put"), ("/a", "/a"), ("/%", "/%"), ("/%zz%4", "/%zz%4"), ("/%ff", "/%ff")]
        {
            assert_eq!(decoded(path), text);
        }
    }
}
