//! Detects cross-site requests: those that a browser makes on behalf of another site's page. That
//! page may be hostile, and the browser can reach members that the page's author cannot: on the
//! user's machine, behind a firewall, or with the user's certificate.
//!
//! The JSON gateway allows these requests, as etcd does with its default `--cors=*`. They are
//! rejected wherever they would give a page more power than it has against etcd, e.g. if they use
//! the browser's client certificate.

use http::header::{HOST, ORIGIN};
use http::{HeaderMap, Uri};

/// Whether the request is cross-site. Non-browser clients send neither of the headers used here.
pub(super) fn is_cross_site(headers: &HeaderMap, uri: &Uri) -> bool {
    let header = |name| headers.get(name).map(http::HeaderValue::as_bytes);
    // Only newer browsers send this, and only to trusted hosts such as localhost.
    if let Some(relation) = header("sec-fetch-site") {
        return !matches!(relation, b"same-origin" | b"none");
    }
    let Some(origin) = header(ORIGIN.as_str()) else { return false };
    let authority = uri.authority().map(|authority| authority.as_str().as_bytes());
    let host = header(HOST.as_str()).or(authority);
    let name = origin.windows(3).position(|text| text == b"://").map(|at| &origin[at + 3..]);
    // A page with an opaque origin sends `null`.
    !matches!((name, host), (Some(name), Some(host)) if name.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cross_site_browser_requests_are_flagged() {
        for (headers, foreign) in [
            (&[][..], false),
            (&[("sec-fetch-site", "none")], false),
            (&[("sec-fetch-site", "same-origin"), ("origin", "http://proxy")], false),
            (&[("sec-fetch-site", "same-site")], true),
            (&[("sec-fetch-site", "cross-site")], true),
            (&[("host", "a:2379"), ("origin", "http://a:2379")], false),
            (&[("host", "a:2379"), ("origin", "https://A:2379")], false),
            (&[("host", "a:2379"), ("origin", "http://a")], true),
            (&[("host", "a:2379"), ("origin", "http://b:2379")], true),
            (&[("host", "a:2379"), ("origin", "null")], true),
            (&[("origin", "http://x")], false),
            (&[("origin", "http://y")], true),
        ] {
            let request = http::Request::put("http://x/v3/kv/raw/a");
            let add = |request: http::request::Builder, (name, value): &(&str, &str)| {
                request.header(*name, *value)
            };
            let request = headers.iter().fold(request, add).body(()).expect("a request");
            assert_eq!(is_cross_site(request.headers(), request.uri()), foreign, "{headers:?}");
        }
    }
}
