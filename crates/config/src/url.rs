//! Member URLs (scheme, host and port), parsed as in etcd.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Scheme {
    Http,
    Https,
    Unix,
    Unixs,
}

/// A URL without a path.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Url {
    pub scheme: Scheme,
    /// A host name or IP address (IPv6 without brackets), or the path of a Unix socket.
    pub host: String,
    /// 0 for Unix sockets.
    pub port: u16,
}

impl Url {
    /// Parses and sorts a member's URLs as stored in the membership. `None` if any is invalid.
    pub fn parse_all(texts: &[String]) -> Option<Vec<Url>> {
        let urls = texts.iter().map(|text| parse(text.trim()));
        let mut urls = urls.collect::<Result<Vec<_>, _>>().ok()?;
        urls.sort();
        Some(urls)
    }

    /// Formats URLs as a flag lists them.
    pub fn join(urls: &[Url]) -> String {
        urls.iter().map(Url::to_string).collect::<Vec<_>>().join(",")
    }

    pub fn is_secure(&self) -> bool {
        matches!(self.scheme, Scheme::Https | Scheme::Unixs)
    }

    pub fn has_same_address(&self, other: &Url) -> bool {
        (&self.host, self.port) == (&other.host, other.port)
    }

    pub fn is_local(&self) -> bool {
        matches!(self.scheme, Scheme::Unix | Scheme::Unixs)
    }

    /// The address to listen on, if the host is an IP address or `localhost`. As in etcd,
    /// `localhost` means IPv4.
    pub fn address(&self) -> Option<SocketAddr> {
        let ip = match self.host.as_str() {
            "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
            host => host.parse().ok()?,
        };
        Some(SocketAddr::new(ip, self.port))
    }
}

impl fmt::Display for Url {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Url { scheme, host, port } = self;
        match scheme {
            Scheme::Http | Scheme::Https => {
                let scheme = if *scheme == Scheme::Http { "http" } else { "https" };
                if host.contains(':') {
                    write!(out, "{scheme}://[{host}]:{port}")
                } else {
                    write!(out, "{scheme}://{host}:{port}")
                }
            }
            Scheme::Unix => write!(out, "unix://{host}"),
            Scheme::Unixs => write!(out, "unixs://{host}"),
        }
    }
}

/// Why a URL is invalid. The texts match etcd's.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("parse {0:?}: first path segment in URL cannot contain colon")]
    NoScheme(String),
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    Scheme(String),
    #[error("URL address does not have the form \"host:port\": {0}")]
    HostPort(String),
    #[error("URL must not contain a path: {0}")]
    Path(String),
}

/// Parses a possibly empty, comma-separated URL list, then sorts and deduplicates it as etcd does.
pub(super) fn parse_list(text: &str) -> Result<Vec<Url>, Error> {
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let mut urls = text.split(',').map(|url| parse(url.trim())).collect::<Result<Vec<_>, _>>()?;
    urls.sort();
    urls.dedup();
    Ok(urls)
}

fn parse(text: &str) -> Result<Url, Error> {
    // A socket may also be written as `unix:/path`.
    let socket = || {
        text.split_once(':').filter(|(it, rest)| it.starts_with("unix") && rest.starts_with('/'))
    };
    let Some((scheme, rest)) = text.split_once("://").or_else(socket) else {
        return Err(match text.split_once(':') {
            Some((head, _)) if !head.starts_with(|c: char| c.is_ascii_alphabetic()) => {
                Error::NoScheme(text.to_owned())
            }
            _ => Error::Scheme(text.to_owned()),
        });
    };
    let scheme = match scheme.to_lowercase().as_str() {
        "http" => Scheme::Http,
        "https" => Scheme::Https,
        "unix" => return Ok(Url { scheme: Scheme::Unix, host: rest.to_owned(), port: 0 }),
        "unixs" => return Ok(Url { scheme: Scheme::Unixs, host: rest.to_owned(), port: 0 }),
        _ => return Err(Error::Scheme(text.to_owned())),
    };
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(end);
    let form = || Error::HostPort(text.to_owned());
    let (host, port) = match authority.strip_prefix('[') {
        Some(inner) => inner.split_once("]:").ok_or_else(form)?,
        None => authority.split_once(':').ok_or_else(form)?,
    };
    let port = port.parse().map_err(|_| form())?;
    if !path.is_empty() {
        return Err(Error::Path(text.to_owned()));
    }
    Ok(Url { scheme, host: host.to_owned(), port })
}
