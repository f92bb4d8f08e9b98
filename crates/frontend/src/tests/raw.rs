//! `/v3/kv/raw/KEY`, backed by a stub store with two keys.

use bytes::Bytes;
use cored_api::{LargeResponse, Response};
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::KeyValue;
use futures_lite::stream;
use pb::compare::{CompareResult, TargetUnion};
use pb::request_op::Request as Operation;
use pb::response_op::Response as Outcome;
use prost::Message as _;

use super::test_server::{EventLog, TestServer};

const KEY: &str = "a//b \u{e9}";
const PATH: &str = "/v3/kv/raw/a//b%20%C3%A9";
const MOD_REVISION: i64 = 7;
const LARGE: usize = 100_000;

fn header() -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision: 9, ..Default::default() })
}

/// Serves a single-key range.
pub(super) fn range(request: Bytes) -> Response {
    let key = pb::RangeRequest::decode(request).expect("a range").key;
    let value = match &key[..] {
        b"long" => "v".repeat(LARGE),
        key if key == KEY.as_bytes() => "<b>".to_owned(),
        _ => {
            return whole(
                pb::RangeResponse { header: header(), ..Default::default() }.encode_to_vec(),
            );
        }
    };
    let is_large = value.len() == LARGE;
    let (create_revision, version, lease) = (5, 2, 3);
    let kv = KeyValue {
        key,
        value: value.into(),
        create_revision,
        mod_revision: MOD_REVISION,
        version,
        lease,
    };
    let head = pb::RangeResponse { header: header(), count: 1, ..Default::default() };
    let row = pb::RangeResponse { kvs: vec![kv], ..Default::default() };
    if !is_large {
        return whole([head.encode_to_vec(), row.encode_to_vec()].concat());
    }
    let chunks = [head, row].map(|chunk| Ok(Bytes::from(chunk.encode_to_vec())));
    Response::Large(LargeResponse {
        window: Default::default(),
        len_bytes: 0,
        chunks: Box::pin(stream::iter(chunks)),
    })
}

fn whole(message: Vec<u8>) -> Response {
    Bytes::from(message).into()
}

/// Serves a transaction that writes one key, and records its operation.
pub(super) fn txn(request: Bytes, heard: &EventLog) -> Response {
    let txn = pb::TxnRequest::decode(request).expect("a transaction");
    let exists = |key: &Bytes| *key == KEY;
    let succeeded = txn.compare.iter().all(|compare| {
        let (is_equal, exists) =
            (compare.result == CompareResult::Equal as i32, exists(&compare.key));
        match compare.target_union {
            Some(TargetUnion::ModRevision(revision)) => {
                is_equal && revision == if exists { MOD_REVISION } else { 0 }
            }
            Some(TargetUnion::Version(0)) => is_equal != exists,
            _ => panic!("no other comparison is needed"),
        }
    });
    let mut responses = Vec::new();
    if succeeded {
        let operation = txn.success.into_iter().next_back().and_then(|op| op.request).expect("one");
        heard.lock().expect("not poisoned").push(format!("{operation:?}"));
        let response = match operation {
            Operation::RequestPut(_) => Outcome::ResponsePut(pb::PutResponse::default()),
            Operation::RequestDeleteRange(delete) => {
                let deleted = i64::from(exists(&delete.key));
                Outcome::ResponseDeleteRange(pb::DeleteRangeResponse {
                    deleted,
                    ..Default::default()
                })
            }
            other => panic!("{other:?} writes nothing"),
        };
        responses.push(pb::ResponseOp { response: Some(response) });
    }
    whole(pb::TxnResponse { header: header(), succeeded, responses }.encode_to_vec())
}

/// Sends a request with additional headers. Returns status, headers and body.
fn request(server: &TestServer, verb: &str, path: &str, headers: &str) -> (u16, String, String) {
    let body = if verb == "PUT" { "Content-Length: 5\r\n\r\nhello" } else { "\r\n" };
    let request = format!(
        "{verb} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}{body}"
    );
    let response = server.raw(request.as_bytes());
    let (head, body) = response.split_once("\r\n\r\n").expect("a head");
    let status = head.split(' ').nth(1).expect("a status").parse().expect("a number");
    (status, head.to_ascii_lowercase(), body.to_owned())
}

