//! Blocking DNS lookups of SRV records, which list the members' hosts and ports. Queries the
//! nameservers in `/etc/resolv.conf`, or the one in `CORED_NAMESERVER`.
//!
//! The C library's resolver cannot be pointed at another nameserver.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};

/// Overrides the nameserver, as `IP` or `IP:PORT`.
const VARIABLE: &str = "CORED_NAMESERVER";

/// The C library's limits: the response timeout, attempts per nameserver, and number of
/// nameservers.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
const ROUNDS: usize = 2;
const SERVERS_MAX: usize = 3;

const PORT: u16 = 53;

/// A UDP response is at most 512 bytes, because the query does not use EDNS.
const UDP_BYTES_MAX: usize = 4096;

/// The target of an SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Without a trailing dot.
    pub host: String,
    pub port: u16,
}

/// Why a lookup failed. The texts match Go's.
#[derive(Debug, thiserror::Error)]
#[error("lookup {name} on {server}: {why}")]
pub struct Error {
    name: String,
    server: SocketAddr,
    why: Why,
}

#[derive(Debug, thiserror::Error)]
enum Why {
    #[error("no such host")]
    Missing,
    #[error("server misbehaving")]
    Misbehaves,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Builds an etcd service name: `kind`, such as `etcd-client`, plus the suffixes for TLS and
/// `--discovery-srv-name`.
pub fn service(kind: &str, is_secure: bool, name: &str) -> String {
    let secure = if is_secure { "-ssl" } else { "" };
    let name = if name.is_empty() { String::new() } else { format!("-{name}") };
    format!("{kind}{secure}{name}")
}

/// Looks up the SRV targets of `service` in `domain`, sorted by priority. Targets of equal priority
/// are shuffled by weight.
pub fn lookup(service: &str, domain: &str) -> Result<Vec<Target>, Error> {
    let name = format!("_{service}._tcp.{domain}");
    let system = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let servers = nameservers(&system);
    let mut last = None;
    for full_name in full_names(&name, &system) {
        for server in std::iter::repeat_n(&servers, ROUNDS).flatten().copied() {
            let why = match ask(server, &full_name) {
                Ok(targets) => return Ok(targets),
                Err(why) => why,
            };
            // Another nameserver would give the same response.
            let is_missing = matches!(why, Why::Missing);
            last = Some(Error { name: name.clone(), server, why });
            if is_missing {
                break;
            }
        }
    }
    Err(last.expect("there is a nameserver"))
}

/// Expands `name` as the C library does: with each `search` domain, and as is. The latter comes
/// first if the name has enough dots. `system` is in `/etc/resolv.conf` format.
fn full_names(name: &str, system: &str) -> Vec<String> {
    if let Some(full) = name.strip_suffix('.') {
        return vec![full.to_owned()];
    }
    let (mut domains, mut dots) = (Vec::new(), 1);
    for line in system.lines() {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("search" | "domain") => domains = words.collect(),
            Some("options") => {
                let given = words.find_map(|option| option.strip_prefix("ndots:")?.parse().ok());
                dots = given.unwrap_or(dots);
            }
            _ => {}
        }
    }
    let with = |domain: &str| format!("{name}.{}", domain.trim_end_matches('.'));
    let mut names: Vec<_> = domains.into_iter().map(with).collect();
    let place = if name.matches('.').count() >= dots { 0 } else { names.len() };
    names.insert(place, name.to_owned());
    names
}

fn nameservers(system: &str) -> Vec<SocketAddr> {
    if let Some(server) = std::env::var(VARIABLE).ok().and_then(|text| nameserver(&text)) {
        return vec![server];
    }
    let mut servers = listed(system);
    if servers.is_empty() {
        servers.push((Ipv4Addr::LOCALHOST, PORT).into());
    }
    servers
}

/// Parses the nameservers from text in `/etc/resolv.conf` format.
fn listed(text: &str) -> Vec<SocketAddr> {
    let words = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let servers = words.filter_map(|words| match words[..] {
        ["nameserver", server, ..] => nameserver(server),
        _ => None,
    });
    servers.take(SERVERS_MAX).collect()
}

