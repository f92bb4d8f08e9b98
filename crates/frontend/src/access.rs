//! Controls which websites may use the JSON gateway and the HTTP endpoints (`--cors` and
//! `--host-whitelist`). A hostile page can make a browser send requests to members that its author
//! cannot reach: on the user's machine, behind a firewall, or with the user's certificate. CORS
//! headers only hide the response, so such a request must be rejected before it has an effect.
//!
//! A page has two ways to do that. It can name the member in a cross-site request, which the browser
//! marks as such. Or its author makes the page's own host name resolve to the member (*DNS rebinding*,
//! CVE-2018-5702). The browser then takes the member for the page's server, and only the `Host` header
//! shows the difference. With TLS, the member's certificate rules that out.
//!
//! This protects only browser users: other clients can send any header.

use std::net::IpAddr;

use http::header::{ACCEPT_LANGUAGE, HOST, HeaderMap, HeaderValue, ORIGIN, USER_AGENT};
use http::{Method as Verb, Request};

use super::endpoints;

/// The allow lists.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// `--cors`: the origins whose pages may send requests, or `*` for all.
    pub origins: Vec<String>,
    /// `--host-whitelist`: the only hosts that are served without TLS, or `*` for all.
    pub hosts: Vec<String>,
    /// Whether `hosts` applies with TLS too, because it would otherwise restrict nobody.
    pub checks_hosts_with_tls: bool,
    /// The names that this member knows as its own, which apply if `hosts` is empty.
    pub own_hosts: Vec<String>,
    /// `--enable-grpc-gateway=false`: nothing is served under `/v3/`.
    pub no_gateway: bool,
}

/// What a connection tells about its client.
#[derive(Clone, Copy, Default)]
pub(super) struct Sender {
    /// Whether both ends of the connection have loopback addresses.
    pub(super) is_loopback: bool,
    /// Whether it has connected to one of `--listen-metrics-urls`.
    pub(super) is_monitoring: bool,
    pub(super) has_certificate: bool,
}

impl Access {
    /// Returns why a request for `path` is rejected, if its host may have been rebound.
    pub(super) fn rejection<B>(
        &self,
        request: &Request<B>,
        path: &str,
        sender: Sender,
    ) -> Option<String> {
        let authority = match (request.uri().authority(), request.headers().get(HOST)) {
            (Some(authority), _) => authority.as_str(),
            (None, Some(host)) => host.to_str().unwrap_or("host.invalid"),
            (None, None) => "",
        };
        if self.serves(authority, request, path, sender) {
            return None;
        }
        let host = host_of(authority);
        // The response echoes the host, so truncate it to the maximum length of a DNS name.
        let host = &host[..host.floor_char_boundary(255)];
        tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
        let enable_tls = if self.checks_hosts_with_tls {
            ""
        } else {
            "- Enable TLS, then any HTTPS request will be allowed.\n"
        };
        Some(format!(
            "\ncored received your request, but the Host header was unrecognized.\n\n\
             To fix this, choose one of the following options:\n\
             {enable_tls}\
             - Add the hostname you want to use to the whitelist in settings.\n  \
             - e.g. cored --host-whitelist {host:?}\n  \
             - Only the listed names and addresses are then served, or all with '*'.\n\n\
             This requirement has been added to help prevent \"DNS Rebinding\" attacks (CVE-2018-5702).\n\n"
        ))
    }

    /// Whether a request for `path` is checked for its host although it has come with TLS. Probes and
    /// scrapers use addresses that the list cannot know.
    pub(super) fn checks_secure(&self, path: &str, sender: Sender) -> bool {
        self.checks_hosts_with_tls && !sender.is_monitoring && !is_public(path)
    }

    fn serves<B>(&self, authority: &str, request: &Request<B>, path: &str, sender: Sender) -> bool {
        let host = host_of(authority);
        if self.hosts.iter().any(|listed| listed == "*" || listed.eq_ignore_ascii_case(host)) {
            return true;
        }
        // As in etcd, the list does not restrict the metrics listeners.
        if !self.hosts.is_empty() && !sender.is_monitoring {
            return false;
        }
        if self.is_own(host) || is_health_check(path) {
            return true;
        }
        if sender.is_loopback {
            // A word without a dot or a port is not a website's name. nginx, for example, sends the
            // name of its `upstream` block, and HAProxy's health checks send no host at all.
            return !authority.contains(['.', ':']) && !is_from_plaintext_page(request);
        }
        // Other machines use names that the member cannot know, such as that of a load balancer.
        let is_trusted_origin = self.lists(request.headers()) || self.lists_all();
        !is_from_plaintext_page(request) || is_trusted_origin || is_public(path)
    }

