//! Controls which websites may use the JSON gateway and the HTTP endpoints (`--cors` and
//! `--host-whitelist`). A hostile page can make a browser send requests to members that its author
//! cannot reach: on the user's machine, behind a firewall, or with the user's certificate. CORS
//! headers only hide the response, so such a request must be rejected before it has an effect.
//!
//! This protects only browser users: other clients can send any header.

use std::net::IpAddr;

use http::header::{HOST, HeaderMap, HeaderValue, ORIGIN};
use http::{Method as Verb, Request, Response, StatusCode};

use super::body::Body;
use super::endpoints;

/// The allow lists.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// `--cors`: the origins whose pages may send requests, or `*` for all.
    pub origins: Vec<String>,
    /// `--host-whitelist`: this member's host names and addresses. Empty allows all.
    pub hosts: Vec<String>,
    /// The hosts of `--advertise-client-urls`.
    pub own_hosts: Vec<String>,
    /// `--enable-grpc-gateway=false`: nothing is served under `/v3/`.
    pub no_gateway: bool,
}

/// What a connection tells about its client.
#[derive(Clone, Copy, Default)]
pub(super) struct Sender {
    pub(super) is_loopback: bool,
    pub(super) has_certificate: bool,
}

impl Access {
    /// Rejects a plaintext request for an unlisted host. It may come from another server's page
    /// whose host name now resolves to this member (DNS rebinding, CVE-2018-5702).
    pub(super) fn rejection<B>(&self, request: &Request<B>) -> Option<Response<Body>> {
        if self.hosts.is_empty() {
            return None;
        }
        let named = request.headers().get(HOST).and_then(|host| host.to_str().ok());
        let authority = request.uri().authority().map(http::uri::Authority::as_str);
        let host = host_of(authority.or(named).unwrap_or_default());
        if self.hosts.iter().any(|allowed| allowed == host) {
            return None;
        }
        // The response echoes the host, so truncate it to the maximum length of a DNS name.
        let host = &host[..host.floor_char_boundary(255)];
        tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
        let text = format!(
            "\ncored received your request, but the Host header was unrecognized.\n\n\
             To fix this, choose one of the following options:\n\
             - Enable TLS, then any HTTPS request will be allowed.\n\
             - Add the hostname you want to use to the whitelist in settings.\n  \
             - e.g. cored --host-whitelist {host:?}\n\n\
             This requirement has been added to help prevent \"DNS Rebinding\" attacks (CVE-2018-5702).\n\n"
        );
        Some(endpoints::text(StatusCode::MISDIRECTED_REQUEST, text))
    }

    /// Whether a request for `path` is served. That of another site's page needs a listed origin,
    /// unless the user has followed a link.
    pub(super) fn allows<B>(&self, request: &Request<B>, path: &str, sender: Sender) -> bool {
        let headers = request.headers();
        let is_foreign = is_cross_site(request) || sender.is_loopback && self.is_rebound(headers);
        // As in CORS, `*` does not extend to credentials that the browser adds by itself.
        let is_listed = self.lists(headers) || self.lists_all() && !sender.has_certificate;
        !is_foreign || is_listed || is_link(request, path)
    }

    /// The origin allowed to read the response to a request with these headers, if any.
    pub(super) fn origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if self.lists_all() {
            return Some(HeaderValue::from_static("*"));
        }
        if self.lists(headers) { headers.get(ORIGIN).cloned() } else { None }
    }

    fn lists_all(&self) -> bool {
        self.origins.iter().any(|listed| listed == "*")
    }

    fn lists(&self, headers: &HeaderMap) -> bool {
        let Some(origin) = text(headers, ORIGIN.as_str()) else { return false };
        let origin = without_default_port(origin);
        let mut listed = self.origins.iter().filter(|listed| *listed != "*");
        listed.any(|listed| without_default_port(listed).eq_ignore_ascii_case(origin))
    }

    /// Whether the page was loaded without TLS, under a name that anyone may control. Its owner can
    /// make that name resolve to this machine, and the browser then takes the member for the page's
    /// own server (DNS rebinding). Only a local client is known to have no need for such a name.
    fn is_rebound(&self, headers: &HeaderMap) -> bool {
        let origin = text(headers, ORIGIN.as_str()).unwrap_or_default();
        let Some(authority) = origin.strip_prefix("http://") else { return false };
        let host = host_of(authority);
        let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let is_localhost = host == "localhost" || host.ends_with(".localhost");
        let mut known = self.hosts.iter().chain(&self.own_hosts);
        !(is_address || is_localhost || known.any(|known| known.eq_ignore_ascii_case(host)))
    }
}

/// Whether a browser has sent the request for a page of another origin. Other clients send neither
/// of the headers used here.
fn is_cross_site<B>(request: &Request<B>) -> bool {
    let header = |name| request.headers().get(name).map(HeaderValue::as_bytes);
    // Browsers send this only over TLS and to localhost.
    if let Some(relation) = header("sec-fetch-site") {
        return !matches!(relation, b"same-origin" | b"none");
    }
    let Some(origin) = header(ORIGIN.as_str()) else { return false };
    let authority = request.uri().authority().map(|authority| authority.as_str().as_bytes());
    let host = header(HOST.as_str()).or(authority);
    let name = origin.windows(3).position(|text| text == b"://").map(|at| &origin[at + 3..]);
    // A page with an opaque origin sends `null`.
    !matches!((name, host), (Some(name), Some(host)) if name.eq_ignore_ascii_case(host))
}