fn nameserver(text: &str) -> Option<SocketAddr> {
    let ip = text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, PORT));
    ip.or_else(|_| text.parse()).ok()
}

fn ask(server: SocketAddr, name: &str) -> Result<Vec<Target>, Why> {
    let mut id = [0; 2];
    getrandom::fill(&mut id).map_err(io::Error::other)?;
    let id = u16::from_ne_bytes(id);
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let asked = Name::new(name).map_err(|_| Why::Missing)?;
    query.questions.push(Question::new(asked, TYPE::SRV.into(), CLASS::IN.into(), false));
    let query = query.build_bytes_vec().map_err(|_| Why::Missing)?;
    let mut answer = over_udp(server, &query, id)?;
    if parsed(&answer, id).is_some_and(|answer| answer.has_flags(PacketFlag::TRUNCATION)) {
        answer = over_tcp(server, &query)?;
    }
    let answer = parsed(&answer, id).ok_or(Why::Misbehaves)?;
    match answer.rcode() {
        RCODE::NoError => {}
        RCODE::NameError => return Err(Why::Missing),
        _ => return Err(Why::Misbehaves),
    }
    let records = answer.answers.iter().filter_map(|answer| match &answer.rdata {
        RData::SRV(found) => Some(found),
        _ => None,
    });
    let mut found = Vec::new();
    for record in records {
        let target = Target { host: record.target.to_string(), port: record.port };
        found.push((record.priority, turn(record.weight)?, target));
    }
    if found.is_empty() {
        return Err(Why::Missing);
    }
    found.sort_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
    Ok(found.into_iter().map(|(_, _, target)| target).collect())
}

/// A random sort key. A record's chance of getting the lowest is proportional to its weight.
fn turn(weight: u16) -> Result<f64, Why> {
    let mut random = [0; 4];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    let random = (f64::from(u32::from_ne_bytes(random)) + 1.0) / (f64::from(u32::MAX) + 1.0);
    // A weight of 0 gives a very small chance.
    Ok(-random.ln() / f64::from(weight).max(1e-6))
}

/// Returns `None` unless `bytes` is a response to query `id`.
fn parsed(bytes: &[u8], id: u16) -> Option<Packet<'_>> {
    let packet = Packet::parse(bytes).ok()?;
    (packet.id() == id && packet.has_flags(PacketFlag::RESPONSE)).then_some(packet)
}

fn over_udp(server: SocketAddr, query: &[u8], id: u16) -> io::Result<Vec<u8>> {
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    // The kernel then drops packets from other senders.
    socket.connect(server)?;
    socket.send(query)?;
    let until = Instant::now() + ANSWER_WITHIN;
    let mut answer = vec![0; UDP_BYTES_MAX];
    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        socket.set_read_timeout(Some(left))?;
        let len = socket.recv(&mut answer)?;
        // A late response to another query may arrive first.
        if parsed(&answer[..len], id).is_some() {
            answer.truncate(len);
            return Ok(answer);
        }
    }
}

