//! Opens one connection to a member's URLs, up to the hellos.

use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_handshake::Hello;

use super::error::{Cause, Error};
use super::socket::Connection;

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
        if matches!(error.cause(), Cause::Exit) || !matches!(last.cause(), Cause::Exit) {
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
        let addresses = match authority.to_socket_addrs() {
            Ok(addresses) => addresses,
            Err(error) => {
                fail(error.into());
                continue;
            }
        };
        resolved(addresses.as_slice());
        let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
        for address in addresses {
            let socket =
                TcpStream::connect_timeout(&address, Duration::from_millis(timeouts.connect_ms));
            let opened = socket.and_then(|socket| Connection::new(socket, None, timeouts));
            match opened.map_err(Error::from).and_then(|it| handshake(it, host, tls, own)) {
                Ok(connection) => return Ok(connection),
                Err(Error::Io(error)) if is_disconnect(&error) => fail(Error::Closed),
                Err(error) => fail(error),
            }
        }
    }
    Err(last)
}

fn handshake(
    mut connection: Connection,
    host: &str,
    tls: Option<&Tls>,
    own: &Hello,
) -> Result<(Connection, Hello), Error> {
    if let Some(tls) = tls {
        connection.secure(tls, host)?;
    }
    let theirs = connection.exchange_hellos(own)?;
    Ok((connection, theirs))
}

fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

#[cfg(test)]
mod tests {
    use cored_handshake::Kind;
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
