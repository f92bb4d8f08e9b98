//! The keys at every revision, and the results that reads and transactions must have on them.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::KeyValue;
use cored_store::limits::Limits;
use cored_store::redo::{Change, Write};
use cored_store::txn;
use cored_store::txn::gathered_state::{GatheredState, OwnedRow};
use cored_store::types::{KeyRange, LeaseId, Revision};
use pb::range_request::{SortOrder, SortTarget};
use prost::Message as _;

use super::client::LEASES;
use super::violation::Violation;

pub(super) type Rows = BTreeMap<Bytes, OwnedRow>;

/// The state at every revision, from 1 on.
#[derive(Clone, Debug)]
pub(super) struct States {
    at: Vec<Rows>,
    pub(super) writes: BTreeMap<Revision, Vec<Write>>,
}

impl Default for States {
    fn default() -> States {
        States { at: vec![Rows::new(), Rows::new()], writes: BTreeMap::new() }
    }
}

impl States {
    pub(super) fn latest(&self) -> Revision {
        Revision(self.at.len() as i64 - 1)
    }

    pub(super) fn push(&mut self, writes: Vec<Write>) {
        let revision = self.latest().next();
        let mut rows = self.at.last().expect("revision 1 at least").clone();
        writes.iter().for_each(|write| apply(&mut rows, revision, write));
        self.at.push(rows);
        self.writes.insert(revision, writes);
    }

    /// Forgets the revisions after `last`.
    pub(super) fn truncate(&mut self, last: Revision) {
        self.at.truncate(last.0 as usize + 1);
        self.writes.split_off(&last.next());
    }

    /// Executes a transaction on the state at `before`. Returns its response and its writes.
    pub(super) fn execute(
        &self,
        txn: &pb::TxnRequest,
        before: Revision,
        leases: BTreeSet<LeaseId>,
    ) -> Result<(pb::TxnResponse, Vec<Write>), Violation> {
        let mut model = self.gather(txn, before, leases)?;
        let plan = txn::plan(&model, txn).map_err(|rejection| {
            Violation::new(format!("it should have been rejected: {rejection}"))
        })?;
        let executed = txn::execute(&mut model, txn, &plan, &mut || before.next());
        Ok((executed.response, model.writes.to_vec()))
    }

    /// The state at `before`, as far as a transaction needs it.
    pub(super) fn gather(
        &self,
        txn: &pb::TxnRequest,
        before: Revision,
        leases: BTreeSet<LeaseId>,
    ) -> Result<GatheredState, Violation> {
        let mut model = GatheredState {
            latest: self.at(before)?.clone(),
            leases,
            current: before,
            limits: Limits::SMALL,
            ..GatheredState::default()
        };
        for revision in txn::Footprint::of(txn).revisions {
            if revision <= before {
                model.past.insert(revision, self.at(revision)?.clone());
            }
        }
        Ok(model)
    }

    pub(super) fn at(&self, revision: Revision) -> Result<&Rows, Violation> {
        usize::try_from(revision.0).ok().and_then(|at| self.at.get(at)).ok_or_else(|| {
            Violation::new(format!("revision {revision} was acknowledged but is lost"))
        })
    }
}

fn apply(rows: &mut Rows, at: Revision, write: &Write) {
    match &write.change {
        Change::Put { value, create, version, lease } => {
            let row = OwnedRow {
                value: value.clone(),
                create: *create,
                modified: at,
                version: *version,
                lease: *lease,
            };
            rows.insert(write.key.clone(), row);
        }
        Change::Delete => {
            rows.remove(&write.key);
        }
    }
}

pub(super) fn to_kv(key: &Bytes, row: &OwnedRow) -> KeyValue {
    KeyValue {
        key: key.clone(),
        create_revision: row.create.0,
        mod_revision: row.modified.0,
        version: row.version,
        value: row.value.clone(),
        lease: row.lease.0,
    }
}

pub(super) fn all_leases() -> BTreeSet<LeaseId> {
    (1..=LEASES as i64).map(LeaseId).collect()
}

