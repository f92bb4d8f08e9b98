//! Opens the client and peer listeners.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::path::Path;

use cored_config::tls::Tls;
use cored_config::{Config, Url};
use cored_frontend::{Listener, Protocols, Security};
use cored_net::tls::Server;
use socket2::{Domain, Socket, Type};

use crate::failure::Failure;
use crate::process::port;

/// The standard library's default backlog. [`Listener`] raises it for clients.
const BACKLOG: i32 = 128;

/// Listens on all client URLs. URLs that differ only in `http` and `https` share a socket.
pub(super) fn listeners(config: &Config) -> Result<Vec<Listener>, Failure> {
    let apart = !config.listen_client_http_urls.is_empty();
    let main = if apart { Protocols::Grpc } else { Protocols::All };
    let mut listeners = Vec::new();
    for (urls, offer) in [
        (&config.listen_client_urls, main),
        (&config.listen_client_http_urls, Protocols::Http),
        (&config.listen_metrics_urls, Protocols::Monitoring),
    ] {
        let mut places: Vec<(&Url, Security)> = Vec::new();
        for url in urls {
            let security = if url.is_secure() { Security::Tls } else { Security::Plain };
            let is_same = |(other, _): &&mut (&Url, _)| other.has_same_address(url);
            match places.iter_mut().find(is_same) {
                Some((_, other)) if *other != security => *other = Security::Either,
                Some(_) => {}
                None => places.push((url, security)),
            }
        }
        for (url, security) in places {
            let listener = if url.is_local() {
                Listener::unix(Path::new(&url.host), offer, security)
            } else {
                let address = url.address().expect("checked with the flags");
                let serves = if offer == Protocols::Monitoring { "metrics" } else { "clients" };
                bind(address, config.reuse_port, serves)
                    .and_then(|socket| Listener::tcp(socket, offer, security))
            };
            listeners.push(listener.map_err(|source| failed(url, source))?);
        }
    }
    Ok(listeners)
}

/// Listens on the peer URLs, using `tls` for `https://` ones. A single member starts without a peer
/// listener if the default port is in use. Unix sockets are skipped, unless they are a cluster
/// member's only URLs. `members` counts those in the identity file: none for a single member.
pub(super) fn listen_for_members(
    config: &Config,
    tls: &Tls,
    members: usize,
) -> Result<Vec<cored_peer::Listener>, Failure> {
    let is_alone = members == 0;
    // After `--force-new-cluster`, the membership contains only this member.
    let may_skip = members <= 1 || !config.listen_peer_urls.iter().all(Url::is_local);
    let listen = |url: &Url| {
        let socket = match url.address() {
            Some(address) => bind(address, config.reuse_port, "peers"),
            None => Err(io::Error::other("members can only connect over TCP")),
        };
        let socket = socket.map_err(|source| failed(url, source))?;
        let tls = if url.is_secure() { Some(Server::open(tls.clone())?) } else { None };
        Ok(cored_peer::Listener { socket, tls })
    };
    let (skipped, urls): (Vec<_>, Vec<_>) =
        config.listen_peer_urls.iter().partition(|url| may_skip && url.is_local());
    for url in skipped {
        tracing::warn!(%url, "not listening on this peer URL: members can only connect over TCP");
    }
    match urls.into_iter().map(listen).collect() {
        Err(failure) if is_alone && !config.has_explicit_peer_urls => {
            tracing::info!(%failure, "no member can join until --listen-peer-urls names a free port");
            Ok(Vec::new())
        }
        listeners => listeners,
    }
}

/// Listens on `address` as Go does: `0.0.0.0` and `[::]` both mean every address of both families,
/// whatever `net.ipv6.bindv6only` says. On a host without IPv6 they mean every IPv4 address.
fn bind(address: SocketAddr, reuse_port: bool, serves: &str) -> io::Result<TcpListener> {
    let listen = |address: SocketAddr| {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        socket.set_reuse_address(true)?;
        if reuse_port {
            socket.set_reuse_port(true)?;
        }
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        let listener = TcpListener::from(socket);
        if address.port() == 0 {
            let address = listener.local_addr()?;
            tracing::info!(%address, serves, "listening on a port that the system has chosen");
        }
        Ok::<_, io::Error>(listener)
    };
    if !address.ip().to_canonical().is_unspecified() {
        return listen(address);
    }
    match listen((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            tracing::info!(%error, %address, "IPv6 is not available; listening on IPv4 only");
            listen((Ipv4Addr::UNSPECIFIED, address.port()).into())
        }
        outcome => outcome,
    }
}

fn failed(url: &Url, source: io::Error) -> Failure {
    let is_taken = source.kind() == io::ErrorKind::AddrInUse;
    let holder = match url.address() {
        Some(address) if is_taken => port::holder(address.port()),
        _ => None,
    };
    Failure::Listen { url: url.to_string(), holder, source }
}
