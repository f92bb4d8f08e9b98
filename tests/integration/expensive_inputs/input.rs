//! Generated stores, and inputs in a form that is small enough to print and to mutate.

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_random::Random;
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use prost::Message;

use crate::common::grpc::frame;

pub const LEASE: i64 = 7;
const TXN: &str = "/etcdserverpb.KV/Txn";

/// Just below the default `--max-request-bytes`.
const REQUEST_BYTES: usize = 1_400_000;
const OPERATIONS_MAX: usize = 60_000;

/// The most operations in one list with which three levels stay within `--max-txn-ops`.
const LIST_OPERATIONS: usize = 40;

/// The most concurrent calls for one group.
const CALLS_MAX: usize = 32;
const GROUPS_MAX: usize = 5;
const REGIONS: usize = 4;

/// A number in `1..=max`, in which each order of magnitude is equally likely.
pub fn log_uniform(random: &mut Random, max: usize) -> usize {
    (((max + 1) as f64).powf(random.unit()) as usize).clamp(1, max)
}

/// Keys with a common prefix and equal values.
#[derive(Debug)]
pub struct Region {
    name: u8,
    pub keys: usize,
    prefix_bytes: usize,
    value_bytes: usize,
    lease: i64,
}

impl Region {
    /// Many keys, large values, long keys, and keys with a lease.
    pub fn generate(random: &mut Random, keys_max: usize) -> Vec<Region> {
        let bytes = 100 * keys_max;
        let value_bytes = REQUEST_BYTES.min(bytes / 8) / log_uniform(random, 100);
        let prefix_bytes = 100 * log_uniform(random, 500);
        let shapes: [_; REGIONS] = [
            (keys_max, 0, 8, 0),
            (bytes / value_bytes, 0, value_bytes, 0),
            (bytes / prefix_bytes / 4, prefix_bytes, 8, 0),
            (keys_max / 8, 0, 100, LEASE),
        ];
        let region = |(name, (keys, prefix_bytes, value_bytes, lease))| Region {
            name,
            keys,
            prefix_bytes,
            value_bytes,
            lease,
        };
        (b'a'..).zip(shapes).map(region).collect()
    }

    /// With `padding`, the key does not exist, and follows the one without.
    fn key(&self, number: usize, padding: usize) -> Bytes {
        let (prefix, number) = (vec![self.name; 1 + self.prefix_bytes], format!("{number:06}"));
        [&prefix, number.as_bytes(), &vec![b'x'; padding]].concat().into()
    }

    pub fn count(&self) -> pb::RangeRequest {
        let (key, range_end) = (vec![self.name].into(), vec![self.name + 1].into());
        pb::RangeRequest { key, range_end, count_only: true, ..Default::default() }
    }

    pub fn puts(&self) -> impl Iterator<Item = pb::TxnRequest> {
        let step = (REQUEST_BYTES / (self.prefix_bytes + self.value_bytes + 30)).clamp(1, 4000);
        let (value, lease) = (Bytes::from(vec![b'v'; self.value_bytes]), self.lease);
        (0..self.keys).step_by(step).map(move |first| {
            let put = |number| {
                let (key, value) = (self.key(number, 0), value.clone());
                Op::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() })
            };
            txn((first..self.keys.min(first + step)).map(put).collect(), Vec::new())
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Put,
    Delete,
    Range,
    Compare,
    Watch,
    Lease,
}

/// Where the operations of a group are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Success,
    Failure,
    OwnCalls,
}

/// Similar operations.
#[derive(Clone, Debug)]
struct Group {
    kind: Kind,
    place: Place,
    repeats: usize,
    region: usize,
    /// The number of the first key, and its distance from that of the next operation.
    first: usize,
    stride: usize,
    padding: usize,
    /// The keys in each range: 0 for a single key, and `usize::MAX` for the whole region.
    span: usize,
    /// A range's limit, or the size of a value.
    size: usize,
    /// The percentage of the history that is skipped, unless the latest revision is read.
    revision: Option<i64>,
    /// A sort or compare target.
    target: i32,
    /// Boolean fields, in the order in which `Group::operation` and `Group::watch` use them.
    flags: [bool; 3],
}

impl Group {
    const FIELDS: u64 = 12;

    fn random(random: &mut Random) -> Group {
        let mut group = Group {
            kind: Kind::Put,
            place: Place::Success,
            repeats: 1,
            region: 0,
            first: 0,
            stride: 0,
            padding: 0,
            span: 0,
            size: 0,
            revision: None,
            target: 0,
            flags: [false; 3],
        };
        (0..Group::FIELDS).for_each(|field| group.draw(field, random));
        group
    }

