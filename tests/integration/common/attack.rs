//! A server under attack, with a well-behaved client that must be unaffected.

use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cored_net::testing::connect_from;
use cored_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use prost::Message;

use super::grpc::frame;
use super::wait::{Deadline, Period, Stopwatch, pace};
use super::{Http, Process, Server, SetOnDrop, is_other_server};

pub const MIB: u64 = 1 << 20;

/// A server, a well-behaved client, and the server's baseline memory use.
pub struct Attack {
    pub server: Server,
    pub other_client: Http,
    pub memory_bytes: u64,
}

impl Attack {
    pub fn new() -> Attack {
        Attack::on(Server::start())
    }

    /// Uses a freshly started server.
    pub fn on(server: Server) -> Attack {
        let mut other_client = server.http();
        for i in 0..200 {
            other_client
                .put(&format!("other/{}", i % 10), "x")
                .expect("a response")
                .expect("accepted");
        }
        let memory_bytes = server.memory_bytes();
        Attack { server, other_client, memory_bytes }
    }

    pub fn port(&self) -> u16 {
        self.server.place.client
    }

    /// Checks that the other client, and a new one, are served as before.
    pub fn assert_others_served(&mut self, what: &str) {
        let put = self.other_client.put("other/k", what);
        let put = put.unwrap_or_else(|e| panic!("{what}: another client lost its connection: {e}"));
        put.unwrap_or_else(|rejection| {
            panic!("{what}: another client's put was rejected: {rejection}")
        });
        assert_eq!(self.other_client.get("other/k").expect("a response").as_deref(), Some(what));
        self.server.assert_serves();
    }

    /// Checks that the server's memory has grown by less than `bytes` since the start of the test.
    pub fn assert_grew_less_than(&self, bytes: u64, what: &str) {
        self.check(self.server.memory_bytes(), bytes, what);
    }

    /// Checks that the server's peak memory exceeded the baseline by less than `bytes`.
    pub fn assert_never_grew_by(&self, bytes: u64, what: &str) {
        self.check(self.server.peak_memory_bytes(), bytes, what);
    }

    fn check(&self, now: u64, bytes: u64, what: &str) {
        let grown = now.saturating_sub(self.memory_bytes);
        println!("{what}: grew by {} KiB to {} MiB", grown >> 10, now / MIB);
        // Skip the check for etcd: with a garbage collector, memory use says little about
        // boundedness.
        assert!(grown < bytes || is_other_server(), "{what}: memory grew by {} MiB", grown / MIB);
    }

    /// Runs `what` while another client repeatedly writes and reads a key on one connection.
    pub fn with_other_client<T>(&self, name: &str, what: impl FnOnce() -> T) -> T {
        let over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| self.run_other_client(name, |_| over.load(Ordering::Relaxed)));
            let _over = SetOnDrop(&over);
            what()
        })
    }

    /// Runs that client for `duration`, and then until it has completed `rounds` in all. The caller
    /// keeps up its attack meanwhile.
    pub fn assert_other_client_completes(&self, name: &str, rounds: usize, duration: Duration) {
        let (period, deadline) = (Period::of(duration), Deadline::start());
        self.run_other_client(name, |completed| {
            deadline.check("another client is served during the attack");
            period.is_over() && completed >= rounds
        });
    }

    /// `is_done` gets the number of completed rounds.
    fn run_other_client(&self, name: &str, is_done: impl Fn(usize) -> bool) {
        let (mut http, mut took) = (Http::connect(self.port()), Vec::new());
        while !is_done(took.len()) {
            let (value, round) = (took.len().to_string(), Stopwatch::start());
            http.put("other/n", &value).expect("a response").expect("accepted");
            assert_eq!(http.get("other/n").expect("a response"), Some(value));
            took.push(round.read());
        }
        took.sort();
        let at = |share: usize| took.get(took.len() * share / 100);
        let (times, p50, p99, last) = (took.len(), at(50), at(99), took.last());
        println!(
            "{name}: another client, {times} puts and gets: p50 {p50:?}, p99 {p99:?}, max {last:?}"
        );
    }
}

/// An HTTP/2 client that opens watch streams and stops reading. Each watcher covers all keys from
/// revision 1, and flow control does not limit the server.
pub struct UnreadWatches {
    socket: TcpStream,
    next_stream: u32,
}

impl UnreadWatches {
    pub fn connect(server: &Server) -> UnreadWatches {
        let mut socket = server.socket();
        let mut hello = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        // The largest windows for a stream (setting 4) and for the connection.
        hello.extend(http2_frame(4, 0, 0, &[0, 4, 0x7f, 0xff, 0xff, 0xff]));
        hello.extend(http2_frame(8, 0, 0, &0x7fff_0000_u32.to_be_bytes()));
        socket.write_all(&hello).expect("sent");
        UnreadWatches { socket, next_stream: 1 }
    }