/// The keys that are attached to a lease, in ascending order.
pub(super) fn keys_of_lease(rows: &Rows, lease: LeaseId) -> impl Iterator<Item = &Bytes> {
    rows.iter().filter(move |(_, row)| row.lease == lease).map(|(key, _)| key)
}

pub(super) fn range(request: &pb::RangeRequest, rows: &Rows) -> pb::RangeResponse {
    let keys = KeyRange::from_request(&request.key, &request.range_end);
    let inside = rows.iter().filter(|(key, _)| keys.contains(key));
    let kvs: Vec<KeyValue> = inside.map(|(key, row)| to_kv(key, row)).collect();
    let mut response = pb::RangeResponse { count: kvs.len() as i64, ..Default::default() };
    if !request.count_only {
        response.kvs = kvs;
        response.kvs.retain(|kv| passes_filters(request, kv));
        response.kvs.sort_by(|a, b| compare(request, a, b));
        if request.limit > 0 {
            response.more = response.kvs.len() > request.limit as usize;
            response.kvs.truncate(request.limit as usize);
        }
        if request.keys_only {
            response.kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
    }
    response
}

/// This and [`compare`] repeat the store's code, because a model that called it would share its bugs.
pub(super) fn passes_filters(request: &pb::RangeRequest, kv: &KeyValue) -> bool {
    let bounds = [
        (kv.mod_revision, request.min_mod_revision, request.max_mod_revision),
        (kv.create_revision, request.min_create_revision, request.max_create_revision),
    ];
    bounds.into_iter().all(|(at, min, max)| at >= min && (max == 0 || at <= max))
}

/// The order of a range's rows.
pub(super) fn compare(request: &pb::RangeRequest, a: &KeyValue, b: &KeyValue) -> Ordering {
    let (first, second) = if request.sort_order() == SortOrder::Descend { (b, a) } else { (a, b) };
    let by_target = match request.sort_target() {
        SortTarget::Key => first.key.cmp(&second.key),
        SortTarget::Version => first.version.cmp(&second.version),
        SortTarget::Create => first.create_revision.cmp(&second.create_revision),
        SortTarget::Mod => first.mod_revision.cmp(&second.mod_revision),
        SortTarget::Value => first.value.cmp(&second.value),
    };
    by_target.then(a.key.cmp(&b.key))
}

/// The expected HashKV result at revision `at`, after a compaction at `compacted`. A write at or
/// below `compacted` is hashed only if its value is still live at `at`. If no key is live at `at`,
/// the values that were live at `compacted` are hashed instead.
pub(super) fn digest(states: &States, at: Revision, compacted: Revision) -> u32 {
    let values_at = |at: Revision| {
        let mut latest = BTreeMap::new();
        for (revision, writes) in states.writes.range(..=at) {
            latest.extend(
                (0_u64..).zip(writes).map(|(sub, write)| (&write.key, (*revision, sub, write))),
            );
        }
        latest.retain(|_, (_, _, write)| write.change != Change::Delete);
        latest
    };
    let mut left = values_at(at);
    if left.is_empty() {
        left = values_at(at.min(compacted));
    }
    let mut crc = crc32c::crc32c(b"key");
    for (revision, writes) in states.writes.range(..=at) {
        for (sub, write) in (0_u64..).zip(writes) {
            let is_left =
                left.get(&write.key).is_some_and(|left| (left.0, left.1) == (*revision, sub));
            if *revision <= compacted && !is_left {
                continue;
            }
            let mut record = revision.0.to_be_bytes().to_vec();
            record.push(b'_');
            record.extend_from_slice(&sub.to_be_bytes());
            let kv = match &write.change {
                Change::Put { value, create, version, lease } => KeyValue {
                    key: write.key.clone(),
                    create_revision: create.0,
                    mod_revision: revision.0,
                    version: *version,
                    value: value.clone(),
                    lease: lease.0,
                },
                Change::Delete => {
                    record.push(b't');
                    KeyValue { key: write.key.clone(), ..Default::default() }
                }
            };
            record.extend_from_slice(&kv.encode_to_vec());
            crc = crc32c::crc32c_append(crc, &record);
        }
    }
    crc
}
