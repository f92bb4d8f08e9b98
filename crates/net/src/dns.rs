//! Blocking lookups that the C library does not offer: the SRV records that list a cluster's members,
//! and all names of an address. `getnameinfo` returns only one name, but a pod behind two services has
//! two.
//!
//! Queries go to the nameservers in `/etc/resolv.conf`, or to the one in `CORED_NAMESERVER`.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs as _, UdpSocket};
use std::time::{Duration, Instant};

use resolv_conf::Config;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};

/// Overrides the nameserver, as `IP` or `IP:PORT`.
const NAMESERVER_VARIABLE: &str = "CORED_NAMESERVER";

/// The C library's limits: the query timeout, attempts per nameserver, and number of nameservers.
const TIMEOUT_S_MAX: u32 = 30;
const ATTEMPTS_MAX: u32 = 5;
const SERVERS_MAX: usize = 3;

const DNS_PORT: u16 = 53;

const HEADER_BYTES: usize = 12;

/// Size of the receive buffer. Without EDNS, a conforming UDP response has at most 512 bytes.
const UDP_BYTES_MAX: usize = 4096;

/// The host and port in an SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Without a trailing dot.
    pub host: String,
    pub port: u16,
}

/// A failed lookup. The messages are Go's.
#[derive(Debug, thiserror::Error)]
#[error("lookup {name} on {server}: {cause}")]
pub struct Error {
    name: String,
    server: SocketAddr,
    cause: Cause,
}

impl Error {
    pub(crate) fn is_timeout(&self) -> bool {
        // A blocking socket reports its timeout as `WouldBlock`.
        let kinds = [io::ErrorKind::TimedOut, io::ErrorKind::WouldBlock];
        matches!(&self.cause, Cause::Io(error) if kinds.contains(&error.kind()))
    }
}

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error("no such host")]
    NotFound,
    #[error("server misbehaving")]
    BadResponse,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Builds etcd's SRV service name from `kind` (such as `etcd-client`), the suffix for TLS, and
/// `--discovery-srv-name`.
pub fn service(kind: &str, is_secure: bool, name: &str) -> String {
    let secure = if is_secure { "-ssl" } else { "" };
    let name = if name.is_empty() { String::new() } else { format!("-{name}") };
    format!("{kind}{secure}{name}")
}

/// Looks up the targets of `service` in `domain`. They are sorted by priority, and shuffled by
/// weight within a priority (RFC 2782). If every query fails, returns the last error.
pub fn lookup(service: &str, domain: &str) -> Result<Vec<Target>, Error> {
    query_servers(&format!("_{service}._tcp.{domain}"), query_targets)
}

/// Looks up `host:port` with the C library. A final dot makes the name absolute, so the search list
/// does not apply. The C library would not find such a name in `/etc/hosts`, but Go does.
pub fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Some((host, port)) = address.rsplit_once(':')
        && let Some(name) = host.strip_suffix('.')
        && let Ok(port) = port.parse()
        && let Ok(file) = File::open("/etc/hosts")
    {
        let listed = addresses_in_hosts(BufReader::new(file), name);
        if !listed.is_empty() {
            return Ok(listed.into_iter().map(|ip| SocketAddr::new(ip, port)).collect());
        }
    }
    Ok(address.to_socket_addrs()?.collect())
}

/// Looks up all names of `address`, without trailing dots. As in Go, those are the names and aliases in
/// `/etc/hosts` or, if that file has none, the PTR records.
pub fn reverse_lookup(address: IpAddr) -> Result<Vec<String>, Error> {
    let address = address.to_canonical();
    // A container may have no such file.
    if let Ok(file) = File::open("/etc/hosts") {
        let names = names_in_hosts(BufReader::new(file), address);
        if !names.is_empty() {
            return Ok(names);
        }
    }
    query_servers(&reverse_name(address), query_names)
}

fn names_in_hosts(file: impl BufRead, address: IpAddr) -> Vec<String> {
    let own = hosts(file).into_iter().filter(|(listed, _)| listed.to_canonical() == address);
    own.map(|(_, name)| name).collect()
}

