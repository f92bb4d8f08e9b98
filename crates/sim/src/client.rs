//! Generates client requests. They use few keys and leases, so that they often conflict.

use std::sync::Arc;

use bytes::Bytes;
use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;
use cored_store::auth::{ForbiddenKeys, ROOT};
use cored_store::tenants::{Kind, Limit};
use cored_store::types::{KeyRange, LeaseId};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use pb::watch_create_request::FilterType;

use super::Random;

/// The keys that clients use. Moved ranges start and end at these keys.
pub(super) const KEYS: [&str; 8] = ["a", "b", "c", "d", "m", "n", "x", "y"];

/// Clients use the leases from 1 to this number.
pub(super) const LEASES: u64 = 3;

/// The value of every limit on a user's leases. Any other would be concurrent with the grants.
pub(super) const OWNED_LEASES_MAX: usize = 1;

fn key(random: &mut Random) -> Bytes {
    Bytes::from_static(KEYS[random.index(KEYS.len())].as_bytes())
}

fn lease(random: &mut Random) -> LeaseId {
    LeaseId(1 + random.below(LEASES) as i64)
}

/// A key and the end of its range: half of the time a single key, otherwise a range or all keys.
fn range(random: &mut Random) -> (Bytes, Bytes) {
    match random.below(4) {
        0 => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
        1 => {
            let a = key(random);
            let b = key(random);
            if a < b { (a, b) } else { (a, Bytes::from_static(b"\0")) }
        }
        _ => (key(random), Bytes::new()),
    }
}

/// Like [`range`], but occasionally inverted and thus empty. Not used for watches.
fn any_range(random: &mut Random) -> (Bytes, Bytes) {
    match range(random) {
        (key, range_end) if range_end > key && random.one_in(8) => (range_end, key),
        range => range,
    }
}

/// The values that a seed's clients write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ValueKind {
    /// Each request has its own, of a few digits.
    Unique,
    /// Each request has its own, which ends in its own CRC-32C. Those of one length, and files of
    /// equally many of them, have the same CRC-32C.
    CrcDefeating,
    /// There are only a few of these, so different keys and versions have equal values.
    Repeated,
}

impl ValueKind {
    pub(super) const ALL: [ValueKind; 3] =
        [ValueKind::Unique, ValueKind::CrcDefeating, ValueKind::Repeated];
}

/// The values of one request.
#[derive(Clone, Copy)]
pub(super) struct Values {
    pub(super) kind: ValueKind,
    /// Unique to the request.
    pub(super) serial: u64,
}

impl Values {
    fn draw(self, random: &mut Random) -> Bytes {
        // Make some values large enough that a turn's records span several groups in the log.
        let copies = if random.one_in(12) { 500 } else { 1 };
        let number = match self.kind {
            ValueKind::Unique => return self.serial.to_string().repeat(copies).into(),
            ValueKind::CrcDefeating => self.serial,
            ValueKind::Repeated => self.serial % 3,
        };
        let mut value = format!("{number:04}").repeat(copies).into_bytes();
        value.extend(crc32c::crc32c(&value).to_le_bytes());
        value.into()
    }
}

fn put(random: &mut Random, value: Values, plain: bool) -> pb::PutRequest {
    let mut put = pb::PutRequest {
        key: key(random),
        value: value.draw(random),
        prev_kv: random.one_in(2),
        ..Default::default()
    };
    match random.below(8) {
        _ if plain => {}
        0 | 1 => put.lease = lease(random).0,
        2 => {
            put.ignore_value = true;
            put.value = Bytes::new();
        }
        3 => put.ignore_lease = true,
        _ => {}
    }
    put
}

fn range_request(random: &mut Random, latest: i64) -> pb::RangeRequest {
    let (key, range_end) = any_range(random);
    let revision = match random.below(4) {
        0 if latest > 0 => 1 + random.below(latest as u64 + 1) as i64,
        _ => 0,
    };
    let mut request = pb::RangeRequest { key, range_end, revision, ..Default::default() };
    if random.one_in(3) {
        request.limit = 1 + random.below(4) as i64;
        if random.one_in(3) {
            // Like the pages of a list, these share a revision, so that counts are reused.
            request.revision = latest - latest % 16;
        }
    }
    // Some requests combine many options, since each combination can take another path.
    let rarity = if random.one_in(4) { 2 } else { 8 };
    request.count_only = random.one_in(6);
    request.keys_only = random.one_in(rarity);
    if random.one_in(rarity) {
        request.sort_order = random.below(SortOrder::Descend as u64 + 1) as i32;
        request.sort_target = random.below(SortTarget::Value as u64 + 1) as i32;
    }
    if random.one_in(rarity) {
        let bound = 1 + random.below(latest.max(1) as u64) as i64;
        match random.below(4) {
            0 => request.min_mod_revision = bound,
            1 => request.max_mod_revision = bound,
            2 => request.min_create_revision = bound,
            _ => request.max_create_revision = bound,
        }
    }
    request
}

