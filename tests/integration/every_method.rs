//! Attacks every method in every way, without credentials and as a user. The requests are generated
//! from the `.proto` files, so a new method is covered without a change here.

use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use cored_proto::shape::{self, Field, Kind, Shape};
use cored_proto::{Method, etcdserverpb as pb};
use flate2::{Compression, write::GzEncoder};
use prost::encoding::encode_varint;
use tokio::task::JoinSet;

use crate::common::attack::{MIB, with_busy_cpu};
use crate::common::auth::{PASSWORD, call_with_token, enable_for_tenants, error_of, token_of};
use crate::common::cgroup::Cgroup;
use crate::common::cluster::{Cluster, Member};
use crate::common::wait::{Period, Stopwatch, wait_until};
use crate::common::{Http, TIMEOUT, grpc};

/// Just below the default `--max-request-bytes`.
const LARGE_BYTES: usize = 1_400_000;
const LEASE: u64 = 7;
const CONNECTIONS: usize = 4;

/// A member's pools grow with its memory. With this much, shared by the members, those that an
/// attack fills add up to less than `GROWTH_BYTES_MAX`. The compressed calls of one attack alone add
/// up to more than a gigabyte.
const MEMORY_BYTES: u64 = 1536 * MIB;
const GROWTH_BYTES_MAX: u64 = 400 * MIB;

/// How much larger these pools can be if the test may not limit the memory.
const UNLIMITED_POOLS_BYTES: u64 = 256 * MIB;

/// The CPU time that a core may use without responding to another client. Far above a turn's budget.
const BUSY_CPU_MAX: Duration = Duration::from_secs(3);
const FLAGS: [&str; 3] = ["--cores=1", "--bcrypt-cost=4", "--election-timeout=10000"];

/// Many calls never complete, so an attack ends once none has for this long.
const QUIET: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Attack {
    Largest,
    /// With a large unknown field.
    Padded,
    Gzipped,
    /// Empty messages in every field that takes some, recursively.
    Nested,
    /// The last byte is never sent.
    HeldOpen,
    NeverRead,
    Thousands,
}

impl Attack {
    const ALL: [Attack; 7] = {
        use Attack::*;
        [Largest, Padded, Gzipped, Nested, HeldOpen, NeverRead, Thousands]
    };

    fn calls_per_method(self) -> usize {
        match self {
            Attack::Largest | Attack::Padded | Attack::HeldOpen => 4,
            Attack::Gzipped | Attack::Nested | Attack::NeverRead => 16,
            Attack::Thousands => 100,
        }
    }

    fn is_compressed(self) -> bool {
        matches!(self, Attack::Gzipped | Attack::Nested)
    }

    fn body(self, method: Method) -> Bytes {
        // The health service has no shapes. Its requests are one name, like this one.
        let shape = shape::find(method.input()).or(shape::find(Method::RoleGet.input()));
        let shape = shape.expect("a message of the API");
        let message = match self {
            Attack::Largest | Attack::Gzipped | Attack::HeldOpen => {
                filled(shape, &mut { LARGE_BYTES }, 3)
            }
            Attack::Padded => {
                [filled(shape, &mut 0, 3), field(999, &vec![0; LARGE_BYTES])].concat()
            }
            Attack::Nested => nested(shape, LARGE_BYTES),
            Attack::NeverRead | Attack::Thousands => filled(shape, &mut 0, 3),
        };
        if self.is_compressed() {
            let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
            gzip.write_all(&message).expect("in memory");
            return grpc::frame(1, &gzip.finish().expect("in memory"));
        }
        let frame = grpc::frame(0, &message);
        frame.slice(..frame.len() - usize::from(self == Attack::HeldOpen))
    }
}

fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_varint(u64::from(number) << 3 | 2, &mut out);
    encode_varint(content.len() as u64, &mut out);
    out.extend_from_slice(content);
    out
}

