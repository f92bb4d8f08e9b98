//! Generates the workload's requests. Most values are stored in segments, and have the same length
//! and the same CRC-32C.

use std::ops::RangeInclusive;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_random::Random;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;

use crate::common::workload::crc_defeating_value;

pub const KEYS: u64 = 400;

/// This many values occur again and again, under any key.
const COMMON_VALUES: u64 = 3;

pub fn key(number: u64) -> Bytes {
    format!("key/{number:04}").into()
}

pub fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: key(0), range_end: "key0".into(), ..<_>::default() }
}

pub fn txn_of(operations: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    let success = operations.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect();
    pb::TxnRequest { success, ..<_>::default() }
}

pub struct Requests {
    pub random: Random,
    /// Revisions that exist, and are not compacted.
    pub readable: RangeInclusive<i64>,
}

impl Requests {
    /// A request that the server must accept.
    pub fn any(&mut self) -> Op {
        let first = self.random.below(KEYS);
        match self.random.below(20) {
            0..6 => Op::RequestPut(self.put(first)),
            6..12 => Op::RequestTxn(self.txn(first)),
            12 => Op::RequestDeleteRange(self.delete(first, 4)),
            13 | 14 => {
                Op::RequestRange(pb::RangeRequest { serializable: true, ..self.range(first) })
            }
            15 | 16 => {
                let age =
                    self.random.below((self.readable.end() - self.readable.start()) as u64 + 1);
                let revision = self.readable.end() - age as i64;
                Op::RequestRange(pb::RangeRequest { revision, ..self.range(first) })
            }
            _ => Op::RequestRange(self.range(first)),
        }
    }

    fn value(&mut self) -> Bytes {
        let len_bytes = match self.random.below(100) {
            0 => 20_000 + self.random.index(100_000),
            1..10 => self.random.index(5000),
            10..15 => self.random.index(140),
            15..40 => return self.common_value(),
            _ => return crc_defeating_value(&self.random.number().to_string()).into(),
        };
        self.random.bytes(len_bytes).into()
    }

    fn common_value(&mut self) -> Bytes {
        crc_defeating_value(&self.random.below(COMMON_VALUES).to_string()).into()
    }

    fn put(&mut self, number: u64) -> pb::PutRequest {
        let prev_kv = self.random.coin();
        pb::PutRequest { key: key(number), value: self.value(), prev_kv, ..<_>::default() }
    }

    /// The end of a range of up to `keys_max` keys, which is empty for a single key.
    fn range_end(&mut self, first: u64, keys_max: u64) -> Bytes {
        match 1 + self.random.below(keys_max) {
            1 => Bytes::new(),
            count => key(first + count),
        }
    }

    fn range(&mut self, first: u64) -> pb::RangeRequest {
        let keys_max = if self.random.one_in(20) { KEYS } else { 8 };
        let limit = if self.random.one_in(3) { 1 + self.random.below(20) as i64 } else { 0 };
        let range_end = self.range_end(first, keys_max);
        pb::RangeRequest { key: key(first), range_end, limit, ..<_>::default() }
    }

    fn delete(&mut self, first: u64, keys_max: u64) -> pb::DeleteRangeRequest {
        let range_end = self.range_end(first, keys_max);
        pb::DeleteRangeRequest { key: key(first), range_end, prev_kv: self.random.coin() }
    }

    /// Compares the value of key `first`, and then works on keys in any shard.
    fn txn(&mut self, first: u64) -> pb::TxnRequest {
        let result =
            if self.random.coin() { CompareResult::Equal } else { CompareResult::NotEqual };
        let compare = pb::Compare {
            result: result.into(),
            target: CompareTarget::Value.into(),
            key: key(first),
            target_union: Some(TargetUnion::Value(self.common_value())),
            ..<_>::default()
        };
        let mut success = self.branch(first);
        if self.random.one_in(3) {
            // The comparison succeeds only if the key exists.
            let touch = pb::PutRequest { key: key(first), ignore_value: true, ..<_>::default() };
            success.push(pb::RequestOp { request: Some(Op::RequestPut(touch)) });
        }
        pb::TxnRequest { compare: vec![compare], success, failure: self.branch(first) }
    }

    /// Operations that write neither key `first`, nor any key twice.
    fn branch(&mut self, first: u64) -> Vec<pb::RequestOp> {
        let stride = 1 + self.random.below(KEYS / 5 - 1);
        let mut operations = Vec::new();
        for step in 1..=self.random.below(6) {
            let number = (first + step * stride) % KEYS;
            let operation = match self.random.below(10) {
                0 => Op::RequestDeleteRange(self.delete(number, 1)),
                1..4 => Op::RequestRange(self.range(number)),
                _ => Op::RequestPut(self.put(number)),
            };
            operations.push(pb::RequestOp { request: Some(operation) });
        }
        operations
    }
}
