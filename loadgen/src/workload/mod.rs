//! Generates one client's requests and interprets the responses.

use std::collections::HashMap;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use cored_client::frame;
use cored_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, LeaseKeepAliveRequest,
    LeaseKeepAliveResponse, PutRequest, PutResponse, RangeRequest, RequestOp, TxnRequest,
    TxnResponse, compare, request_op, response_op,
};
use cored_random::Random;
use prost::Message;

use crate::client::Rpc;
use crate::keyspace::{KeyNames, KeyPicker};
use crate::tag::{TAG_BYTES, write_tag};
use crate::wire;

/// The kinds of operations that can be mixed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Put,
    /// Read one key, or a range of them.
    Range,
    /// Write one key if it has not changed since this client last saw it, otherwise read it.
    TxnCas,
    Delete,
    LeaseKeepalive,
    /// Write the next keys, many in one transaction.
    Fill,
}

impl Kind {
    /// The name on the command line and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Put => "put",
            Kind::Range => "range",
            Kind::TxnCas => "txn-cas",
            Kind::Delete => "delete",
            Kind::LeaseKeepalive => "lease-keepalive",
            Kind::Fill => "fill",
        }
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(text: &str) -> Result<Kind, String> {
        [Kind::Put, Kind::Range, Kind::TxnCas, Kind::Delete, Kind::LeaseKeepalive]
            .into_iter()
            .find(|kind| kind.name() == text)
            .ok_or_else(|| {
                format!("{text} is not one of put, range, txn-cas, delete, lease-keepalive")
            })
    }
}

/// Kinds of operations and their shares in percent.
#[derive(Clone, Debug, PartialEq)]
pub struct Mix(Vec<(Kind, f64)>);

impl Mix {
    pub fn only(kind: Kind) -> Mix {
        Mix(vec![(kind, 100.0)])
    }

    /// The kinds, in the order of the command line.
    pub fn kinds(&self) -> impl Iterator<Item = Kind> + '_ {
        self.0.iter().map(|&(kind, _)| kind)
    }

    pub fn has(&self, kind: Kind) -> bool {
        self.kinds().any(|other| other == kind)
    }

    pub fn creates_keys(&self) -> bool {
        self.kinds().any(|kind| matches!(kind, Kind::Put | Kind::TxnCas | Kind::Fill))
    }

    /// The share of a kind, from 0 to 1.
    pub fn share(&self, kind: Kind) -> f64 {
        self.0.iter().filter(|(other, _)| *other == kind).map(|(_, percent)| percent / 100.0).sum()
    }

    /// The index of a random kind.
    fn pick(&self, random: &mut Random) -> usize {
        if self.0.len() == 1 {
            return 0;
        }
        let mut left = random.unit() * 100.0;
        for (position, (_, percent)) in self.0.iter().enumerate() {
            left -= percent;
            if left < 0.0 {
                return position;
            }
        }
        // Reached only through rounding errors.
        self.0.len() - 1
    }
}

impl FromStr for Mix {
    type Err = String;

    /// Parses `put=60,range=40`. The shares must be positive and add up to 100.
    fn from_str(text: &str) -> Result<Mix, String> {
        let mut parts: Vec<(Kind, f64)> = Vec::new();
        for part in text.split(',') {
            let (name, percent) =
                part.split_once('=').ok_or_else(|| format!("{part}: expected kind=percent"))?;
            let kind: Kind = name.trim().parse()?;
            let percent: f64 = percent
                .trim()
                .trim_end_matches('%')
                .parse()
                .map_err(|_| format!("{percent} is not a number"))?;
            if percent.is_nan() || percent <= 0.0 {
                return Err(format!("{part}: a share must be above 0"));
            }
            if parts.iter().any(|&(other, _)| other == kind) {
                return Err(format!("{name} is listed twice"));
            }
            parts.push((kind, percent));
        }
        let sum: f64 = parts.iter().map(|(_, percent)| percent).sum();
        if (sum - 100.0).abs() > 0.01 {
            return Err(format!("the shares of {text} add up to {sum}, not 100"));
        }
        Ok(Mix(parts))
    }
}

/// The settings that all clients share.
#[derive(Clone, Debug)]
pub struct Settings {
    pub mix: Mix,
    pub names: KeyNames,
    pub picker: KeyPicker,
    pub value_len_bytes: usize,
    /// Number of keys that a range covers; 1 reads a single key.
    pub range_keys: u64,
    /// Maximum number of keys that a range returns; 0 for all.
    pub limit: i64,
    pub serializable: bool,
    pub keys_only: bool,
    pub count_only: bool,
    /// Keys per transaction of a fill; 1 uses plain puts.
    pub fill_keys_per_txn: u64,
    pub tag: Tag,
}

/// What the first bytes of a value contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tag {
    /// Nothing: all values are equal.
    None,
    /// A unique write ID, for verification.
    Number,
    /// The time at which the write was due, so that a watcher knows the age of the event.
    Due,
}

