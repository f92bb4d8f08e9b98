//! The members that the search runs against, and how the cost of one input is measured.

use std::io::BufReader;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use cored_net::testing::connect_from;
use cored_proto::authpb::{Permission, permission::Type};
use cored_proto::etcdserverpb as pb;
use cored_random::Random;
use h2::client::SendRequest;
use prost::Message;
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::input::{self, Call, Input, LEASE, Region};
use crate::common::attack::with_probed_busy_cpu;
use crate::common::auth::{self, PASSWORD};
use crate::common::cgroup::Cgroup;
use crate::common::cluster::{Cluster, LONG_ELECTION_TIMEOUT, Member};
use crate::common::http::b64;
use crate::common::wait::pace;
use crate::common::{Http, SetOnDrop, grpc};

/// A request that is served in slices may take much longer, and is then cancelled.
const CALL_TIME: Duration = Duration::from_millis(250);

/// A watch never completes, so it counts as served once it has been silent for this long.
const QUIET: Duration = Duration::from_millis(20);

/// A user gets one permission for this many keys of the store, up to `PERMISSIONS_MAX`.
const KEYS_PER_PERMISSION: usize = 20;
const PERMISSIONS_MAX: usize = 5000;

const MOVED: &str = "moves keys to another lane";

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Setup {
    OneCore,
    ManyPermissions,
    SeveralCores,
    ThreeMembers,
}

impl Setup {
    pub fn members(self) -> usize {
        if self == Setup::ThreeMembers { 3 } else { 1 }
    }

    fn cores(self) -> usize {
        if self == Setup::SeveralCores { 3 } else { 1 }
    }
}

/// The highest of any member.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    /// The CPU time for which a core served no other client.
    pub busy: Duration,
    /// The peak growth of the resident memory, without mapped files.
    pub bytes: u64,
}

pub struct Target {
    setup: Setup,
    cluster: Cluster,
    pub regions: Vec<Region>,
    /// The client port of a follower, if there is one.
    port: u16,
    /// Empty without authentication.
    root_token: String,
    attacker: Attacker,
}

/// Sends all inputs through one connection, unless the member closes it.
struct Attacker {
    runtime: Runtime,
    connection: Option<SendRequest<Bytes>>,
    token: String,
}

impl Target {
    pub fn new(
        setup: Setup,
        random: &mut Random,
        keys_max: usize,
        cgroup: Option<&Cgroup>,
    ) -> Target {
        let flags = |_| {
            let quota = "--quota-backend-bytes=8589934592".to_owned();
            let cores = format!("--cores={}", setup.cores());
            let mut flags = vec![cores, quota, LONG_ELECTION_TIMEOUT.to_owned()];
            if setup == Setup::SeveralCores {
                flags.push("--min-shards=2".to_owned());
                // Moves are logged only at this level.
                flags.push("--log-level=debug".to_owned());
            }
            flags
        };
        let cluster = Cluster::start_many_with(setup.members(), flags, |command| {
            if let Some(cgroup) = cgroup {
                cgroup.add(command);
            }
        });
        let members: Vec<usize> = (0..setup.members()).collect();
        let port = cluster.ports()[(cluster.leader(&members) + 1) % members.len()];
        let attacker =
            Attacker { runtime: grpc::runtime(), connection: None, token: String::new() };
        let regions = Region::generate(random, keys_max);
        let mut target =
            Target { setup, cluster, regions, port, root_token: String::new(), attacker };
        // Two versions of each key, and in half of the stores the older ones are in a checkpoint.
        target.repair();
        if random.coin() {
            let path = "Maintenance/Defragment";
            target.call::<pb::DefragmentResponse>(path, &pb::DefragmentRequest {});
        }
        target.regions.iter().for_each(|region| target.fill(region));
        match setup {
            Setup::ManyPermissions => target.add_user(keys_max / KEYS_PER_PERMISSION),
            Setup::SeveralCores => target.await_move(),
            Setup::OneCore | Setup::ThreeMembers => {}
        }
        target
    }

    /// Enables authentication. The attacker may use all regions, and `keys` single keys beside them.
    fn add_user(&mut self, keys: usize) {
        auth::add_user(self.port, "", "root", PASSWORD, "root");
        auth::add_role(self.port, "", "many", Type::Readwrite, "a", "y");
        for number in 0..keys.min(PERMISSIONS_MAX) {
            let key = format!("{}/{number:06}", ["A", "y"][number % 2]).into();
            let perm_type = Type::Readwrite as i32;
            let perm = Some(Permission { perm_type, key, range_end: Bytes::new() });
            let grant = pb::AuthRoleGrantPermissionRequest { name: "many".into(), perm };
            self.call::<pb::AuthRoleGrantPermissionResponse>("Auth/RoleGrantPermission", &grant);
        }
        auth::add_user(self.port, "", "many", PASSWORD, "many");
        self.call::<pb::AuthEnableResponse>("Auth/AuthEnable", &pb::AuthEnableRequest {});
        self.root_token = auth::token_of(self.port, "root");
        self.attacker.token = auth::token_of(self.port, "many");
    }

    /// Waits until the balancer has given a part of the keys to another core.
    fn await_move(&self) {
        let output = &self.cluster.members[0].process.output;
        assert!(output.wait_for(MOVED, 0), "{}", output.text());
    }

