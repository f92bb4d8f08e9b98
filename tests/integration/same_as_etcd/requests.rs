//! Generates random requests. A step depends only on the seed, its own index and the known store
//! state ([`KnownState`]), so steps can be removed without changing the others.

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_random::Random as Numbers;
use pb::compare::TargetUnion;
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use prost::Message;

use crate::common::workload::crc_defeating_value;

/// Number of steps in a round. Most are a single request.
pub const STEPS: u64 = RANDOM + 10 + STREAMS as u64;

/// Number of random steps.
const RANDOM: u64 = 1000;

/// The value of `--max-txn-ops` for both servers. Small, so that requests exceed it.
pub const TXN_OPS_MAX: u64 = 6;

/// Maximum number of open watch streams.
pub const STREAMS: usize = 3;

/// At most twelve keys, because etcd's sort is only stable up to that size.
const KEYS: [&[u8]; 12] =
    [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"b", b"c", b"d", b"e/1", b"f", b"x", b"\xff"];

/// Ends of ranges that are not keys.
const ENDS: [&[u8]; 6] = [b"\0", b"a0", b"b\0", b"m", b"\xff\xff", b"\0\0"];

const LEASES: [i64; 5] = [1, 2, 3, 77, -1];

/// An action of a client.
#[derive(Clone, Debug)]
pub enum Request {
    /// A call of a method such as `KV/Put`.
    Call(&'static str, Bytes),
    /// A message on a watch stream. The first message opens the stream.
    Watch(usize, pb::WatchRequest),
    /// Closes a watch stream.
    EndWatch(usize),
}

/// What the client knows about the store.
#[derive(Clone, Copy, Debug, Default)]
pub struct KnownState {
    /// The latest revision.
    pub revision: i64,
    /// The revision of the last compaction, or -1.
    pub compacted: i64,
}

/// The requests of step `number` of `seed`.
pub fn step(seed: u64, number: u64, known: KnownState) -> Vec<Request> {
    if let Some(number) = number.checked_sub(RANDOM) {
        return vec![last(number, known)];
    }
    let mut random = Random::new(seed.wrapping_mul(0xd134_2543_de82_ef95) ^ number);
    random.known = known;
    random.step()
}

fn call(name: &'static str, message: &impl Message) -> Request {
    Request::Call(name, message.encode_to_vec().into())
}

/// The last steps of a round read all data.
fn last(number: u64, known: KnownState) -> Request {
    let all = || Bytes::from_static(b"\0");
    let ttl = |id| pb::LeaseTimeToLiveRequest { id, keys: true };
    match number as usize {
        // Write once, because `Pair::call` skips a HashKV at the revision of a compaction.
        0 => call(
            "KV/Put",
            &pb::PutRequest { key: Bytes::from_static(KEYS[1]), ..Default::default() },
        ),
        1 => call("Maintenance/HashKV", &pb::HashKvRequest { revision: known.revision }),
        2 => {
            let (key, range_end) = (all(), all());
            call("KV/Range", &pb::RangeRequest { key, range_end, ..Default::default() })
        }
        3 => call("Lease/LeaseLeases", &pb::LeaseLeasesRequest {}),
        4 => {
            let create = pb::WatchCreateRequest {
                key: all(),
                range_end: all(),
                start_revision: known.compacted.max(1),
                prev_kv: true,
                ..Default::default()
            };
            let create = Some(RequestUnion::CreateRequest(create));
            Request::Watch(STREAMS - 1, pb::WatchRequest { request_union: create })
        }
        at @ 5..10 => call("Lease/LeaseTimeToLive", &ttl(LEASES[at - 5])),
        at => Request::EndWatch(at - 10),
    }
}

/// A random generator for requests.
pub struct Random {
    numbers: Numbers,
    known: KnownState,
}

impl Random {
    pub fn new(seed: u64) -> Random {
        Random { numbers: Numbers::new(seed), known: KnownState::default() }
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.numbers.below(bound)
    }

    pub fn one_in(&mut self, bound: u64) -> bool {
        self.below(bound) == 0
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize]
    }

    /// Returns `value` with a probability of one in `odds`, and 0 otherwise.
    fn rarely(&mut self, odds: u64, value: impl FnOnce(&mut Random) -> i64) -> i64 {
        if self.one_in(odds) { value(self) } else { 0 }
    }