    fn draw(&mut self, field: u64, random: &mut Random) {
        use {Kind::*, Place::*};
        let maybe =
            |random: &mut Random, max| usize::from(random.coin()) * log_uniform(random, max);
        match field {
            0 => {
                self.kind = [Put, Put, Delete, Delete, Range, Range, Range, Compare, Watch, Lease]
                    [random.index(10)]
            }
            1 => self.place = [Success, Success, Success, Failure, OwnCalls][random.index(5)],
            2 => self.repeats = log_uniform(random, OPERATIONS_MAX),
            3 => self.region = random.index(REGIONS),
            4 => self.first = maybe(random, 100_000),
            5 => self.stride = maybe(random, 10),
            6 => self.padding = maybe(random, REQUEST_BYTES / 2),
            7 => self.span = if random.coin() { usize::MAX } else { maybe(random, 300_000) },
            8 => self.size = maybe(random, REQUEST_BYTES),
            9 => self.revision = random.one_in(3).then(|| random.below(100) as i64),
            10 => self.target = random.below(5) as i32,
            _ => self.flags = [(); 3].map(|()| random.one_in(3)),
        }
    }

    /// The key and the range end of each operation, as far as they fit in `bytes`.
    fn ranges(&self, regions: &[Region], bytes: usize) -> Vec<(Bytes, Bytes)> {
        let region = &regions[self.region];
        let range = |index| {
            let first = self.first % region.keys + index * self.stride.max(self.is_put().into());
            match self.span {
                span if span == 0 || self.is_put() => {
                    (region.key(first, self.padding), Bytes::new())
                }
                usize::MAX => (region.count().key, region.count().range_end),
                span => (region.key(first, self.padding), region.key(first + span, 0)),
            }
        };
        let (key, end) = range(0);
        let value_bytes = if self.is_put() || self.kind == Kind::Compare { self.size } else { 0 };
        let fitting = bytes / (key.len() + end.len() + value_bytes + 16);
        (0..self.repeats.min(fitting)).map(range).collect()
    }

    fn is_put(&self) -> bool {
        self.kind == Kind::Put
    }

    fn revision(&self, current: i64) -> i64 {
        self.revision.map_or(0, |percent| 1 + current * percent / 100)
    }

    fn operation(&self, (key, range_end): (Bytes, Bytes), current: i64) -> Op {
        let ([first, second, third], target) = (self.flags, self.target);
        let value = || Bytes::from(vec![b'v'; self.size]);
        match self.kind {
            Kind::Put => Op::RequestPut(pb::PutRequest {
                key,
                value: if second { Bytes::new() } else { value() },
                prev_kv: first,
                ignore_value: second,
                lease: if third { LEASE } else { 0 },
                ..Default::default()
            }),
            Kind::Delete => {
                Op::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: first })
            }
            Kind::Compare => {
                let target_union = Some(pb::compare::TargetUnion::Value(value()));
                let result = pb::compare::CompareResult::NotEqual as i32;
                let compare = vec![pb::Compare { key, range_end, target, result, target_union }];
                Op::RequestTxn(pb::TxnRequest { compare, ..Default::default() })
            }
            _ => Op::RequestRange(pb::RangeRequest {
                key,
                range_end,
                limit: self.size as i64,
                revision: self.revision(current),
                sort_target: target,
                count_only: first,
                keys_only: second,
                min_mod_revision: if third { current } else { 0 },
                ..Default::default()
            }),
        }
    }

    fn watch(&self, (key, range_end): (Bytes, Bytes), current: i64) -> Bytes {
        let ([prev_kv, fragment, is_filtered], start_revision) =
            (self.flags, self.revision(current));
        let filters = vec![0; is_filtered.into()];
        let create = pb::WatchCreateRequest { key, range_end, start_revision, ..<_>::default() };
        let create = pb::WatchCreateRequest { prev_kv, fragment, filters, ..create };
        let request_union = Some(RequestUnion::CreateRequest(create));
        frame(0, &pb::WatchRequest { request_union }.encode_to_vec())
    }

    fn lease_call(&self) -> Call {
        if self.flags[0] {
            return Call::of(
                "/etcdserverpb.Lease/LeaseRevoke",
                &pb::LeaseRevokeRequest { id: LEASE },
            );
        }
        let request = pb::LeaseTimeToLiveRequest { id: LEASE, keys: true };
        Call::of("/etcdserverpb.Lease/LeaseTimeToLive", &request)
    }
}

