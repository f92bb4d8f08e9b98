//! Searches for the requests that block a core for longest, or take the most memory. It starts from
//! single random operations on a generated store, keeps the most expensive inputs, and mutates and
//! combines them. Both costs are measured from outside, so they include work that nothing meters.
//!
//! ```sh
//! CORED_TEST_BINARY=target/release/cored CORED_SEARCH_SECONDS=3600 CORED_SEARCH_KEYS=300000 \
//!   CORED_SEARCH_SEED=$RANDOM cargo test --test integration expensive_inputs:: -- --nocapture
//! ```

mod input;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_random::Random;
use prost::Message;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::common::attack::{MIB, with_busy_cpu};
use crate::common::cgroup::Cgroup;
use crate::common::wait::{Period, pace};
use crate::common::{Server, SetOnDrop, count, grpc};
use input::{Call, Input, LEASE, Region, TXN};

/// An unoptimized member must stay within these too.
const BUSY_MAX: Duration = Duration::from_secs(5);
const GROWTH_BYTES_MAX: u64 = 512 * MIB;

/// A request that is served in slices may take much longer, and is then cancelled.
const CALL_TIME: Duration = Duration::from_millis(250);

/// A watch never completes, so it counts as served once it has been silent for this long.
const QUIET: Duration = Duration::from_millis(20);

/// The inputs that run on one generated store.
const ROUND_INPUTS: usize = 250;

#[derive(Clone, Copy, Debug)]
struct Cost {
    /// The CPU time for which the core served no other client.
    busy: Duration,
    /// The peak growth of the resident memory, without mapped files.
    bytes: u64,
}

struct Target {
    server: Server,
    regions: Vec<Region>,
}

impl Target {
    fn new(random: &mut Random, keys_max: usize, cgroup: Option<&Cgroup>) -> Target {
        let server = Server::start_with(|command| {
            command.args(["--cores=1", "--quota-backend-bytes=8589934592"]);
            cgroup.iter().for_each(|it| it.add(command));
        });
        let target = Target { server, regions: Region::generate(random, keys_max) };
        // Two versions of each key, and in half of the stores the older ones are in a checkpoint.
        target.repair();
        if random.coin() {
            let path = "/etcdserverpb.Maintenance/Defragment";
            target.call::<pb::DefragmentResponse>(path, &pb::DefragmentRequest {});
        }
        target.regions.iter().for_each(|region| target.fill(region));
        target
    }

    fn call<A: Message + Default>(&self, path: &str, request: &impl Message) -> A {
        grpc::unary(self.server.port(), path, request).expect("the member serves others")
    }

    fn fill(&self, region: &Region) {
        region.puts().for_each(|txn| _ = self.call::<pb::TxnResponse>(TXN, &txn));
    }

    /// Restores what an input has deleted, and returns the current revision.
    fn repair(&self) -> i64 {
        let grant = pb::LeaseGrantRequest { id: LEASE, ttl: 100_000 };
        let path = "/etcdserverpb.Lease/LeaseGrant";
        // It usually exists.
        let _ = grpc::unary::<pb::LeaseGrantResponse>(self.server.port(), path, &grant);
        let mut revision = 0;
        for region in &self.regions {
            let counted: pb::RangeResponse = self.call("/etcdserverpb.KV/Range", &region.count());
            revision = counted.header.expect("a header").revision;
            if (counted.count as usize) < region.keys.div_ceil(2) {
                self.fill(region);
            }
        }
        revision
    }

    fn measure(&self, input: &Input) -> Cost {
        let (server, calls) = (&self.server, input.calls(&self.regions, self.repair()));
        let process = procfs::process::Process::new(server.process.child.id() as i32);
        let process = process.expect("it runs");
        let anonymous_bytes = || Some(process.status().ok()?.rssanon? << 10);
        let (before, is_over) = (anonymous_bytes().unwrap_or(0), AtomicBool::new(false));
        let sample = || {
            pace(Duration::from_millis(5));
            anonymous_bytes().filter(|_| !is_over.load(Relaxed))
        };
        std::thread::scope(|scope| {
            let (peak, over) =
                (scope.spawn(|| std::iter::from_fn(sample).max()), SetOnDrop(&is_over));
            let ((), busy) = with_busy_cpu(&server.process, server.port(), || {
                grpc::runtime().block_on(send(server.port(), calls));
                // The member may still be working for the cancelled calls.
                let _ = grpc::unary::<pb::TxnResponse>(server.port(), TXN, &input::barrier());
            });
            drop(over);
            let peak = peak.join().expect("no panic").unwrap_or(0);
            Cost { busy, bytes: peak.saturating_sub(before) }
        })
    }
}