/// A message that names user `a`'s keys and lease. Its first text takes all of `padding_bytes`.
fn filled(shape: &Shape, padding_bytes: &mut usize, depth: usize) -> Vec<u8> {
    let (mut out, mut has_choice) = (Vec::new(), false);
    for Field { name, number, oneof, kind, .. } in shape.fields {
        if oneof.is_some() && std::mem::replace(&mut has_choice, true) {
            continue;
        }
        match kind {
            Kind::Bytes if *name == "range_end" => out.extend(field(*number, b"a0")),
            Kind::Bytes | Kind::String => {
                let text = [&b"a/"[..], &vec![b'k'; std::mem::take(padding_bytes)]].concat();
                out.extend(field(*number, &text));
            }
            Kind::Int64 if *name == "lease" => {
                [u64::from(*number) << 3, LEASE].iter().for_each(|it| encode_varint(*it, &mut out));
            }
            Kind::Message(inner) if depth > 0 => {
                out.extend(field(*number, &filled(inner, padding_bytes, depth - 1)));
            }
            _ => {}
        }
    }
    out
}

/// About `bytes` of the last field that takes messages, 100 to a level.
fn nested(shape: &Shape, bytes: usize) -> Vec<u8> {
    let inner = shape.fields.iter().rev().find_map(|field| match field.kind {
        Kind::Message(inner) => Some((field, inner)),
        _ => None,
    });
    let Some((Field { number, repeated, oneof, .. }, inner)) = inner.filter(|_| bytes >= 2) else {
        return Vec::new();
    };
    let copies = if *repeated || oneof.is_none() { (bytes / 4).clamp(1, 100) } else { 1 };
    field(*number, &nested(inner, bytes / copies - 2)).repeat(copies)
}

/// Completes when the call does, or with its response's headers if that is never read.
async fn call(
    connection: h2::client::SendRequest<Bytes>,
    head: http::Request<()>,
    body: Bytes,
    attack: Attack,
) -> Result<impl Sized, h2::Error> {
    let (response, mut request) = connection.ready().await?.send_request(head, false)?;
    request.send_data(body, attack != Attack::HeldOpen)?;
    let mut response = response.await?.into_body();
    while attack != Attack::NeverRead
        && let Some(chunk) = response.data().await
    {
        response.flow_control().release_capacity(chunk?.len())?;
    }
    Ok((request, response))
}

/// Attacks all methods concurrently. Calls `check` while the calls that remain are still open. Returns the
/// member's peak memory in bytes.
async fn run(member: &Member, token: &str, attack: Attack, check: impl FnOnce()) -> u64 {
    let (port, mut connections, mut calls) = (member.place.client, Vec::new(), JoinSet::new());
    for _ in 0..CONNECTIONS {
        let window = if attack == Attack::NeverRead { 0 } else { 1 << 20 };
        connections.push(grpc::connect_with_window(port, window).await.expect("connected"));
    }
    for method in Method::ALL {
        let body = attack.body(*method);
        for connection in connections.iter().cycle().take(attack.calls_per_method()) {
            let mut head = http::Request::post(format!("http://localhost{}", method.path()))
                .header("content-type", "application/grpc")
                .header("grpc-encoding", if attack.is_compressed() { "gzip" } else { "identity" });
            if !token.is_empty() {
                head = head.header("token", token);
            }
            let head = head.body(()).expect("a valid request");
            calls.spawn(call(connection.clone(), head, body.clone(), attack));
        }
    }
    let (mut peak, mut interval, mut unread) = (0, Period::of(Duration::ZERO), Vec::new());
    while let Ok(Some(call)) = tokio::time::timeout(QUIET, calls.join_next()).await {
        unread.push(call);
        if interval.is_over() {
            peak = peak.max(member.process.anonymous_bytes());
            interval = Period::of(Duration::from_millis(10));
        }
    }
    check();
    peak.max(member.process.anonymous_bytes())
}