fn addresses_in_hosts(file: impl BufRead, name: &str) -> Vec<IpAddr> {
    let own = hosts(file).into_iter().filter(|(_, listed)| listed.eq_ignore_ascii_case(name));
    own.map(|(address, _)| address).collect()
}

/// Each name and alias in a hosts file, without a final dot, after its address.
fn hosts(file: impl BufRead) -> Vec<(IpAddr, String)> {
    let mut found = Vec::new();
    for line in file.split(b'\n').map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line);
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        if let Some(address) = words.next().and_then(|word| word.parse::<IpAddr>().ok()) {
            found.extend(words.map(|name| (address, name.trim_end_matches('.').to_owned())));
        }
    }
    found
}

/// The name of the PTR records of `address`. Its trailing dot turns the search list off.
fn reverse_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa.")
        }
        IpAddr::V6(address) => {
            let digits = format!("{:032x}", address.to_bits());
            let labels: String = digits.chars().rev().flat_map(|digit| [digit, '.']).collect();
            format!("{labels}ip6.arpa.")
        }
    }
}

/// Calls `query` for each expansion of `name` and each nameserver, until it succeeds.
fn query_servers<T>(
    name: &str,
    query: fn(SocketAddr, &str, Duration) -> Result<T, Cause>,
) -> Result<T, Error> {
    // Like the C library, this skips invalid lines.
    let (config, _) =
        Config::parse_with_errors(&std::fs::read("/etc/resolv.conf").unwrap_or_default());
    let servers = nameservers(&config);
    let timeout = Duration::from_secs(config.timeout.clamp(1, TIMEOUT_S_MAX).into());
    let attempts = config.attempts.clamp(1, ATTEMPTS_MAX) as usize;
    let mut last = None;
    for full_name in full_names(name, &config) {
        for server in std::iter::repeat_n(&servers, attempts).flatten().copied() {
            let cause = match query(server, &full_name, timeout) {
                Ok(found) => return Ok(found),
                Err(cause) => cause,
            };
            // If the name does not exist, skip the other nameservers, which would say the same.
            let is_not_found = matches!(cause, Cause::NotFound);
            last = Some(Error { name: name.to_owned(), server, cause });
            if is_not_found {
                break;
            }
        }
    }
    Err(last.expect("there is a nameserver"))
}

/// Expands `name` with each domain of the search list, like the C library. The name itself is tried
/// first if it has at least `ndots` dots, and last otherwise.
fn full_names(name: &str, config: &Config) -> Vec<String> {
    if let Some(full) = name.strip_suffix('.') {
        return vec![full.to_owned()];
    }
    let with = |domain: &String| format!("{name}.{}", domain.trim_end_matches('.'));
    let mut names: Vec<_> = config.get_last_search_or_domain().map(with).collect();
    let is_first = name.matches('.').count() >= config.ndots as usize;
    names.insert(if is_first { 0 } else { names.len() }, name.to_owned());
    names
}

fn nameservers(config: &Config) -> Vec<SocketAddr> {
    if let Some(server) = std::env::var(NAMESERVER_VARIABLE).ok().and_then(|text| nameserver(&text))
    {
        return vec![server];
    }
    if config.nameservers.is_empty() {
        return vec![(Ipv4Addr::LOCALHOST, DNS_PORT).into()];
    }
    let listed = config.nameservers.iter().take(SERVERS_MAX);
    listed.map(|ip| SocketAddr::new(ip.into(), DNS_PORT)).collect()
}

fn nameserver(text: &str) -> Option<SocketAddr> {
    let ip = text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, DNS_PORT));
    ip.or_else(|_| text.parse()).ok()
}

fn query_targets(server: SocketAddr, name: &str, timeout: Duration) -> Result<Vec<Target>, Cause> {
    let mut found = Vec::new();
    for record in query_records(server, name, TYPE::SRV, timeout)? {
        if let RData::SRV(record) = record {
            let target = Target { host: record.target.to_string(), port: record.port };
            found.push((record.priority, weighted_sort_key(record.weight)?, target));
        }
    }
    found.sort_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
    Ok(found.into_iter().map(|(_, _, target)| target).collect())
}