/// A request that is ready to be sent.
#[derive(Debug)]
pub struct Operation {
    /// Index of its kind in the mix.
    pub kind: usize,
    pub rpc: Rpc,
    /// The message with its gRPC prefix.
    pub framed: Bytes,
    /// The number of its key, or of the first one.
    pub key: u64,
    /// Its effect on that key.
    pub write: Write,
}

/// The effect of an operation on its keys, if it succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    None,
    /// A value with this tag, for `keys` consecutive keys.
    Value {
        /// Identifies the write.
        tag: u64,
        keys: u64,
    },
    Deletion,
}

/// The parts of a response that the load generator uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResponseSummary {
    /// The revision of the write, if it happened.
    pub written_at: Option<i64>,
    /// The keys that were returned or deleted, or that a fill has written.
    pub keys: u64,
    /// Whether a range or a deletion found no key.
    pub is_miss: bool,
    /// Whether a compare failed or the lease has expired.
    pub compare_failed: bool,
}

/// The request generator of one client.
#[derive(Debug)]
pub struct Workload {
    settings: Arc<Settings>,
    random: Random,
    client: u32,
    /// High bits of the tags, so that no two clients write the same value.
    tag_base: u64,
    writes: u64,
    due_ns: u64,
    lease: i64,
    /// The latest revision that this client has seen for each key, used in compares.
    seen: HashMap<u64, i64>,
    value: Bytes,
}

impl Workload {
    pub fn new(settings: Arc<Settings>, seed: u64, client: u32) -> Workload {
        // Random letters, so that values do not compress well. The same for all clients of a seed.
        let mut filler = Random::stream(seed, u64::MAX);
        let value: Vec<u8> =
            (0..settings.value_len_bytes).map(|_| b'a' + filler.scaled(26) as u8).collect();
        Workload {
            settings,
            random: Random::stream(seed, u64::from(client)),
            client,
            tag_base: (u64::from(client) + 1) << 36,
            writes: 0,
            due_ns: 0,
            lease: 0,
            seen: HashMap::new(),
            value: value.into(),
        }
    }

    pub fn set_lease(&mut self, id: i64) {
        self.lease = id;
    }

    /// The next request, due at `due_ns` after the start of the load. `None` when a fill has
    /// written all keys.
    pub fn next(&mut self, due_ns: u64) -> Option<Operation> {
        self.due_ns = due_ns;
        let position = self.settings.mix.pick(&mut self.random);
        let kind = self.settings.mix.0[position].0;
        if kind == Kind::Fill {
            return self.fill(position);
        }
        let key = match kind {
            Kind::LeaseKeepalive => 0,
            Kind::Range => self.range_start(),
            Kind::Delete => self.settings.picker.pick_to_delete(&mut self.random, self.client),
            _ => self.settings.picker.pick(&mut self.random, self.client),
        };
        let (rpc, framed, write) = match kind {
            Kind::Put => {
                let (put, write) = self.put(key);
                (Rpc::Put, frame(&put), write)
            }
            Kind::Range => (Rpc::Range, frame(&self.range(key)), Write::None),
            Kind::TxnCas => {
                let (txn, write) = self.compare_and_swap(key);
                (Rpc::Txn, frame(&txn), write)
            }
            Kind::Delete => {
                let delete = DeleteRangeRequest {
                    key: self.settings.names.name(key).into(),
                    ..DeleteRangeRequest::default()
                };
                (Rpc::DeleteRange, frame(&delete), Write::Deletion)
            }
            Kind::LeaseKeepalive | Kind::Fill => {
                let renewal = LeaseKeepAliveRequest { id: self.lease };
                (Rpc::LeaseKeepAlive, frame(&renewal), Write::None)
            }
        };
        Some(Operation { kind: position, rpc, framed, key, write })
    }

    pub fn handle_response(
        &mut self,
        operation: &Operation,
        reply: Bytes,
    ) -> Result<ResponseSummary, prost::DecodeError> {
        let mut result = ResponseSummary::default();
        match operation.rpc {
            Rpc::Put => {
                result.written_at = PutResponse::decode(reply)?.header.map(|h| h.revision);
            }
            Rpc::DeleteRange => {
                let response = DeleteRangeResponse::decode(reply)?;
                result.written_at = response.header.map(|h| h.revision);
                result.keys = u64::try_from(response.deleted).unwrap_or(0);
            }
            Rpc::Range => result.keys = wire::range_response_keys(&reply)?,
            Rpc::Txn => {
                let response = TxnResponse::decode(reply)?;
                let revision = response.header.map_or(0, |h| h.revision);
                if response.succeeded {
                    result.written_at = Some(revision);
                    self.remember(operation.key, revision);
                } else {
                    result.compare_failed = true;
                    self.remember(operation.key, found_revision(&response));
                }
            }
            Rpc::LeaseKeepAlive => {
                // For an expired lease, the server returns a TTL of 0 rather than an error.
                let renewed = LeaseKeepAliveResponse::decode(reply)?.ttl > 0;
                result.compare_failed = !renewed;
            }
            Rpc::Watch | Rpc::LeaseGrant | Rpc::Compact | Rpc::Authenticate => {}
        }
        result.is_miss = matches!(operation.rpc, Rpc::Range | Rpc::DeleteRange) && result.keys == 0;
        if let Write::Value { keys, .. } = operation.write
            && self.settings.mix.has(Kind::Fill)
        {
            result.keys = keys;
        }
        Ok(result)
    }