fn metric(port: u16, name: &str) -> f64 {
    let page = Http::connect(port).request("GET", "/metrics", b"").expect("a page").text();
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.unwrap_or_else(|| panic!("no metric {name}"))
}

/// Runs all attacks against the leader of `cluster`, where user `b` must be served throughout.
fn withstands_all_attacks(cluster: &Cluster, leader: usize, cgroup: Option<&Cgroup>) {
    let (member, port) = (&cluster.members[leader], cluster.ports()[leader]);
    let (attacker, bystander) = (token_of(port, "a"), token_of(port, "b"));
    let grant = pb::LeaseGrantRequest { ttl: 3600, id: LEASE as i64 };
    assert_eq!(error_of(port, &attacker, "Lease/LeaseGrant", &grant), None);
    let elections = || metric(port, "etcd_server_leader_changes_seen_total");
    let (elections_before, bytes_before) = (elections(), member.process.anonymous_bytes());
    let growth_bytes_max = GROWTH_BYTES_MAX + cgroup.map_or(UNLIMITED_POOLS_BYTES, |_| 0);
    for (who, token) in [("no credentials", ""), ("a user", &*attacker)] {
        for attack in Attack::ALL {
            let serves_bystander = || {
                let put = pb::PutRequest { key: "b/k".into(), ..Default::default() };
                let put = || call_with_token::<pb::PutResponse>(port, &bystander, "KV/Put", &put);
                // The helper needs its own runtime.
                let put = std::thread::scope(|scope| scope.spawn(put).join().expect("a response"));
                put.unwrap_or_else(|error| panic!("{who}, {attack:?}: {error:?}"));
            };
            let began = Stopwatch::start();
            let run = async {
                tokio::time::timeout(TIMEOUT, run(member, token, attack, serves_bystander)).await
            };
            let (peak, busy) =
                with_busy_cpu(&member.process, port, || grpc::runtime().block_on(run));
            let grown = peak.expect("ends").saturating_sub(bytes_before);
            let outcome = format!("{who}, {attack:?}: +{} MiB, busy for {busy:?}", grown / MIB);
            println!("{outcome}, in {:?}", began.read());
            // Without credentials, a call holds a few KiB at most.
            let bytes_max = if token.is_empty() { 128 * MIB } else { growth_bytes_max };
            assert!(grown < bytes_max && busy < BUSY_CPU_MAX, "{outcome}");
            assert_eq!(elections(), elections_before, "{outcome}");
        }
    }
}

fn start(count: usize, flags: &[&str], cgroup: Option<&Cgroup>) -> Cluster {
    let flags = |_| FLAGS.iter().chain(flags).map(ToString::to_string).collect();
    Cluster::start_many_with(count, flags, |command| cgroup.iter().for_each(|it| it.add(command)))
}

#[test]
fn no_method_lets_a_client_harm_a_member() {
    let cgroup = Cgroup::with_memory("member", MEMORY_BYTES);
    let cluster = start(3, &[], cgroup.as_ref());
    let leader = cluster.leader(&[0, 1, 2]);
    enable_for_tenants(cluster.ports()[leader]);
    withstands_all_attacks(&cluster, leader, cgroup.as_ref());
}

#[test]
fn no_method_lets_a_client_harm_a_standby() {
    let cgroup = Cgroup::with_memory("standby", MEMORY_BYTES);
    let source = start(1, &[], None);
    enable_for_tenants(source.ports()[0]);
    let follow = format!("--follow=http://127.0.0.1:{}", source.ports()[0]);
    let standby = start(3, &[&follow, &format!("--follow-user=root:{PASSWORD}")], cgroup.as_ref());
    let mut leader = None;
    wait_until("the standby has a leader", || {
        leader =
            standby.ports().iter().position(|port| metric(*port, "etcd_server_is_leader") > 0.0);
        leader.is_some()
    });
    withstands_all_attacks(&standby, leader.expect("found"), cgroup.as_ref());
}