    pub fn open(&mut self, streams: usize, watchers: usize) {
        let head = call_head("/etcdserverpb.Watch/Watch");
        let all = pb::WatchCreateRequest {
            key: b"\0".to_vec().into(),
            range_end: b"\0".to_vec().into(),
            start_revision: 1,
            ..Default::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(all));
        let create = frame(0, &pb::WatchRequest { request_union }.encode_to_vec());
        for _ in 0..streams {
            let mut frames = http2_frame(1, 4, self.next_stream, &head);
            for _ in 0..watchers {
                frames.extend(http2_frame(0, 0, self.next_stream, &create));
            }
            self.next_stream += 2;
            self.socket.write_all(&frames).expect("sent");
        }
    }

    /// Discards up to 1 MiB of what has arrived.
    pub fn read_some(&mut self) {
        self.socket.set_nonblocking(true).expect("a socket");
        let read = std::io::copy(&mut std::io::Read::take(&self.socket, MIB), &mut std::io::sink());
        assert!(read.err().is_none_or(|e| e.kind() == std::io::ErrorKind::WouldBlock));
    }
}

/// Floods the server with invalid calls whose large header is only a few bytes once
/// HPACK-compressed, until it stops reading. Never reads a response.
pub fn rejected_calls(server: &Server) -> TcpStream {
    let mut socket = server.socket();
    socket.set_write_timeout(Some(Duration::from_secs(1))).expect("a socket");
    let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    frames.extend(http2_frame(4, 0, 0, &[]));
    // A 3,800-byte `content-type` enters the HPACK dynamic table at index 62.
    let head = [b"\x83\x86\x84\x5f\x7f\xd9\x1capplication/grpc+", &[b'x'; 3800 - 17][..]].concat();
    frames.extend(http2_frame(1, 5, 1, &head));
    for stream in (3..1_000_000).step_by(2) {
        frames.extend(http2_frame(1, 5, stream, b"\x83\x86\x84\xbe"));
    }
    assert!(socket.write_all(&frames).is_err(), "the server must eventually stop reading");
    socket
}

/// Sends `count` ranges with a stream window of 0, so that no response can be sent.
pub fn unread_ranges(server: &Server, range: &pb::RangeRequest, count: u32) -> TcpStream {
    let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    frames.extend(http2_frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]));
    for stream in (0..count).map(|at| 2 * at + 1) {
        frames.extend(http2_frame(1, 4, stream, &call_head("/etcdserverpb.KV/Range")));
        frames.extend(http2_frame(0, 1, stream, &frame(0, &range.encode_to_vec())));
    }
    let mut socket = server.socket();
    socket.write_all(&frames).expect("sent");
    socket
}

/// `:method POST`, `:scheme http`, then `:path`, `:authority`, `content-type` and `te` as literals.
pub fn call_head(path: &str) -> Vec<u8> {
    let rest = b"\x01\x01x\x0f\x10\x10application/grpc\0\x02te\x08trailers";
    [&[0x83, 0x86, 0x04, path.len() as u8], path.as_bytes(), rest].concat()
}

pub fn http2_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let len = u32::try_from(payload.len()).expect("short").to_be_bytes();
    let head = [&len[1..], &[kind, flags], &stream.to_be_bytes()].concat();
    [&head, payload].concat()
}

/// Runs `attack` while another client polls the member. Also returns the most CPU time that the
/// member's core used between two of those responses, which other load on the machine does not add to.
/// It is `Duration::MAX` if the member stops responding.
pub fn with_busy_cpu<T>(process: &Process, port: u16, attack: impl FnOnce() -> T) -> (T, Duration) {
    // From another address, because the attacker's own connections have to wait for it.
    let socket = connect_from("127.0.0.2", ([127, 0, 0, 1], port).into());
    let mut http = Http { stream: BufReader::new(socket) };
    with_probed_busy_cpu(process, || http.request("GET", "/version", b"").is_ok(), attack)
}

/// The same for the busiest core, between two calls of `probe`, which returns whether the member has
/// responded.
pub fn with_probed_busy_cpu<T>(
    process: &Process,
    mut probe: impl FnMut() -> bool + Send,
    attack: impl FnOnce() -> T,
) -> (T, Duration) {
    let process = procfs::process::Process::new(process.child.id() as i32).expect("it runs");
    let threads = process.tasks().expect("its threads").flatten();
    let cores: Vec<_> =
        threads.filter(|it| it.stat().is_ok_and(|it| it.comm.starts_with("core-"))).collect();
    assert!(!cores.is_empty(), "a member has a core");
    let cpu_of = |core: &procfs::process::Task| {
        let stat = core.stat().ok()?;
        Some(Duration::from_secs(stat.utime + stat.stime) / procfs::ticks_per_second() as u32)
    };
    let is_over = AtomicBool::new(false);
    let poll = || {
        let mut most = Duration::ZERO;
        while !is_over.load(Ordering::SeqCst) {
            let before: Vec<_> = cores.iter().map(cpu_of).collect();
            pace(Duration::from_millis(5));
            if !probe() {
                return None;
            }
            for (core, before) in cores.iter().zip(before) {
                most = most.max(cpu_of(core)? - before?);
            }
        }
        Some(most)
    };
    std::thread::scope(|scope| {
        let (poller, over) = (scope.spawn(poll), SetOnDrop(&is_over));
        let outcome = attack();
        drop(over);
        (outcome, poller.join().expect("no panic").unwrap_or(Duration::MAX))
    })
}
