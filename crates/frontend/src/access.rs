//! Controls which websites may use the JSON gateway and the HTTP endpoints (`--cors` and
//! `--host-whitelist`). This protects only browser users: other clients can send any header.

use http::header::{HOST, HeaderMap, HeaderValue, ORIGIN};
use http::request::Parts;
use http::{Request, Response, StatusCode};

use super::body::Body;
use super::{cross_site, endpoints};

/// The allow lists. An empty list allows everything.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// `--cors`: origins that may read responses.
    pub origins: Vec<String>,
    /// `--host-whitelist`: this member's host names and addresses.
    pub hosts: Vec<String>,
    /// `--enable-grpc-gateway=false`: nothing is served under `/v3/`.
    pub no_gateway: bool,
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

    /// Whether this is a cross-site request from an origin that `--cors` does not list.
    pub(super) fn is_cross_site(&self, request: &Parts) -> bool {
        let is_named = !self.origins.is_empty() && self.origin(&request.headers).is_some();
        !is_named && cross_site::is_cross_site(&request.headers, &request.uri)
    }

    /// The origin allowed to read the response to a request with these headers, if any.
    pub(super) fn origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if self.origins.is_empty() {
            return Some(HeaderValue::from_static("*"));
        }
        let origin = headers.get(ORIGIN)?;
        let is_allowed = self.origins.iter().any(|allowed| allowed.as_bytes() == origin.as_bytes());
        if is_allowed { Some(origin.clone()) } else { None }
    }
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

    #[test]
    fn only_known_origins_are_allowed() {
        let allowed = |origins: &[&str], origin: Option<&'static str>| {
            let origins = origins.iter().map(|origin| (*origin).to_owned()).collect();
            let origin = origin.map(|origin| (ORIGIN, HeaderValue::from_static(origin)));
            Access { origins, ..Access::default() }.origin(&origin.into_iter().collect())
        };
        let known = "http://a.example:80";
        assert_eq!(allowed(&[], None).expect("all"), "*");
        assert_eq!(allowed(&[known], Some(known)).expect("known"), known);
        assert_eq!(allowed(&[known], Some("http://b.example:80")), None);
        assert_eq!(allowed(&[known], None), None);
    }

    #[test]
    fn a_listed_origin_may_write() {
        let is_foreign = |origins: &[&str]| {
            let origins = origins.iter().map(|origin| (*origin).to_owned()).collect();
            let request = Request::put("http://member:2379/").header(ORIGIN, "http://a.example");
            let (parts, ()) = request.body(()).expect("a request").into_parts();
            Access { origins, ..Access::default() }.is_cross_site(&parts)
        };
        assert!(is_foreign(&[]), "`*` only allows reading responses");
        assert!(is_foreign(&["http://b.example"]));
        assert!(!is_foreign(&["http://b.example", "http://a.example"]));
    }
}