/// Whether the browser opens the web UI, or a page to which monitoring tools link, in a window.
fn is_link<B>(request: &Request<B>, path: &str) -> bool {
    let headers = request.headers();
    request.method() == Verb::GET
        && text(headers, "sec-fetch-mode") == Some("navigate")
        && matches!(text(headers, "sec-fetch-dest"), None | Some("document"))
        && (matches!(path, "/" | "/version") || endpoints::is_monitoring(path))
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// `--cors` requires a port, but browsers omit the scheme's default.
fn without_default_port(origin: &str) -> &str {
    let port = if origin.starts_with("https:") { ":443" } else { ":80" };
    origin.strip_suffix(port).unwrap_or(origin)
}

fn host_of(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, _)) if host.starts_with('[') && host.ends_with(']') => &host[1..host.len() - 1],
        Some((host, _)) if !host.contains([':', '[']) => host,
        _ => authority,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_hosts_are_served() {
        let status = |hosts: &[&str], host: &str| {
            let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
            let access = Access { hosts, ..Access::default() };
            let request = Request::get("/health").header(HOST, host).body(()).expect("a request");
            access.rejection(&request).map_or(200, |rejection| rejection.status().as_u16())
        };
        assert_eq!(status(&[], "anything"), 200);
        for host in ["a.example", "a.example:2379", "[::1]:2379"] {
            assert_eq!(status(&["a.example", "::1"], host), 200, "{host}");
        }
        for host in ["b.example:2379", "", "a.example:1:2", "x.a.example"] {
            assert_eq!(status(&["a.example", "::1"], host), 421, "{host}");
        }
    }

    #[test]
    fn a_rejection_truncates_the_echoed_host() {
        let access = Access { hosts: vec!["a.example".to_owned()], ..Access::default() };
        let request = Request::get("/").header(HOST, "x".repeat(5000)).body(()).expect("a request");
        let rejection = access.rejection(&request).expect("an unknown host");
        assert!(http_body::Body::size_hint(rejection.body()).exact().expect("a text") < 1000);
    }

    fn listing(origins: &[&str]) -> Access {
        let origins = origins.iter().map(|origin| (*origin).to_owned()).collect();
        Access { origins, ..Access::default() }
    }

    fn post(headers: &[(&str, &str)]) -> Request<()> {
        let mut request = Request::post("http://x/");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).expect("a request")
    }

    #[test]
    fn only_listed_origins_may_read_responses() {
        let allowed = |origins: &[&str], headers: &[(&str, &str)]| {
            listing(origins).origin(post(headers).headers())
        };
        let known = "http://a.example:81";
        assert_eq!(allowed(&[], &[("origin", known)]), None);
        assert_eq!(allowed(&["*"], &[]).expect("all"), "*");
        assert_eq!(allowed(&[known], &[("origin", known)]).expect("known"), known);
        assert_eq!(allowed(&[known], &[("origin", "http://b.example:81")]), None);
        assert_eq!(allowed(&[known], &[]), None);
    }

    #[test]
    fn only_cross_site_browser_requests_are_rejected() {
        for (headers, is_allowed) in [
            (&[][..], true),
            (&[("sec-fetch-site", "none")], true),
            (&[("sec-fetch-site", "same-origin"), ("origin", "https://proxy")], true),
            (&[("sec-fetch-site", "same-site")], false),
            (&[("sec-fetch-site", "cross-site")], false),
            (&[("host", "a:2379"), ("origin", "http://a:2379")], true),
            (&[("host", "a:2379"), ("origin", "https://A:2379")], true),
            (&[("host", "a:2379"), ("origin", "http://a")], false),
            (&[("host", "a:2379"), ("origin", "http://b:2379")], false),
            (&[("host", "a:2379"), ("origin", "null")], false),
            (&[("origin", "http://x")], true),
            (&[("origin", "http://y")], false),
        ] {
            let allows = listing(&[]).allows(&post(headers), "/", Sender::default());
            assert_eq!(allows, is_allowed, "{headers:?}");
        }
    }

    #[test]
    fn a_listed_origin_is_served() {
        let allows = |origins: &[&str], has_certificate| {
            let sender = Sender { has_certificate, is_loopback: true };
            listing(origins).allows(&post(&[("origin", "https://a.example")]), "/", sender)
        };
        assert!(allows(&["http://b.example:80", "https://A.example:443"], true));
        assert!(!allows(&["http://a.example:80", "https://a.example:80"], false));
        assert!(allows(&["*"], false));
        assert!(!allows(&["*"], true), "the certificate needs an origin that is named");
    }

    #[test]
    fn a_local_browser_must_use_a_name_that_cannot_be_rebound() {
        let access = Access { own_hosts: vec!["member".to_owned()], ..Access::default() };
        let allows = |host: &str, is_loopback| {
            let request = post(&[("host", host), ("origin", &format!("http://{host}"))]);
            access.allows(&request, "/", Sender { is_loopback, has_certificate: false })
        };
        for host in ["localhost:1", "a.localhost", "127.0.0.1:1", "[::1]:1", "[::1]", "member:1"] {
            assert!(allows(host, true), "{host}");
        }
        for host in ["evil.example:1", "localhost.example", "127.0.0.1.example:1"] {
            assert!(!allows(host, true) && allows(host, false), "{host}");
        }
    }
}