    fn call<A: Message + Default>(&self, method: &str, request: &impl Message) -> A {
        let response = auth::call_with_token(self.port, &self.root_token, method, request);
        response.expect("the member serves others")
    }

    fn fill(&self, region: &Region) {
        for txn in region.puts() {
            self.call::<pb::TxnResponse>("KV/Txn", &txn);
        }
    }

    /// Restores what an input has deleted, and returns the current revision.
    fn repair(&self) -> i64 {
        let grant = pb::LeaseGrantRequest { id: LEASE, ttl: 100_000 };
        // It usually exists.
        auth::error_of(self.port, &self.root_token, "Lease/LeaseGrant", &grant);
        let mut revision = 0;
        for region in &self.regions {
            let counted: pb::RangeResponse = self.call("KV/Range", &region.count());
            revision = counted.header.expect("a header").revision;
            if (counted.count as usize) < region.keys.div_ceil(2) {
                self.fill(region);
            }
        }
        revision
    }

    pub fn measure(&mut self, input: &Input) -> Cost {
        let calls = input.calls(&self.regions, self.repair());
        let is_over = &AtomicBool::new(false);
        let setup = self.setup;
        thread::scope(|scope| {
            let over = SetOnDrop(is_over);
            let mut observers = Vec::new();
            for member in &self.cluster.members {
                observers.push(scope.spawn(move || observe(setup, member, is_over)));
            }
            self.attacker.send(self.port, calls);
            // The members may still be working for the cancelled calls.
            auth::error_of(self.port, &self.root_token, "KV/Txn", &input::barrier());
            drop(over);
            let mut most = Cost::default();
            for observer in observers {
                let cost = observer.join().expect("no panic");
                most = Cost { busy: most.busy.max(cost.busy), bytes: most.bytes.max(cost.bytes) };
            }
            most
        })
    }
}

/// Measures a member until `is_over` is set.
fn observe(setup: Setup, member: &Member, is_over: &AtomicBool) -> Cost {
    let process = procfs::process::Process::new(member.process.child.id() as i32).expect("it runs");
    let anonymous_bytes = || Some(process.status().ok()?.rssanon? << 10);
    let before_bytes = anonymous_bytes().unwrap_or(0);
    // From another address, because the attacker's own connections have to wait for it.
    let socket = connect_from("127.0.0.2", ([127, 0, 0, 1], member.place.client).into());
    let mut http = Http { stream: BufReader::new(socket) };
    let all = json!({ "key": b64("\0"), "range_end": b64("\0"), "count_only": true });
    let probe = || match setup {
        // Every shard takes part in a count.
        Setup::SeveralCores => http.call("/v3/kv/range", &all).is_ok(),
        _ => http.request("GET", "/version", b"").is_ok(),
    };
    let (peak_bytes, busy) = with_probed_busy_cpu(&member.process, probe, || {
        let mut peak_bytes = before_bytes;
        while !is_over.load(Relaxed) {
            pace(Duration::from_millis(5));
            peak_bytes = peak_bytes.max(anonymous_bytes().unwrap_or(0));
        }
        peak_bytes
    });
    Cost { busy, bytes: peak_bytes - before_bytes }
}

impl Attacker {
    fn send(&mut self, port: u16, calls: Vec<Call>) {
        self.runtime.block_on(async {
            let connection = match self.connection.take() {
                Some(connection) => connection,
                None => grpc::connect(port).await.expect("connected"),
            };
            send(&connection, &self.token, calls).await;
            // This also sends the cancellations of the unfinished calls.
            let status = Call::of("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {});
            let status = discard(connection.clone(), self.token.clone(), status, Arc::default());
            if let Ok(Ok(())) = timeout(CALL_TIME, status).await {
                self.connection = Some(connection);
            }
        });
    }
}

/// Opens the watch streams, makes the other calls concurrently, and discards all responses.
async fn send(connection: &SendRequest<Bytes>, token: &str, calls: Vec<Call>) {
    let (watches, others): (Vec<_>, _) = calls.into_iter().partition(|call| call.is_stream);
    let received = Arc::new(Notify::new());
    let start = |calls: Vec<Call>| -> JoinSet<_> {
        let call = |it| discard(connection.clone(), token.to_owned(), it, Arc::clone(&received));
        calls.into_iter().map(call).collect()
    };
    let mut streams = start(watches);
    let has_watches = !streams.is_empty();
    let quiet =
        || async { while has_watches && timeout(QUIET, received.notified()).await.is_ok() {} };
    let _ = timeout(CALL_TIME, quiet()).await;
    let mut unary = start(others);
    let _ = timeout(CALL_TIME, async {
        while unary.join_next().await.is_some() {}
        quiet().await;
    })
    .await;
    unary.shutdown().await;
    streams.shutdown().await;
}

async fn discard(
    connection: SendRequest<Bytes>,
    token: String,
    Call { path, body, is_stream }: Call,
    received: Arc<Notify>,
) -> Result<(), h2::Error> {
    let mut head = http::Request::post(format!("http://localhost{path}"));
    if !token.is_empty() {
        head = head.header("token", token);
    }
    let head = head.header("content-type", "application/grpc").body(()).expect("a valid request");
    let (response, mut request) = connection.ready().await?.send_request(head, false)?;
    request.send_data(body, !is_stream)?;
    let mut response = response.await?.into_body();
    while let Some(chunk) = response.data().await {
        response.flow_control().release_capacity(chunk?.len())?;
        received.notify_one();
    }
    Ok(())
}