/// Retries a query whose response is too large for UDP. Over TCP, messages are length-prefixed.
fn over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut socket = TcpStream::connect_timeout(&server, ANSWER_WITHIN)?;
    socket.set_read_timeout(Some(ANSWER_WITHIN))?;
    let len = u16::try_from(query.len()).map_err(io::Error::other)?;
    socket.write_all(&[&len.to_be_bytes(), query].concat())?;
    let mut len = [0; 2];
    socket.read_exact(&mut len)?;
    let mut answer = vec![0; u16::from_be_bytes(len).into()];
    socket.read_exact(&mut answer)?;
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use simple_dns::ResourceRecord;
    use simple_dns::rdata::SRV;

    use super::*;

    const NAME: &str = "_etcd-server._tcp.example.test";

    /// The response to `query` with these (priority, weight, port) records.
    fn answer(query: &[u8], records: &[(u16, u16, u16)], rcode: RCODE) -> Packet<'static> {
        let query = Packet::parse(query).expect("a query");
        assert_eq!(query.questions[0].qname.to_string(), NAME);
        let mut reply = Packet::new_reply(query.id());
        reply.set_flags(PacketFlag::RESPONSE);
        *reply.rcode_mut() = rcode;
        for &(priority, weight, port) in records {
            let target = Name::new_unchecked("a.example.test");
            let data = RData::SRV(SRV { priority, weight, port, target });
            reply.answers.push(ResourceRecord::new(Name::new_unchecked(NAME), CLASS::IN, 9, data));
        }
        reply
    }

    /// Queries a nameserver that responds with `reply`. With `is_long`, the records arrive over
    /// TCP.
    fn asked(
        records: &'static [(u16, u16, u16)],
        rcode: RCODE,
        is_long: bool,
    ) -> Result<Vec<u16>, String> {
        let tcp = TcpListener::bind("127.0.0.1:0").expect("a port");
        let server = tcp.local_addr().expect("an address");
        let udp = UdpSocket::bind(server).expect("the same port");
        let serving = std::thread::spawn(move || {
            let mut query = [0; 512];
            let (len, from) = udp.recv_from(&mut query).expect("a query");
            udp.send_to(b"nonsense", from).expect("sent");
            let first = if is_long { &[][..] } else { records };
            let mut reply = answer(&query[..len], first, rcode);
            if is_long {
                reply.set_flags(PacketFlag::TRUNCATION);
            }
            udp.send_to(&reply.build_bytes_vec().expect("a packet"), from).expect("sent");
            if is_long {
                let (mut socket, _) = tcp.accept().expect("a connection");
                let mut again = vec![0; len + 2];
                socket.read_exact(&mut again).expect("the query");
                let reply = answer(&again[2..], records, rcode).build_bytes_vec_compressed();
                let reply = reply.expect("a packet");
                let head = (reply.len() as u16).to_be_bytes();
                socket.write_all(&[&head[..], &reply].concat()).expect("sent");
            }
        });
        let found = ask(server, NAME);
        serving.join().expect("it has answered");
        let found = found.map_err(|why| why.to_string())?;
        assert!(found.iter().all(|target| target.host == "a.example.test"));
        Ok(found.into_iter().map(|target| target.port).collect())
    }

    #[test]
    fn records_come_in_the_order_of_their_priorities() {
        let records = &[(2, 0, 7), (1, 1, 8), (3, 9, 9)];
        for is_long in [false, true] {
            assert_eq!(asked(records, RCODE::NoError, is_long), Ok(vec![8, 7, 9]));
        }
        assert_eq!(asked(&[], RCODE::NoError, false), Err("no such host".to_owned()));
        assert_eq!(asked(&[], RCODE::NameError, false), Err("no such host".to_owned()));
        assert_eq!(asked(&[], RCODE::ServerFailure, false), Err("server misbehaving".to_owned()));
    }

    #[test]
    fn nameservers_are_those_of_the_system() {
        let text = "# nameserver 1.1.1.1\nsearch a b\nnameserver 10.0.0.1 x\nnameserver ::1\nnameserver a\n";
        let servers = listed(text).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(servers, ["10.0.0.1:53", "[::1]:53"]);
        assert_eq!(nameserver("127.0.0.1:5300").map(|server| server.port()), Some(5300));
    }

    #[test]
    fn domains_of_the_search_list_are_tried() {
        let names = |name, system| full_names(name, system).join(" ");
        assert_eq!(names("_a._tcp.b", ""), "_a._tcp.b");
        let system = "search x.test y.test.\noptions timeout:1 ndots:3\n";
        assert_eq!(names("_a._tcp.b", system), "_a._tcp.b.x.test _a._tcp.b.y.test _a._tcp.b");
        assert_eq!(
            names("_a._tcp.b.c", system),
            "_a._tcp.b.c _a._tcp.b.c.x.test _a._tcp.b.c.y.test"
        );
        assert_eq!(names("_a._tcp.b.", system), "_a._tcp.b");
    }

    #[test]
    fn services_have_etcds_names() {
        assert_eq!(service("etcd-client", true, ""), "etcd-client-ssl");
        assert_eq!(service("etcd-server", false, "a"), "etcd-server-a");
    }
}
