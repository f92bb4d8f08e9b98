//! Legitimate but heavy use: writers that fill the memory, and an operator who deletes, compacts and
//! takes backups. Their calls may fail. The rates are low, because the subject is memory.

use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_random::Random;
use pb::request_op::Request;

use super::{MEMBERS, Soak, random_period};
use crate::common::client::{Client, Failure};
use crate::common::wait::{pace, wait_until};
use crate::common::workload::{self, PUT, RANGE};
use crate::common::{TIMEOUT, grpc};

pub const TXN: &str = "/etcdserverpb.KV/Txn";
pub const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
pub const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

pub const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// The keys with large values.
pub const LARGE_VALUES: Range<&str> = "large/".."large0";
const LARGE_VALUE_COUNT: u64 = 48;
const LARGE_VALUE_BYTES: usize = 256 << 10;

/// The keys of one transaction.
const BATCH_KEYS: u64 = 100;

struct Phase {
    name: &'static str,
    /// The pause after each step.
    interval_ms: u64,
    step: fn(&Soak, &mut Client, &mut Random) -> Result<(), Failure>,
}

const PHASES: &[Phase] = &[
    Phase { name: "hot key", interval_ms: 8, step: update_hot_key },
    Phase { name: "small keys", interval_ms: 60, step: create_small_keys },
    Phase { name: "long keys", interval_ms: 100, step: create_long_keys },
    Phase { name: "leases", interval_ms: 100, step: create_leased_keys },
    Phase { name: "large values", interval_ms: 150, step: update_large_value },
];

/// Writes the large values that the attacks read, and keys that fill a quarter of the memory.
pub fn prepare(soak: &Soak) {
    let mut client = soak.client(0);
    let mut random = Random::new(0);
    for n in 0..LARGE_VALUE_COUNT {
        let put = large_value(n, &mut random);
        wait_until("a large value is written", || client.call::<()>(PUT, &put).is_ok());
    }
    let batch_bytes = BATCH_KEYS as usize * long_suffix_bytes(soak);
    for _ in 0..(soak.limit_mib << 20) / 4 / batch_bytes {
        wait_until("keys are written", || create_long_keys(soak, &mut client, &mut random).is_ok());
    }
}

/// Runs one phase after another, until the run is over.
pub fn run(soak: &Soak, mut random: Random) {
    while !soak.is_over() {
        let phase = &PHASES[random.index(PHASES.len())];
        let at = soak.present_member(random.index(MEMBERS));
        let period = random_period(&mut random, 5, 15);
        // The number of steps varies between runs, and must not change the later phases.
        let mut step_random = Random::new(random.number());
        let mut client = soak.client(at);
        soak.note(&format!("load: {}", phase.name), &format!("(m{at})"));
        while !period.is_over() && !soak.is_over() && !soak.is_absent[at].load(SeqCst) {
            if let Err(failure) = (phase.step)(soak, &mut client, &mut step_random) {
                soak.count(&format!("failed write of the load: {failure:?}"));
                pace(Duration::from_millis(200));
            }
            pace(Duration::from_millis(phase.interval_ms));
        }
    }
}

pub fn txn(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let operations = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) });
    pb::TxnRequest { success: operations.collect(), ..<_>::default() }
}

fn put(key: impl Into<Bytes>, value: Vec<u8>) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..<_>::default() }
}

fn large_value(n: u64, random: &mut Random) -> pb::PutRequest {
    let value = random.bytes(256).repeat(LARGE_VALUE_BYTES / 256);
    put(format!("{}{n}", LARGE_VALUES.start), value)
}

fn update_large_value(_: &Soak, client: &mut Client, random: &mut Random) -> Result<(), Failure> {
    client.call(PUT, &large_value(random.below(LARGE_VALUE_COUNT), random))
}

fn update_hot_key(_: &Soak, client: &mut Client, random: &mut Random) -> Result<(), Failure> {
    client.call(PUT, &put("hot", random.bytes(60)))
}

fn create_small_keys(soak: &Soak, client: &mut Client, random: &mut Random) -> Result<(), Failure> {
    create_keys(soak, client, random, 0, 0)
}

/// Long keys fill the index with few operations, in the same time for every limit.
fn long_suffix_bytes(soak: &Soak) -> usize {
    (16 * soak.limit_mib).min(12_000)
}

fn create_long_keys(soak: &Soak, client: &mut Client, random: &mut Random) -> Result<(), Failure> {
    create_keys(soak, client, random, long_suffix_bytes(soak), 0)
}

/// Nobody renews the lease.
fn create_leased_keys(
    soak: &Soak,
    client: &mut Client,
    random: &mut Random,
) -> Result<(), Failure> {
    let grant = pb::LeaseGrantRequest { ttl: 2 + random.below(20) as i64, id: 0 };
    let lease: pb::LeaseGrantResponse = client.call(GRANT, &grant)?;
    create_keys(soak, client, random, 2 * soak.limit_mib, lease.id)
}