    /// Whether `host` is an address or a name of this member, which no website can have.
    fn is_own(&self, host: &str) -> bool {
        let host = host.trim_end_matches('.');
        let top_level = host.rsplit('.').next().unwrap_or_default();
        let is_same = |own: &String| own.trim_end_matches('.').eq_ignore_ascii_case(host);
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || top_level.eq_ignore_ascii_case("localhost")
            || self.own_hosts.iter().any(is_same)
    }

    /// Whether a request for `path` is served. That of another site's page needs a listed origin,
    /// unless the user has followed a link.
    pub(super) fn allows<B>(&self, request: &Request<B>, path: &str, sender: Sender) -> bool {
        let headers = request.headers();
        // As in CORS, `*` does not extend to credentials that the browser adds by itself.
        let is_listed = self.lists(headers) || self.lists_all() && !sender.has_certificate;
        !is_cross_site(request) || is_listed || is_link(request, path)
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
}

/// Whether a browser has sent the request to an `http://` URL, and not to a proxy that terminates TLS.
/// A page can neither remove the headers that show this, nor add those that rule it out.
fn is_from_plaintext_page<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    // Browsers send these only over TLS and to localhost. Node's `fetch` always sends the second.
    if headers.contains_key("sec-fetch-site") || headers.contains_key("sec-fetch-mode") {
        return false;
    }
    if !matches!(*request.method(), Verb::GET | Verb::HEAD) {
        // The origin's scheme proves nothing here: an `https` page may submit a form to `http://`.
        return headers.contains_key(ORIGIN);
    }
    // This is a WebSocket, which an `https` page can open only with TLS.
    if text(headers, ORIGIN.as_str()).is_some_and(|origin| origin.starts_with("https://")) {
        return false;
    }
    // A `GET` of the page's own origin has no `Origin`, while WebSocket libraries send one. Some
    // browsers let a page replace `User-Agent`, but `Accept-Language` is present in any case.
    let agent = text(headers, USER_AGENT.as_str()).unwrap_or_default();
    headers.contains_key(ACCEPT_LANGUAGE) || agent.starts_with("Mozilla/")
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
        && (path == "/" || is_public(path))
}

/// Whether the page needs no credentials, and shows no keys.
fn is_public(path: &str) -> bool {
    path == "/version" || endpoints::is_monitoring(path)
}