fn compare(random: &mut Random) -> pb::Compare {
    let (key, range_end) = any_range(random);
    let result = match random.below(4) {
        0 => CompareResult::Greater,
        1 => CompareResult::Less,
        2 => CompareResult::NotEqual,
        _ => CompareResult::Equal,
    };
    let (target, union) = match random.below(5) {
        0 => (CompareTarget::Version, TargetUnion::Version(random.below(3) as i64)),
        1 => (CompareTarget::Create, TargetUnion::CreateRevision(random.below(20) as i64)),
        2 => (CompareTarget::Mod, TargetUnion::ModRevision(random.below(60) as i64)),
        3 => {
            let value = random.below(200).to_string().into();
            (CompareTarget::Value, TargetUnion::Value(value))
        }
        _ => (CompareTarget::Lease, TargetUnion::Lease(random.below(2) as i64)),
    };
    pb::Compare {
        result: result as i32,
        target: target as i32,
        key,
        range_end,
        target_union: Some(union),
    }
}

fn delete(random: &mut Random) -> pb::DeleteRangeRequest {
    let (key, range_end) = any_range(random);
    pb::DeleteRangeRequest { key, range_end, prev_kv: random.one_in(2) }
}

fn branch(random: &mut Random, value: Values, latest: i64, depth: u32) -> Vec<pb::RequestOp> {
    (0..random.below(4))
        .map(|_| {
            let request = match random.below(9) {
                0 if depth < 2 => Op::RequestTxn(any_txn(random, value, latest, depth + 1)),
                0..=2 => Op::RequestRange(range_request(random, latest)),
                3 | 4 => Op::RequestDeleteRange(delete(random)),
                _ => {
                    let plain = !random.one_in(3);
                    Op::RequestPut(put(random, value, plain))
                }
            };
            pb::RequestOp { request: Some(request) }
        })
        .collect()
}

fn any_txn(random: &mut Random, value: Values, latest: i64, depth: u32) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: (0..random.below(3)).map(|_| compare(random)).collect(),
        success: branch(random, value, latest, depth),
        failure: branch(random, value, latest, depth),
    }
}