#[test]
fn a_value_is_returned_with_its_revisions_and_security_headers() {
    let server = TestServer::open();
    let (status, head, body) = request(&server, "GET", PATH, "");
    assert_eq!((status, body.as_str()), (200, "<b>"));
    for header in [
        "content-type: application/octet-stream",
        "content-length: 3",
        "etag: \"7\"",
        "kv-revision: 9",
        "kv-create-revision: 5",
        "kv-mod-revision: 7",
        "kv-version: 2",
        "kv-lease: 0000000000000003",
        "x-content-type-options: nosniff",
        "content-security-policy: default-src 'none'; frame-ancestors 'none'; sandbox",
        "cross-origin-resource-policy: same-origin",
    ] {
        assert!(head.contains(&format!("\r\n{header}")), "no {header} in {head}");
    }
    assert!(!head.contains("access-control"), "other sites must not read it: {head}");
    let (status, head, body) = request(&server, "HEAD", PATH, "");
    assert_eq!((status, body.as_str()), (200, ""));
    assert!(head.contains("content-length: 3"), "{head}");
    let (status, head, body) = request(&server, "GET", "/v3/kv/raw/long", "");
    assert_eq!((status, body.len()), (200, LARGE));
    assert!(head.contains("content-length: 100000") && !head.contains("chunked"), "{head}");
    let (status, _, body) = request(&server, "GET", "/v3/kv/raw/other", "");
    assert_eq!(
        (status, body.as_str()),
        (404, r#"{"code":5,"message":"etcdserver: key not found"}"#)
    );
    let (status, _, body) = request(&server, "GET", &format!("{PATH}?revision=x"), "");
    assert_eq!((status, body.as_str()), (400, r#"{"code":3,"message":"invalid revision: \"x\""}"#));
}

#[test]
fn a_value_that_the_client_has_is_not_sent_again() {
    let server = TestServer::open();
    for (known, status) in
        [("\"7\"", 304), ("W/\"7\"", 304), ("\"5\", \"7\"", 304), ("*", 304), ("\"6\"", 200)]
    {
        let headers = format!("If-None-Match: {known}\r\n");
        assert_eq!(request(&server, "GET", PATH, &headers).0, status, "{known}");
    }
}

#[test]
fn writes_honor_etag_preconditions() {
    let server = TestServer::open();
    let other = "/v3/kv/raw/other";
    for (verb, path, headers, status) in [
        ("PUT", PATH, "", 204),
        ("PUT", PATH, "If-Match: \"7\"\r\n", 204),
        ("PUT", PATH, "If-Match: 7\r\n", 204),
        ("PUT", PATH, "If-Match: \"6\"\r\n", 412),
        ("PUT", PATH, "If-Match: *\r\n", 204),
        ("PUT", other, "If-Match: *\r\n", 412),
        ("PUT", PATH, "If-None-Match: *\r\n", 412),
        ("PUT", other, "If-None-Match: *\r\n", 204),
        ("PUT", PATH, "If-None-Match: \"7\"\r\n", 400),
        ("PUT", PATH, "If-Match: \"7\", \"8\"\r\n", 400),
        ("DELETE", PATH, "If-Match: \"6\"\r\n", 412),
        ("DELETE", PATH, "If-Match: \"7\"\r\n", 204),
        ("DELETE", other, "", 404),
        ("POST", PATH, "", 405),
        ("OPTIONS", PATH, "", 405),
    ] {
        let (got, head, _) = request(&server, verb, path, headers);
        assert_eq!(got, status, "{verb} {path} {headers}");
        assert!(!head.contains("access-control"), "{head}");
    }
    let before = server.count_events("RequestPut");
    let (status, head, _) = request(&server, "PUT", &format!("{PATH}?lease=12"), "");
    assert!(
        status == 204 && head.contains("etag: \"9\"") && head.contains("kv-revision: 9"),
        "{head}"
    );
    assert_eq!(server.count_events("RequestPut"), before + 1);
    let heard = server.heard.lock().expect("not poisoned").clone();
    let last = heard.last().expect("the put");
    assert!(last.contains("value: b\"hello\"") && last.contains("lease: 12"), "{last}");
}

#[test]
fn a_header_that_would_change_the_meaning_of_a_write_is_rejected() {
    let server = TestServer::open();
    for header in [
        "Content-Range: bytes 5-9/10",
        "Range: bytes=0-4",
        "Content-Encoding: gzip",
        "Content-Encoding: identity\r\nContent-Encoding: br",
        "Content-Transfer-Encoding: base64",
        "If-Unmodified-Since: Sat, 01 Jan 2000 00:00:00 GMT",
        "If-Range: \"7\"",
        "X-HTTP-Method-Override: PATCH",
        "Content-MD5: AAAA",
        "Content-Digest: sha-256=:AAAA:",
        "kv-ttl: 5",
    ] {
        for verb in ["PUT", "DELETE"] {
            let (status, _, body) = request(&server, verb, PATH, &format!("{header}\r\n"));
            assert!(
                status == 400 && body.contains("unsupported header"),
                "{verb} {header}: {body}"
            );
        }
    }
    assert_eq!(request(&server, "GET", PATH, "X-HTTP-Method-Override: DELETE\r\n").0, 400);
    let encoded = "Connection: close\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n";
    let response = server.raw(format!("PUT {PATH} HTTP/1.1\r\nHost: x\r\n{encoded}").as_bytes());
    assert!(response.starts_with("HTTP/1.1 400"), "{response}");
    assert_eq!(server.count_events("Request"), 0);
    let harmless = "Content-Encoding: Identity\r\nContent-Type: text/plain\r\nVia: 1.1 proxy\r\n";
    assert_eq!(request(&server, "PUT", PATH, harmless).0, 204);
}

#[test]
fn a_ttl_does_not_begin_before_the_value_has_arrived() {
    let server = TestServer::open();
    let broken = "Connection: close\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\nno chunk\r\n";
    server.raw(format!("PUT {PATH}?ttl=5 HTTP/1.1\r\nHost: x\r\n{broken}").as_bytes());
    assert_eq!(server.count_events("LeaseGrant"), 0);
}

#[test]
fn cross_site_writes_are_rejected() {
    let server = TestServer::open();
    for headers in ["Origin: http://evil\r\n", "Sec-Fetch-Site: cross-site\r\n"] {
        for verb in ["PUT", "DELETE"] {
            assert_eq!(request(&server, verb, PATH, headers).0, 403, "{verb} {headers}");
        }
    }
    assert_eq!(server.count_events("Request"), 0);
    let own = "Origin: http://localhost\r\nSec-Fetch-Site: same-origin\r\n";
    assert_eq!(request(&server, "PUT", PATH, own).0, 204);
}