/// Whether the page only says if the member works. Load balancers and probes ask for that under names
/// that the member cannot know, also through a proxy on loopback.
fn is_health_check(path: &str) -> bool {
    // `/livez` and `/readyz` have a page for each of their checks.
    path == "/health" || matches!(path.split('/').nth(1), Some("livez" | "readyz"))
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

    const LOCAL: Sender =
        Sender { is_loopback: true, is_monitoring: false, has_certificate: false };
    const REMOTE: Sender = Sender { is_loopback: false, ..LOCAL };

    /// `line` is a method and a path.
    fn serves(access: &Access, sender: Sender, line: &str, headers: &[(&str, &str)]) -> bool {
        let (verb, path) = line.split_once(' ').expect("two words");
        let mut request = Request::builder().method(verb).uri(path);
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        access.rejection(&request.body(()).expect("a request"), path, sender).is_none()
    }

    fn whitelisting(hosts: &[&str]) -> Access {
        Access { hosts: hosts.iter().map(|host| (*host).to_owned()).collect(), ..Access::default() }
    }

    #[test]
    fn with_a_whitelist_only_its_hosts_are_served() {
        let access = whitelisting(&["a.example", "::1"]);
        for sender in [LOCAL, REMOTE] {
            for host in ["a.example", "A.example:2379", "[::1]:2379"] {
                assert!(serves(&access, sender, "GET /health", &[("host", host)]), "{host}");
            }
            for host in ["b.example:2379", "", "a.example:1:2", "x.a.example", "localhost"] {
                let host = [("host", host)];
                assert!(!serves(&access, sender, "GET /health", &host), "{host:?}");
                assert!(serves(&whitelisting(&["*"]), sender, "GET /health", &host));
            }
        }
        let scraper = Sender { is_monitoring: true, ..LOCAL };
        for (host, expected) in [("127.0.0.1:1", true), ("a.example", true), ("b.example", false)] {
            assert_eq!(serves(&access, scraper, "GET /metrics", &[("host", host)]), expected);
        }
    }

    #[test]
    fn loopback_serves_only_the_members_own_names() {
        let access = Access { own_hosts: vec!["member.example".to_owned()], ..listing(&["*"]) };
        let serves = |headers: &[(&str, &str)]| serves(&access, LOCAL, "GET /version", headers);
        for host in ["LocalHost.:1", "a.localhost", "10.0.0.1:1", "[::1]", "Member.example.:1"] {
            assert!(serves(&[("host", host), ("accept-language", "en")]), "{host}");
        }
        for host in ["a.example", "a:1", "a.", "localhost.example", "127.0.0.1.example:1", "é"] {
            assert!(!serves(&[("host", host)]), "{host}");
        }
        assert!(serves(&[]) && serves(&[("host", "upstream")]));
        assert!(!serves(&[("host", "upstream"), ("accept-language", "en")]));
    }

    #[test]
    fn only_the_health_checks_are_served_on_loopback_under_any_name() {
        let headers = [("host", "a.example:1"), ("user-agent", "Mozilla/5.0")];
        let serves = |path| serves(&Access::default(), LOCAL, &format!("GET {path}"), &headers);
        for path in ["/health", "/livez", "/readyz", "/readyz/data_corruption"] {
            assert!(serves(path), "{path}");
        }
        for path in ["/", "/health/conditions", "/metrics", "/livezz", "/v3/kv/raw/livez"] {
            assert!(!serves(path), "{path}");
        }
    }

    #[test]
    fn other_machines_may_use_any_name_except_from_a_plaintext_page() {
        let browser = ("user-agent", "Mozilla/5.0");
        let plain = ("origin", "http://a.example");
        let secure = ("origin", "https://a.example");
        for (line, headers, expected) in [
            ("POST /v3/kv/put", &[][..], true),
            ("POST /v3/kv/put", &[browser], true),
            ("POST /v3/kv/put", &[plain], false),
            ("POST /v3/kv/put", &[secure], false),
            ("POST /v3/kv/put", &[secure, ("sec-fetch-site", "same-origin")], true),
            ("POST /v3/kv/put", &[("origin", "http://listed.example")], true),
            ("DELETE /v3/kv/raw/a", &[plain], false),
            ("GET /v3/kv/raw/a", &[], true),
            ("GET /v3/kv/raw/a", &[browser], false),
            ("HEAD /v3/kv/raw/a", &[("user-agent", "curl"), ("accept-language", "")], false),
            ("GET /v3/kv/raw/a", &[("accept-language", "*"), ("sec-fetch-mode", "cors")], true),
            ("GET /v3/watch", &[plain], true),
            ("GET /v3/watch", &[plain, browser], false),
            ("GET /v3/watch", &[secure, browser], true),
            ("GET /debug/vars", &[browser], false),
            ("GET /metrics", &[browser], true),
        ] {
            let headers = [headers, &[("host", "a.example")]].concat();
            let access = listing(&["http://listed.example:80"]);
            assert_eq!(serves(&access, REMOTE, line, &headers), expected, "{line} {headers:?}");
        }
    }

    #[test]
    fn a_rejection_truncates_the_echoed_host() {
        let request = Request::get("/").header(HOST, "x".repeat(5000)).body(()).expect("a request");
        let rejection = whitelisting(&["a.example"]).rejection(&request, "/", REMOTE);
        assert!(rejection.expect("an unknown host").len() < 1000);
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
            let sender = Sender { has_certificate, ..Sender::default() };
            listing(origins).allows(&post(&[("origin", "https://a.example")]), "/", sender)
        };
        assert!(allows(&["http://b.example:80", "https://A.example:443"], true));
        assert!(!allows(&["http://a.example:80", "https://a.example:80"], false));
        assert!(allows(&["*"], false));
        assert!(!allows(&["*"], true), "the certificate needs an origin that is named");
    }
}