    fn remember(&mut self, key: u64, revision: i64) {
        if self.settings.mix.has(Kind::TxnCas) {
            self.seen.insert(key, revision);
        }
    }

    fn put(&mut self, key: u64) -> (PutRequest, Write) {
        let tag = self.next_tag();
        let put = PutRequest {
            key: self.settings.names.name(key).into(),
            value: self.value_with(tag),
            ..PutRequest::default()
        };
        (put, Write::Value { tag, keys: 1 })
    }

    fn next_tag(&mut self) -> u64 {
        self.writes += 1;
        if self.settings.tag == Tag::Due { self.due_ns } else { self.tag_base | self.writes }
    }

    fn value_with(&self, tag: u64) -> Bytes {
        if self.settings.tag == Tag::None || self.value.len() < TAG_BYTES {
            return self.value.clone();
        }
        let mut value = self.value.to_vec();
        write_tag(&mut value, tag);
        value.into()
    }

    /// A random first key for a range that ends within the key space.
    fn range_start(&mut self) -> u64 {
        let key = self.settings.picker.pick_to_read(&mut self.random, self.client);
        key.min(self.settings.picker.count().saturating_sub(self.settings.range_keys))
    }

    fn range(&self, key: u64) -> RangeRequest {
        let settings = &self.settings;
        let range_end = if settings.range_keys > 1 {
            settings.names.name((key + settings.range_keys).min(settings.picker.count())).into()
        } else {
            Bytes::new()
        };
        RangeRequest {
            key: settings.names.name(key).into(),
            range_end,
            limit: settings.limit,
            serializable: settings.serializable,
            keys_only: settings.keys_only,
            count_only: settings.count_only,
            ..RangeRequest::default()
        }
    }

    fn compare_and_swap(&mut self, key: u64) -> (TxnRequest, Write) {
        let (put, write) = self.put(key);
        let name = put.key.clone();
        // A key that was never seen is assumed not to exist; its revision is then 0.
        let expected = self.seen.get(&key).copied().unwrap_or(0);
        (if_unchanged(name, expected, request_op::Request::RequestPut(put)), write)
    }

    fn fill(&mut self, position: usize) -> Option<Operation> {
        let taken = self.settings.picker.take_run(self.settings.fill_keys_per_txn)?;
        let key = taken.start;
        let keys = taken.end - taken.start;
        let tag = self.next_tag();
        let mut puts = taken.map(|key| PutRequest {
            key: self.settings.names.name(key).into(),
            value: self.value_with(tag),
            ..PutRequest::default()
        });
        let (rpc, framed) = if keys == 1 {
            (Rpc::Put, frame(&puts.next()?))
        } else {
            let success = puts
                .map(|put| RequestOp { request: Some(request_op::Request::RequestPut(put)) })
                .collect();
            (Rpc::Txn, frame(&TxnRequest { success, ..TxnRequest::default() }))
        };
        Some(Operation { kind: position, rpc, framed, key, write: Write::Value { tag, keys } })
    }
}

/// A transaction that makes a change if `key` still has the revision `expected`, and otherwise reads
/// the key.
pub(crate) fn if_unchanged(key: Bytes, expected: i64, change: request_op::Request) -> TxnRequest {
    let read = RangeRequest { key: key.clone(), keys_only: true, ..RangeRequest::default() };
    TxnRequest {
        compare: vec![Compare {
            result: compare::CompareResult::Equal as i32,
            target: compare::CompareTarget::Mod as i32,
            key,
            target_union: Some(compare::TargetUnion::ModRevision(expected)),
            ..Compare::default()
        }],
        success: vec![RequestOp { request: Some(change) }],
        failure: vec![RequestOp { request: Some(request_op::Request::RequestRange(read)) }],
    }
}

/// The revision of the key that was read after a failed compare, or 0 if it does not exist.
pub(crate) fn found_revision(response: &TxnResponse) -> i64 {
    response
        .responses
        .iter()
        .find_map(|op| match &op.response {
            Some(response_op::Response::ResponseRange(range)) => {
                range.kvs.first().map(|kv| kv.mod_revision)
            }
            _ => None,
        })
        .unwrap_or(0)
}

#[cfg(test)]
mod tests;