fn txn(random: &mut Random, value: Values, latest: i64) -> pb::TxnRequest {
    loop {
        let txn = any_txn(random, value, latest, 0);
        if !cored_store::txn::has_duplicates(&txn) {
            return txn;
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Workload {
    All,
    /// Grant and revoke leases, and attach keys to them. These operations take several steps across
    /// shards, so it takes many to hit a conflict at every step.
    Leases,
    /// Write one key at a time. Without range moves, each lane then holds all writes to its keys.
    SingleKeys,
    /// Compact often, and read revisions that will soon be compacted.
    OldRevisions,
}

impl Workload {
    pub(super) fn any(random: &mut Random) -> Workload {
        match random.below(8) {
            0 | 1 => Workload::Leases,
            2 | 3 => Workload::SingleKeys,
            4 | 5 => Workload::OldRevisions,
            _ => Workload::All,
        }
    }
}

/// Generates a request that passes API validation. `latest` is a revision known to exist.
pub(super) fn request(
    random: &mut Random,
    workload: Workload,
    value: Values,
    latest: i64,
) -> Request {
    if workload == Workload::Leases && random.one_in(2) {
        return about_leases(random, value);
    }
    if workload == Workload::SingleKeys && !random.one_in(20) {
        return about_one_key(random, value, latest);
    }
    if workload == Workload::OldRevisions && random.one_in(2) {
        return about_the_past(random, latest);
    }
    match random.below(20) {
        0..=6 => Request::Put(put(random, value, false)),
        7 | 8 => Request::DeleteRange(delete(random)),
        9..=11 => Request::Txn(txn(random, value, latest)),
        12..=15 => Request::Range(range_request(random, latest)),
        16 => grant(random, 5),
        17 if random.one_in(3) => revoke(random),
        17 => keep_alive(random),
        18 if latest > 1 && random.one_in(3) => Request::Compact {
            revision: 1 + random.below(latest as u64) as i64,
            physical: random.one_in(2),
        },
        18 if random.one_in(3) => limit(random),
        18 if random.one_in(6) => Request::Defragment,
        18 if random.one_in(4) => Request::Checkpoint,
        18 if random.one_in(4) => Request::Status,
        18 if random.one_in(3) => Request::ConfirmPermit,
        18 if random.one_in(3) => Request::ReadIndex,
        18 => Request::HashKv { revision: 0 },
        _ => query_leases(random),
    }
}

/// Sets or removes a limit. Only that on leases can be reached. The shards count the keys of a prefix
/// with a limit, which `Engine::check` verifies.
fn limit(random: &mut Random) -> Request {
    let unreachable = i64::MAX / 2 - random.below(3) as i64;
    let (kind, subject, max) = match random.below(5) {
        0 | 1 => (Kind::Leases, ROOT.into(), OWNED_LEASES_MAX as i64),
        2 => (Kind::Watchers, ROOT.into(), unreachable),
        _ => (Kind::Bytes, key(random), unreachable),
    };
    // That is the default user, or the prefix of all keys.
    let subject = if random.coin() { subject } else { Bytes::new() };
    let max = if random.one_in(4) { -1 } else { max };
    Request::Limits(vec![Limit { kind: kind.into(), subject, max, ..Limit::default() }])
}

/// Grants a lease with one of this many TTLs.
fn grant(random: &mut Random, ttls: u64) -> Request {
    let user = if random.one_in(4) { None } else { Some(ROOT.into()) };
    Request::LeaseGrant { id: lease(random), ttl_s: 2 + random.below(ttls) as i64, user }
}

/// Renews one to three leases, possibly with duplicates.
fn keep_alive(random: &mut Random) -> Request {
    let ids = (0..1 + random.below(3)).map(|_| lease(random)).collect();
    if random.coin() {
        return Request::LeaseKeepAlive { ids };
    }
    Request::CheckedKeepAlive { ids, forbidden: forbidden(random) }
}

fn revoke(random: &mut Random) -> Request {
    let forbidden = if random.one_in(3) { forbidden(random) } else { Arc::default() };
    Request::LeaseRevoke { id: lease(random), forbidden }
}

fn query_leases(random: &mut Random) -> Request {
    match random.below(8) {
        0 => Request::LeaseLeases,
        1 | 2 => {
            let leases = if random.one_in(4) { None } else { Some(vec![lease(random)]) };
            Request::CheckLeaseKeys { leases, forbidden: forbidden(random) }
        }
        kind => Request::LeaseTimeToLive { id: lease(random), keys: kind > 3 },
    }
}

/// The keys that a user may not access. They are the lowest ones, because a revocation in batches
/// checks only its first batch.
fn forbidden(random: &mut Random) -> Arc<ForbiddenKeys> {
    let ranges = vec![KeyRange { start: Vec::new(), end: Some(key(random).to_vec()) }];
    Arc::new(ForbiddenKeys { ranges, ..Default::default() })
}

fn about_the_past(random: &mut Random, latest: i64) -> Request {
    let revision = (latest - random.below(4) as i64).max(1);
    match random.below(10) {
        0 => Request::Compact { revision, physical: random.one_in(2) },
        // The next revision may be committed before its client learns of it.
        kind @ (1 | 2) => Request::Compact {
            revision: latest.max(1) + kind as i64 - 1,
            physical: random.one_in(2),
        },
        3 => Request::HashKv { revision: if random.coin() { 0 } else { revision } },
        4 => Request::LeaseTimeToLive { id: lease(random), keys: true },
        kind => {
            let revision = if kind < 7 { 0 } else { revision };
            // Leave the range open-ended, so that it usually spans several cores.
            let key = key(random);
            let range_end = Bytes::from_static(b"\0");
            Request::Range(pb::RangeRequest { key, range_end, revision, ..Default::default() })
        }
    }
}

fn about_one_key(random: &mut Random, value: Values, latest: i64) -> Request {
    match random.below(20) {
        0 | 1 => Request::DeleteRange(pb::DeleteRangeRequest {
            key: key(random),
            prev_kv: random.one_in(2),
            ..Default::default()
        }),
        2 => grant(random, 50),
        3..=5 => Request::LeaseTimeToLive { id: lease(random), keys: true },
        6 | 7 => Request::Range(range_request(random, latest)),
        8..=13 => Request::Put(leased(random, value)),
        _ => Request::Put(put(random, value, false)),
    }
}

fn about_leases(random: &mut Random, value: Values) -> Request {
    match random.below(13) {
        0 | 1 => revoke(random),
        2..=4 => grant(random, 5),
        5 => keep_alive(random),
        6 => query_leases(random),
        7 | 8 => Request::Put(leased(random, value)),
        9 => limit(random),
        _ => {
            let one = leased(random, value);
            let other = put(random, value, false);
            let puts = if one.key == other.key { vec![one] } else { vec![one, other] };
            let success = puts.into_iter().map(Op::RequestPut);
            let success = success.map(|op| pb::RequestOp { request: Some(op) }).collect();
            Request::Txn(pb::TxnRequest { success, ..Default::default() })
        }
    }
}

fn leased(random: &mut Random, value: Values) -> pb::PutRequest {
    pb::PutRequest { lease: lease(random).0, ..put(random, value, true) }
}

pub(super) fn watch(random: &mut Random, latest: i64) -> pb::WatchCreateRequest {
    let (key, range_end) = range(random);
    let start_revision = match random.below(3) {
        0 => 0,
        _ => 1 + random.below(latest as u64 + 3) as i64,
    };
    let filters = match random.below(8) {
        0 => vec![FilterType::Noput as i32],
        1 => vec![FilterType::Nodelete as i32],
        _ => Vec::new(),
    };
    pb::WatchCreateRequest {
        key,
        range_end,
        start_revision,
        prev_kv: random.one_in(3),
        filters,
        fragment: random.one_in(4),
        progress_notify: random.one_in(3),
        watch_id: if random.one_in(4) { random.below(4) as i64 } else { 0 },
    }
}
