//! Opens one connection to a member's URLs, up to the hellos.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_handshake::{Hello, Kind};
use cored_net::tls::{Check, Purpose};

use super::error::{Cause, Error};
use super::socket::Connection;

/// How much of an HTTP response is searched for etcd's header.
const RESPONSE_BYTES_MAX: u64 = 4096;

/// A process that joins or creates a cluster gives up after a failure, so it retries here while the other
/// side waits for DNS. Each attempt takes a second, and a query without a response takes ten by default.
const UNCHECKED_RETRIES: usize = 11;

/// Connects to the first of `urls` that works, and [exchanges hellos](Connection::exchange_hellos).
/// Calls `resolved` with each URL's addresses.
pub(super) fn connect(
    urls: &[String],
    own: &Hello,
    tls: &Tls,
    timeouts: Timeouts,
    resolved: &dyn Fn(&[SocketAddr]),
) -> Result<(Connection, Hello), Error> {
    let mut last = Error::Io(io::ErrorKind::AddrNotAvailable.into());
    // An address that is never reachable from here must not hide that another one has rejected us.
    let mut fail = |error: Error| {
        let rank = |error: &Error| (error.is_rejection(), error.cause() == Cause::Exit);
        if rank(&error) >= rank(&last) {
            last = error;
        }
    };
    for url in urls {
        let (authority, tls) = match url.split_once("://") {
            Some(("http", authority)) => (authority, None),
            Some(("https", authority)) => (authority, Some(tls)),
            _ => {
                fail(io::Error::other(format!("{url} is not an http:// or https:// URL")).into());
                continue;
            }
        };
        let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
        let addresses = match authority.to_socket_addrs() {
            Ok(addresses) => addresses,
            Err(source) => {
                fail(Error::Lookup { host: host.to_owned(), source });
                continue;
            }
        };
        resolved(addresses.as_slice());
        let own_pair = tls.and_then(|tls| tls.client_pair.as_ref().or(tls.pair.as_ref()));
        for address in addresses {
            let greet = || -> Result<(Connection, Hello), Error> {
                let mut connection = open(address, host, tls, timeouts)?;
                let theirs = connection.exchange_hellos(own)?;
                Ok((connection, theirs))
            };
            let is_etcd =
                || open(address, host, tls, timeouts).is_ok_and(|it| is_etcd(it, authority));
            let mut greeted = greet();
            let retries =
                if matches!(own.kind, Kind::Join | Kind::Init) { UNCHECKED_RETRIES } else { 0 };
            for _ in 0..retries {
                if !matches!(greeted, Err(Error::SourceAddress(Check::SourceLookup, _))) {
                    break;
                }
                greeted = greet();
            }
            match greeted {
                Ok(greeted) => return Ok(greeted),
                Err(Error::Io(error)) if is_disconnect(&error) => fail(Error::Closed),
                Err(Error::Http) if is_etcd() => fail(Error::Etcd),
                Err(error) => fail(error.explain(own_pair, Purpose::Client)),
            }
        }
    }
    Err(last)
}

fn open(
    address: SocketAddr,
    host: &str,
    tls: Option<&Tls>,
    timeouts: Timeouts,
) -> Result<Connection, Error> {
    let socket = TcpStream::connect_timeout(&address, Duration::from_millis(timeouts.connect_ms))?;
    let mut connection = Connection::new(socket, None, timeouts)?;
    if let Some(tls) = tls {
        connection.secure(tls, host)?;
    }
    Ok(connection)
}

/// Asks an HTTP server for its members, as a joining etcd does. Only etcd's peer port responds with a
/// cluster ID. `/version` would prove nothing, because the client port of cored serves it too.
fn is_etcd(mut connection: Connection, authority: &str) -> bool {
    let request = format!("GET /members HTTP/1.0\r\nHost: {authority}\r\n\r\n");
    if connection.write_all(request.as_bytes()).is_err() {
        return false;
    }
    let mut response = Vec::new();
    // What has arrived before an error still counts.
    let _ = connection.take(RESPONSE_BYTES_MAX).read_to_end(&mut response);
    String::from_utf8_lossy(&response).to_lowercase().contains("\r\nx-etcd-cluster-id:")
}

fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

#[cfg(test)]
mod tests {
    use cored_store::cluster::Members;

    use super::*;

    #[test]
    fn a_closed_port_is_reported_although_a_later_url_is_unusable() {
        let members =
            Members { cluster_id: 1, own_id: 1, directory_id: 1, configuration: <_>::default() };
        let own = cored_handshake::Greeter::new(&members, 1, 1).hello(2, Kind::Core(0));
        let urls = ["http://127.0.0.1:1", "http://no-port"].map(String::from);
        let failed = connect(&urls, &own, &Tls::default(), Timeouts::default(), &|_| {}).err();
        assert!(matches!(failed.map(|error| error.cause()), Some(Cause::Exit)));
    }
}