/// Opens the watch streams, makes the other calls concurrently, and discards all responses.
async fn send(port: u16, calls: Vec<Call>) {
    let connection = grpc::connect(port).await.expect("connected");
    let (watches, others): (Vec<_>, _) = calls.into_iter().partition(|call| call.is_stream);
    let (mut streams, mut unary) = (JoinSet::new(), JoinSet::new());
    let received = Arc::new(Notify::new());
    let start = |call| discard(connection.clone(), call, Arc::clone(&received));
    let has_watches = watches.into_iter().map(|call| streams.spawn(start(call))).count() > 0;
    let quiet =
        || async { while has_watches && timeout(QUIET, received.notified()).await.is_ok() {} };
    let _ = timeout(CALL_TIME, quiet()).await;
    others.into_iter().for_each(|call| _ = unary.spawn(start(call)));
    let _ = timeout(CALL_TIME, async {
        unary.join_all().await;
        quiet().await;
    })
    .await;
}

async fn discard(
    connection: h2::client::SendRequest<Bytes>,
    Call { path, body, is_stream }: Call,
    received: Arc<Notify>,
) -> Result<(), h2::Error> {
    let head = http::Request::post(format!("http://localhost{path}"));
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

/// For each combination of operations, the input that was busy for longest and the one that took
/// the most memory. Cheap combinations stay, because they may be one mutation from an expensive one.
#[derive(Default)]
struct Archive(BTreeMap<(u32, bool), (Input, Cost)>);

impl Archive {
    fn add(&mut self, input: &Input, cost: Cost) {
        for is_memory in [false, true] {
            let place = (input.kinds(), is_memory);
            let best = self.0.get(&place).map(|(_, best)| best);
            if best.is_none_or(|it| {
                if is_memory { it.bytes <= cost.bytes } else { it.busy <= cost.busy }
            }) {
                self.0.insert(place, (input.clone(), cost));
            }
        }
    }

    /// The inputs for one of the costs, with the most expensive first.
    fn ranked(&self, is_memory: bool) -> Vec<&(Input, Cost)> {
        let all = self.0.iter().filter(|(place, _)| place.1 == is_memory);
        let mut all: Vec<_> = all.map(|(_, entry)| entry).collect();
        all.sort_by_key(|(_, it)| {
            Reverse(if is_memory { it.bytes.into() } else { it.busy.as_nanos() })
        });
        all
    }

    fn next_input(&self, random: &mut Random) -> Input {
        let ranked = self.ranked(random.coin());
        if ranked.is_empty() || random.one_in(8) {
            return Input::random(random);
        }
        let [parent, other] =
            [(); 2].map(|()| &ranked[input::log_uniform(random, ranked.len()) - 1].0);
        parent.mutated(other, random)
    }
}

#[test]
fn no_generated_input_blocks_a_core_or_exhausts_memory() {
    let random = &mut Random::new(count("CORED_SEARCH_SEED", 0) as u64);
    let (seconds, keys_max) = (count("CORED_SEARCH_SECONDS", 5), count("CORED_SEARCH_KEYS", 5000));
    let cgroup = Cgroup::with_memory("search", 3 << 30);
    let (mut archive, mut inputs, mut faults) = (Archive::default(), 0, 0);
    let period = Period::of(Duration::from_secs(seconds as u64));
    while !period.is_over() {
        let target = Target::new(random, keys_max, cgroup.as_ref());
        for _ in (0..ROUND_INPUTS).take_while(|round| *round == 0 || !period.is_over()) {
            let input = archive.next_input(random);
            let cost = target.measure(&input);
            inputs += 1;
            if cost.busy >= BUSY_MAX || cost.bytes >= GROWTH_BYTES_MAX {
                // It is not kept, so that the search goes on to other faults.
                println!("{cost:?} for {input:?} on {:?}", target.regions);
                faults += 1;
                break;
            }
            archive.add(&input, cost);
        }
    }
    println!("{inputs} inputs. The most expensive ones within the bounds:");
    for is_memory in [false, true] {
        for (input, Cost { busy, bytes }) in archive.ranked(is_memory).into_iter().take(8) {
            println!("busy for {busy:?}, +{} MiB: {input:?}", bytes / MIB);
        }
    }
    assert_eq!(faults, 0, "inputs beyond the bounds");
}