fn query_names(server: SocketAddr, name: &str, timeout: Duration) -> Result<Vec<String>, Cause> {
    let mut names = Vec::new();
    for record in query_records(server, name, TYPE::PTR, timeout)? {
        if let RData::PTR(record) = record {
            names.push(record.0.to_string());
        }
    }
    Ok(names)
}

/// Returns the records of this `kind`, of which there is at least one. The response may also have the
/// CNAME records that lead to them.
fn query_records(
    server: SocketAddr,
    name: &str,
    kind: TYPE,
    timeout: Duration,
) -> Result<Vec<RData<'static>>, Cause> {
    let id = getrandom::u32().map_err(io::Error::other)? as u16;
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new(name).map_err(|_| Cause::NotFound)?;
    query.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));
    let query = query.build_bytes_vec().map_err(|_| Cause::NotFound)?;
    let mut response = over_udp(server, &query, id, timeout)?;
    if is_truncated(&response, id) {
        response = over_tcp(server, &query, timeout)?;
    }
    let response = parse_response(&response, id).ok_or(Cause::BadResponse)?;
    match response.rcode() {
        RCODE::NoError => {}
        RCODE::NameError => return Err(Cause::NotFound),
        _ => return Err(Cause::BadResponse),
    }
    let records = response.answers.into_iter().map(|record| record.rdata.into_owned());
    let records: Vec<_> = records.filter(|record| record.type_code() == kind).collect();
    if records.is_empty() { Err(Cause::NotFound) } else { Ok(records) }
}

/// Returns a random sort key for a weighted shuffle: a record's chance of having the lowest key is
/// proportional to its weight.
fn weighted_sort_key(weight: u16) -> Result<f64, Cause> {
    let random = getrandom::u32().map_err(io::Error::other)?;
    let random = (f64::from(random) + 1.0) / (f64::from(u32::MAX) + 1.0);
    // A weight of 0 gives a very small chance.
    Ok(-random.ln() / f64::from(weight).max(1e-6))
}

/// Parses a packet. Returns `None` unless it is a valid response to query `id`.
fn parse_response(bytes: &[u8], id: u16) -> Option<Packet<'_>> {
    let packet = Packet::parse(bytes).ok()?;
    (packet.id() == id && packet.has_flags(PacketFlag::RESPONSE)).then_some(packet)
}

/// Reads only the header, because a truncated response may end in the middle of a record.
fn is_truncated(bytes: &[u8], id: u16) -> bool {
    let flags = PacketFlag::RESPONSE | PacketFlag::TRUNCATION;
    bytes.len() >= HEADER_BYTES
        && header_buffer::id_unchecked(bytes) == id
        && header_buffer::has_flags_unchecked(bytes, flags)
}

fn over_udp(server: SocketAddr, query: &[u8], id: u16, timeout: Duration) -> io::Result<Vec<u8>> {
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    // A connected socket only receives packets from this server.
    socket.connect(server)?;
    socket.send(query)?;
    let deadline = Instant::now() + timeout;
    let mut response = vec![0; UDP_BYTES_MAX];
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        socket.set_read_timeout(Some(remaining))?;
        let len = match socket.recv(&mut response) {
            // That is how a blocking socket reports its timeout.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            received => received?,
        };
        // Skip malformed packets and late responses to other queries.
        if is_truncated(&response[..len], id) || parse_response(&response[..len], id).is_some() {
            response.truncate(len);
            return Ok(response);
        }
    }
}