#[derive(Clone)]
pub struct Call {
    pub path: &'static str,
    pub body: Bytes,
    pub is_stream: bool,
}

impl Call {
    pub fn of(path: &'static str, request: &impl Message) -> Call {
        Call { path, body: frame(0, &request.encode_to_vec()), is_stream: false }
    }

    fn alone(operation: Op) -> Call {
        match operation {
            Op::RequestRange(it) => Call::of("/etcdserverpb.KV/Range", &it),
            Op::RequestPut(it) => Call::of("/etcdserverpb.KV/Put", &it),
            Op::RequestDeleteRange(it) => Call::of("/etcdserverpb.KV/DeleteRange", &it),
            Op::RequestTxn(it) => Call::of(TXN, &it),
        }
    }
}

/// One transaction, and the calls and watchers beside it.
#[derive(Clone, Debug)]
pub struct Input(Vec<Group>);

impl Input {
    /// A single operation.
    pub fn random(random: &mut Random) -> Input {
        Input(vec![Group { repeats: 1, ..Group::random(random) }])
    }

    pub fn mutated(&self, other: &Input, random: &mut Random) -> Input {
        let mut groups = self.0.clone();
        for _ in 0..log_uniform(random, 4) {
            let (at, gap) = (random.index(groups.len()), random.index(groups.len() + 1));
            match random.below(10) {
                0 => groups.insert(gap, other.0[random.index(other.0.len())].clone()),
                1 | 2 => {
                    groups.insert(gap, Group { region: groups[at].region, ..Group::random(random) })
                }
                3 if groups.len() > 1 => _ = groups.remove(at),
                3 | 4 => groups[at].repeats = OPERATIONS_MAX.min(8 * groups[at].repeats),
                5 => groups[at].padding = (REQUEST_BYTES / 4).min(8 * groups[at].padding),
                _ => groups[at].draw(random.below(Group::FIELDS), random),
            }
        }
        groups.truncate(GROUPS_MAX);
        Input(groups)
    }

    /// A bit for each kind of operation that it has.
    pub fn kinds(&self) -> u32 {
        self.0.iter().fold(0, |kinds, group| kinds | 1 << group.kind as u32)
    }

    pub fn calls(&self, regions: &[Region], current: i64) -> Vec<Call> {
        let (mut calls, mut success, mut failure) = (Vec::new(), Vec::new(), Vec::new());
        for group in &self.0 {
            let ranges = group.ranges(regions, REQUEST_BYTES / self.0.len()).into_iter();
            let operations = ranges.clone().map(|range| group.operation(range, current));
            let share =
                OPERATIONS_MAX / self.0.len() / (1 + usize::from(group.kind == Kind::Compare));
            match (group.kind, group.place) {
                (Kind::Watch, _) => {
                    let body =
                        ranges.map(|it| group.watch(it, current)).collect::<Vec<_>>().concat();
                    let path = "/etcdserverpb.Watch/Watch";
                    calls.push(Call { path, body: body.into(), is_stream: true });
                }
                (Kind::Lease, _) => {
                    calls.extend(vec![group.lease_call(); group.repeats.min(CALLS_MAX)])
                }
                (_, Place::OwnCalls) => calls.extend(operations.take(CALLS_MAX).map(Call::alone)),
                (_, Place::Success) => success.extend(operations.take(share)),
                (_, Place::Failure) => failure.extend(operations.take(share)),
            }
        }
        calls.push(Call::of(TXN, &txn(success, failure)));
        calls
    }
}

/// A write that waits for all earlier ones that hold latches.
pub fn barrier() -> pb::TxnRequest {
    let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    let count = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
    let put = pb::PutRequest { key: "z".into(), ..Default::default() };
    txn(vec![Op::RequestRange(count), Op::RequestPut(put)], Vec::new())
}

/// Nests long lists, to get past `--max-txn-ops`.
fn txn(success: Vec<Op>, failure: Vec<Op>) -> pb::TxnRequest {
    let [success, failure] = [success, failure].map(|operations| {
        let op = |operation| pb::RequestOp { request: Some(operation) };
        let mut list: Vec<_> = operations.into_iter().map(op).collect();
        while list.len() > LIST_OPERATIONS {
            let mut rest = list.into_iter().peekable();
            list = Vec::new();
            while rest.peek().is_some() {
                let success = rest.by_ref().take(LIST_OPERATIONS).collect();
                list.push(op(Op::RequestTxn(pb::TxnRequest { success, ..Default::default() })));
            }
        }
        list
    });
    pb::TxnRequest { compare: Vec::new(), success, failure }
}