    fn step(&mut self) -> Vec<Request> {
        match self.below(100) {
            0..22 => vec![call("KV/Range", &self.range())],
            22..27 => {
                let mut range = self.range();
                // etcd sorts each chunk of a stream separately and continues after its last key, so
                // keys are missed or duplicated. cored responds as for KV/Range. Only compare
                // single keys.
                if range.sort_order == 0 && range.sort_target != 0 {
                    range.range_end = Bytes::new();
                }
                vec![call("KV/RangeStream", &range)]
            }
            27..46 => vec![call("KV/Put", &self.put())],
            46..53 => vec![call("KV/DeleteRange", &self.delete())],
            53..75 => vec![call("KV/Txn", &self.txn(0))],
            75..77 => {
                let revision = self.revision();
                // `physical` waits for the compaction to complete, so that later responses do not
                // depend on its progress.
                vec![call("KV/Compact", &pb::CompactionRequest { revision, physical: true })]
            }
            77..81 => self.grant(),
            81..83 => vec![call("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: self.lease() })],
            83 => {
                vec![call("Lease/LeaseKeepAlive", &pb::LeaseKeepAliveRequest { id: self.lease() })]
            }
            84..86 => {
                let (id, keys) = (self.lease(), self.one_in(2));
                vec![call("Lease/LeaseTimeToLive", &pb::LeaseTimeToLiveRequest { id, keys })]
            }
            86 => vec![call("Lease/LeaseLeases", &pb::LeaseLeasesRequest {})],
            87..90 => {
                let revision = self.revision();
                vec![call("Maintenance/HashKV", &pb::HashKvRequest { revision })]
            }
            90 => vec![call("Maintenance/Alarm", &pb::AlarmRequest::default())],
            91..99 => {
                let stream = self.below(STREAMS as u64) as usize;
                vec![Request::Watch(stream, pb::WatchRequest { request_union: self.watch() })]
            }
            _ => vec![Request::EndWatch(self.below(STREAMS as u64) as usize)],
        }
    }

    fn key(&mut self) -> Bytes {
        if self.one_in(60) {
            return Bytes::new();
        }
        Bytes::from_static(self.pick(&KEYS))
    }

    fn range_end(&mut self) -> Bytes {
        match self.below(8) {
            0..3 => Bytes::new(),
            3..5 => Bytes::from_static(self.pick(&KEYS)),
            _ => Bytes::from_static(self.pick(&ENDS)),
        }
    }

    /// A random revision: the latest, or an old, compacted, future or invalid one.
    fn revision(&mut self) -> i64 {
        let near = self.below(6) as i64;
        match self.below(20) {
            0..7 => 0,
            7..13 => self.known.revision - near,
            13..16 => self.known.compacted + near - 1,
            16 => self.known.revision + near + 1,
            17 => near,
            18 => -near,
            _ => self.pick(&[i64::MAX, i64::MIN, i64::MAX - 1]),
        }
    }

    /// A value of an enum, sometimes an unknown one.
    fn choice(&mut self, names: u64) -> i32 {
        if self.one_in(40) { self.pick(&[-1, 7, 100]) } else { self.below(names) as i32 }
    }

    fn lease(&mut self) -> i64 {
        if self.one_in(12) { self.pick(&[0, 99, i64::MIN, i64::MAX]) } else { self.pick(&LEASES) }
    }

    fn range(&mut self) -> pb::RangeRequest {
        let limits = [1, 1, 2, 3, 5, 11, -1, i64::MAX, i64::MIN];
        let mut range = pb::RangeRequest {
            key: self.key(),
            range_end: self.range_end(),
            limit: self.rarely(3, |random| random.pick(&limits)),
            revision: self.rarely(3, Random::revision),
            sort_order: if self.one_in(3) { self.choice(3) } else { 0 },
            sort_target: if self.one_in(3) { self.choice(5) } else { 0 },
            serializable: self.one_in(4),
            keys_only: self.one_in(6),
            count_only: self.one_in(10),
            min_mod_revision: self.rarely(12, Random::revision),
            max_mod_revision: self.rarely(12, Random::revision),
            min_create_revision: self.rarely(12, Random::revision),
            max_create_revision: self.rarely(12, Random::revision),
        };
        // Drop the limit: with a sort target and no order, etcd applies it before sorting.
        if range.limit > 0 && range.sort_order == 0 && range.sort_target != 0 {
            range.limit = 0;
        }
        range
    }

    fn value(&mut self) -> Bytes {
        match self.below(100) {
            0 => vec![b'x'; 300_000].into(),
            1..20 => Bytes::new(),
            20..30 => crc_defeating_value(&self.below(3).to_string()).into(),
            _ => Bytes::from_static(self.pick(&[b"1", b"2", b"3", b"10"])),
        }
    }

    fn put(&mut self) -> pb::PutRequest {
        let (ignore_value, ignore_lease) = (self.one_in(8), self.one_in(8));
        pb::PutRequest {
            key: self.key(),
            value: if ignore_value && !self.one_in(8) { Bytes::new() } else { self.value() },
            lease: if ignore_lease && !self.one_in(8) { 0 } else { self.rarely(4, Random::lease) },
            prev_kv: self.one_in(3),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        // Most deletions are small, so that some keys stay.
        let range_end = if self.one_in(3) { self.range_end() } else { Bytes::new() };
        pb::DeleteRangeRequest { key: self.key(), range_end, prev_kv: self.one_in(2) }
    }

    fn txn(&mut self, depth: u64) -> pb::TxnRequest {
        let many = |random: &mut Random| {
            if random.one_in(50) { TXN_OPS_MAX + 1 } else { random.below(4) }
        };
        let compares = if self.one_in(2) { many(self) } else { 0 };
        let compare = (0..compares).map(|_| self.compare()).collect();
        let (success, failure) = (many(self), many(self));
        let success = (0..success).map(|_| self.op(depth)).collect();
        let failure = (0..failure).map(|_| self.op(depth)).collect();
        let mut txn = pb::TxnRequest { compare, success, failure };
        if depth == 0 && deletes_unbounded_range(&txn) {
            clear_ignore_flags(&mut txn);
        }
        txn
    }

    fn op(&mut self, depth: u64) -> pb::RequestOp {
        let request = match self.below(20) {
            0..7 => Some(Op::RequestRange(self.range())),
            7..13 => Some(Op::RequestPut(self.put())),
            13..17 => Some(Op::RequestDeleteRange(self.delete())),
            _ if depth < 3 => Some(Op::RequestTxn(self.txn(depth + 1))),
            _ => Some(Op::RequestPut(self.put())),
        };
        pb::RequestOp { request: request.filter(|_| !self.one_in(100)) }
    }

    fn compare(&mut self) -> pb::Compare {
        let number = match self.below(4) {
            0 => 0,
            1 => self.below(4) as i64,
            2 => self.lease(),
            _ => self.revision(),
        };
        let value = TargetUnion::Value(self.value());
        let unions = [
            TargetUnion::Version(number),
            TargetUnion::CreateRevision(number),
            TargetUnion::ModRevision(number),
            value,
            TargetUnion::Lease(number),
        ];
        let target = self.choice(5);
        let fitting = usize::try_from(target).ok().and_then(|target| unions.get(target)).cloned();
        let other = unions[self.below(5) as usize].clone();
        pb::Compare {
            result: self.choice(4),
            target,
            key: self.key(),
            target_union: match self.below(20) {
                0 => None,
                1 => Some(other),
                _ => fitting,
            },
            range_end: if self.one_in(3) { self.range_end() } else { Bytes::new() },
        }
    }

    /// Grants a lease. One with a short TTL is revoked immediately, since it would expire at
    /// different times on the two servers.
    fn grant(&mut self) -> Vec<Request> {
        let id = self.pick(&LEASES);
        let ttl = if self.one_in(4) {
            self.pick(&[0, -5, 1, 9_000_000_001, i64::MAX, i64::MIN])
        } else {
            600 + self.below(3) as i64
        };
        let grant = call("Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl, id });
        let revoke = call("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id });
        if ttl < 600 { vec![revoke.clone(), grant, revoke] } else { vec![grant] }
    }

    fn watch(&mut self) -> Option<RequestUnion> {
        let watch_id = if self.one_in(2) { self.below(5) as i64 } else { 0 };
        Some(match self.below(12) {
            0..3 => RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }),
            3 => RequestUnion::ProgressRequest(pb::WatchProgressRequest {}),
            _ => RequestUnion::CreateRequest(pb::WatchCreateRequest {
                key: self.key(),
                range_end: self.range_end(),
                start_revision: self.revision(),
                progress_notify: false,
                filters: (0..self.below(6) / 3).map(|_| self.choice(2)).collect(),
                prev_kv: self.one_in(2),
                watch_id,
                fragment: self.one_in(4),
            }),
        })
    }
}

/// Whether a transaction may delete an unbounded range. If it also puts such a key with
/// `ignore_value` or `ignore_lease`, etcd 3.7.5 panics, and again on every restart.
fn deletes_unbounded_range(txn: &pb::TxnRequest) -> bool {
    ops(txn).any(|op| match &op.request {
        Some(Op::RequestDeleteRange(delete)) => delete.range_end[..] == [0],
        Some(Op::RequestTxn(nested)) => deletes_unbounded_range(nested),
        _ => false,
    })
}

fn ops(txn: &pb::TxnRequest) -> impl Iterator<Item = &pb::RequestOp> {
    txn.success.iter().chain(&txn.failure)
}

fn clear_ignore_flags(txn: &mut pb::TxnRequest) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Op::RequestPut(put)) => (put.ignore_value, put.ignore_lease) = (false, false),
            Some(Op::RequestTxn(nested)) => clear_ignore_flags(nested),
            _ => {}
        }
    }
}