fn numbered_key(n: u64) -> Vec<u8> {
    format!("keys/{n:012}").into()
}

fn create_keys(
    soak: &Soak,
    client: &mut Client,
    random: &mut Random,
    suffix_bytes: usize,
    lease: i64,
) -> Result<(), Failure> {
    let first = soak.next_key.fetch_add(BATCH_KEYS, SeqCst);
    let suffix = random.bytes(suffix_bytes);
    let create = |n| {
        let key = [&numbered_key(n)[..], &suffix].concat();
        Request::RequestPut(pb::PutRequest { lease, ..put(key, random.bytes(40)) })
    };
    client.call(TXN, &txn((first..first + BATCH_KEYS).map(create)))
}

/// Compacts periodically. Deletes the oldest keys now and then, and whenever there is an alarm.
/// Never disarms one, because it must clear by itself.
pub fn maintain(soak: &Soak, mut random: Random) {
    let mut oldest = 0;
    let mut had_alarm = false;
    while !soak.is_over() {
        soak.wait_out(&random_period(&mut random, 2, 4));
        let mut client = soak.client(soak.present_member(random.index(MEMBERS)));
        let alarms = client.call("/etcdserverpb.Maintenance/Alarm", &());
        let Ok(pb::AlarmResponse { alarms, .. }) = alarms else { continue };
        let has_alarm = !alarms.is_empty();
        if has_alarm && !had_alarm {
            soak.note("alarm", &format!("{alarms:?}"));
        }
        had_alarm = has_alarm;
        if random.one_in(60) || has_alarm {
            let end = oldest + (soak.next_key.load(SeqCst) - oldest) / 3;
            match delete(soak, &mut client, oldest..end) {
                Ok(()) => oldest = end,
                Err(failure) => soak.count(&format!("failed deletion: {failure:?}")),
            }
        }
        if random.one_in(6) || has_alarm {
            match compact(&mut client) {
                Ok(()) => soak.count("compaction"),
                Err(failure) => soak.count(&format!("failed compaction: {failure:?}")),
            }
        }
    }
}

/// Deletes the keys with these numbers, in as few requests as the member accepts.
fn delete(soak: &Soak, client: &mut Client, keys: Range<u64>) -> Result<(), Failure> {
    let request = pb::DeleteRangeRequest {
        key: numbered_key(keys.start).into(),
        range_end: numbered_key(keys.end).into(),
        prev_kv: false,
    };
    match client.call::<pb::DeleteRangeResponse>("/etcdserverpb.KV/DeleteRange", &request) {
        Ok(response) => {
            soak.note("range deletion", &format!("({} keys)", response.deleted));
            Ok(())
        }
        Err(Failure::Status(_, text)) if text.contains("request is too large") => {
            assert!(keys.end - keys.start > 1, "a single key cannot be deleted");
            let middle = keys.start.midpoint(keys.end);
            delete(soak, client, keys.start..middle)?;
            delete(soak, client, middle..keys.end)
        }
        Err(failure) => Err(failure),
    }
}

fn compact(client: &mut Client) -> Result<(), Failure> {
    let latest: pb::RangeResponse = client.call(RANGE, &workload::get("any"))?;
    let revision = latest.header.expect("a header").revision;
    client.call("/etcdserverpb.KV/Compact", &pb::CompactionRequest { revision, physical: false })
}

/// Reads whole backups. A full member may cancel one.
pub fn back_up(soak: &Soak, mut random: Random) {
    loop {
        soak.wait_out(&random_period(&mut random, 10, soak.limit_mib as u64 / 3));
        if soak.is_over() {
            return;
        }
        let at = soak.present_member(random.index(MEMBERS));
        match Client::of(soak.ports[at], TIMEOUT).call::<()>(SNAPSHOT, &()) {
            Ok(()) => soak.note("complete backup", &format!("(m{at})")),
            Err(failure) => soak.note(&format!("failed backup: {failure:?}"), &format!("(m{at})")),
        }
    }
}

/// After the run, each member must accept writes and complete a backup once the keys are deleted.
pub fn wait_until_recovered(soak: &Soak) {
    let mut client = soak.client(0);
    let keys = 0..soak.next_key.load(SeqCst);
    wait_until("the keys are deleted", || delete(soak, &mut client, keys.clone()).is_ok());
    for at in 0..MEMBERS {
        wait_until("puts resume", || {
            // This fails if nothing was written since the last compaction.
            let _ = compact(&mut client);
            soak.client(at).call::<()>(PUT, &workload::put("last", "x")).is_ok()
        });
        let backup = grpc::call(soak.ports[at], &grpc::Request::new(SNAPSHOT, &[]));
        assert_eq!(backup.code, 0, "a backup of m{at}: {} {:?}", backup.text, backup.broken);
    }
}