/// Retries a query whose UDP response was truncated. Over TCP, messages have a length prefix.
fn over_tcp(server: SocketAddr, query: &[u8], timeout: Duration) -> io::Result<Vec<u8>> {
    let mut socket = TcpStream::connect_timeout(&server, timeout)?;
    socket.set_read_timeout(Some(timeout))?;
    let len = u16::try_from(query.len()).map_err(io::Error::other)?;
    socket.write_all(&[&len.to_be_bytes(), query].concat())?;
    let mut len = [0; 2];
    socket.read_exact(&mut len)?;
    let mut response = vec![0; u16::from_be_bytes(len).into()];
    socket.read_exact(&mut response)?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use simple_dns::ResourceRecord;
    use simple_dns::rdata::{CNAME, PTR, SRV};

    use super::*;

    const NAME: &str = "_etcd-server._tcp.example.test";
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Builds a response to `query`. Each record is a priority, a weight and a port.
    fn response(query: &[u8], records: &[(u16, u16, u16)], rcode: RCODE) -> Packet<'static> {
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

    /// Queries a fake nameserver and returns the ports. With `is_truncated`, the records are only
    /// sent over TCP.
    fn query_fake_server(
        records: &'static [(u16, u16, u16)],
        rcode: RCODE,
        is_truncated: bool,
    ) -> Result<Vec<u16>, String> {
        let tcp = TcpListener::bind("127.0.0.1:0").expect("a port");
        let server = tcp.local_addr().expect("an address");
        let udp = UdpSocket::bind(server).expect("the same port");
        let serving = std::thread::spawn(move || {
            let mut query = [0; 512];
            let (len, from) = udp.recv_from(&mut query).expect("a query");
            udp.send_to(b"malformed", from).expect("sent");
            let first = if is_truncated { &[][..] } else { records };
            let mut reply = response(&query[..len], first, rcode);
            if is_truncated {
                reply.set_flags(PacketFlag::TRUNCATION);
            }
            udp.send_to(&reply.build_bytes_vec().expect("a packet"), from).expect("sent");
            if is_truncated {
                let (mut socket, _) = tcp.accept().expect("a connection");
                let mut again = vec![0; len + 2];
                socket.read_exact(&mut again).expect("the query");
                let reply = response(&again[2..], records, rcode).build_bytes_vec_compressed();
                let reply = reply.expect("a packet");
                let head = (reply.len() as u16).to_be_bytes();
                socket.write_all(&[&head[..], &reply].concat()).expect("sent");
            }
        });
        let found = query_targets(server, NAME, TIMEOUT);
        serving.join().expect("the server does not panic");
        let found = found.map_err(|cause| cause.to_string())?;
        assert!(found.iter().all(|target| target.host == "a.example.test"));
        Ok(found.into_iter().map(|target| target.port).collect())
    }

    #[test]
    fn records_are_sorted_by_priority() {
        let records = &[(2, 0, 7), (1, 1, 8), (3, 9, 9)];
        for is_truncated in [false, true] {
            assert_eq!(query_fake_server(records, RCODE::NoError, is_truncated), Ok(vec![8, 7, 9]));
        }
        assert_eq!(query_fake_server(&[], RCODE::NoError, false), Err("no such host".to_owned()));
        assert_eq!(query_fake_server(&[], RCODE::NameError, false), Err("no such host".to_owned()));
        assert_eq!(
            query_fake_server(&[], RCODE::ServerFailure, false),
            Err("server misbehaving".to_owned())
        );
    }

    #[test]
    fn all_ptr_records_are_returned_although_the_udp_response_ends_within_one() {
        let tcp = TcpListener::bind("127.0.0.1:0").expect("a port");
        let server = tcp.local_addr().expect("an address");
        let udp = UdpSocket::bind(server).expect("the same port");
        let names: Vec<String> = (0..40).map(|at| format!("pod.service-{at}.test")).collect();
        let serve = || {
            let mut query = [0; 512];
            let (len, from) = udp.recv_from(&mut query).expect("a query");
            let mut reply = Packet::parse(&query[..len]).expect("a query").into_reply();
            let alias = RData::CNAME(CNAME(Name::new_unchecked("delegated.test")));
            let records = names.iter().map(|name| RData::PTR(PTR(Name::new_unchecked(name))));
            for data in [alias].into_iter().chain(records) {
                let owner = reply.questions[0].qname.clone();
                reply.answers.push(ResourceRecord::new(owner, CLASS::IN, 9, data));
            }
            let whole = reply.build_bytes_vec().expect("a packet");
            reply.set_flags(PacketFlag::TRUNCATION);
            udp.send_to(&reply.build_bytes_vec().expect("a packet")[..512], from).expect("sent");
            let (mut socket, _) = tcp.accept().expect("a connection");
            socket.read_exact(&mut vec![0; len + 2]).expect("the query");
            let head = (whole.len() as u16).to_be_bytes();
            socket.write_all(&[&head[..], &whole].concat()).expect("sent");
        };
        std::thread::scope(|scope| {
            scope.spawn(serve);
            assert_eq!(
                query_names(server, "1.0.0.10.in-addr.arpa", TIMEOUT).expect("found"),
                names
            );
        });
    }

    #[test]
    fn an_address_has_the_names_and_aliases_of_all_its_lines_in_hosts() {
        let hosts = "10.0.0.1 a b. # c\n10.0.0.10 d\n# 10.0.0.1 e\n::ffff:10.0.0.1\tf\n0::0:1 g\n";
        let names = |address: &str| names_in_hosts(hosts.as_bytes(), address.parse().expect("one"));
        assert_eq!(names("10.0.0.1"), ["a", "b", "f"]);
        assert_eq!(names("::1"), ["g"]);
        assert_eq!(addresses_in_hosts(hosts.as_bytes(), "B"), [IpAddr::from([10, 0, 0, 1])]);
    }

    #[test]
    fn reverse_names_have_the_digits_in_reverse_order() {
        let name = |address: &str| reverse_name(address.parse().expect("an address"));
        assert_eq!(name("10.1.2.3"), "3.2.1.10.in-addr.arpa.");
        assert_eq!(
            name("2001:db8::1a"),
            format!("a.1.{}8.b.d.0.1.0.0.2.ip6.arpa.", "0.".repeat(22))
        );
    }

    #[test]
    fn nameservers_are_read_from_resolv_conf() {
        let text = "# nameserver 1.1.1.1\nsearch a b\nnameserver 10.0.0.1 x\nnameserver ::1\nnameserver a\n";
        let (config, _) = Config::parse_with_errors(text.as_bytes());
        let servers = nameservers(&config).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(servers, ["10.0.0.1:53", "[::1]:53"]);
        assert_eq!(nameserver("127.0.0.1:5300").map(|server| server.port()), Some(5300));
    }

    #[test]
    fn a_silent_nameserver_is_a_timeout() {
        let silent = UdpSocket::bind("127.0.0.1:0").expect("a port");
        let server = silent.local_addr().expect("an address");
        let cause = query_names(server, NAME, Duration::from_millis(10)).expect_err("no response");
        assert!(Error { name: NAME.to_owned(), server, cause }.is_timeout());
    }

    #[test]
    fn domains_of_the_search_list_are_tried() {
        let names = |name: &str, resolv_conf: &str| {
            full_names(name, &Config::parse(resolv_conf).expect("valid")).join(" ")
        };
        assert_eq!(names("_a._tcp.b", ""), "_a._tcp.b");
        let resolv_conf = "search x.test y.test.\noptions timeout:1 ndots:3\n";
        assert_eq!(names("_a._tcp.b", resolv_conf), "_a._tcp.b.x.test _a._tcp.b.y.test _a._tcp.b");
        assert_eq!(
            names("_a._tcp.b.c", resolv_conf),
            "_a._tcp.b.c _a._tcp.b.c.x.test _a._tcp.b.c.y.test"
        );
        assert_eq!(names("_a._tcp.b.", resolv_conf), "_a._tcp.b");
    }

    #[test]
    fn services_have_etcds_names() {
        assert_eq!(service("etcd-client", true, ""), "etcd-client-ssl");
        assert_eq!(service("etcd-server", false, "a"), "etcd-server-a");
    }
}
