//! A reference model of a log: every appended record, how many were reported durable, and each
//! lane's carried state. Recovery results are checked against it.

use std::collections::BTreeMap;

use cored_random::Random;
use cored_wal::testing::MemoryDisk;
use cored_wal::{Error, Log, Options, Owner, RecoverySummary, Sequence};

/// Ordinary records.
pub const DATA: u8 = 1;
/// Records that are also set as carried state.
pub const STATE: u8 = 2;

/// Small segments and groups, so that short workloads cross many boundaries.
pub fn options() -> Options {
    Options {
        log: 3,
        owner: Owner { cluster: 10, member: 20 },
        segment_bytes: 32 << 10,
        group_bytes_max: 8 << 10,
        second_write_bytes: 1 << 10,
        salt: 0x5a17,
        seal_after_ms: 10,
        ..Options::default()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub sequence: u64,
    pub lane: u16,
    pub kind: u8,
    pub payload: Vec<u8>,
}

/// The result of opening a log.
#[derive(Debug)]
pub struct OpenResult {
    pub log: Log<MemoryDisk>,
    pub recovered: RecoverySummary,
    pub items: Vec<Item>,
    /// The last state of each lane, carried or not.
    pub states: BTreeMap<u16, Vec<u8>>,
}

pub fn open(disk: &MemoryDisk, options: &Options) -> Result<OpenResult, Error> {
    let mut items = Vec::new();
    let mut states = BTreeMap::new();
    let (log, recovered) = Log::open(disk.clone(), options.clone(), |record| {
        if record.kind == STATE {
            states.insert(record.lane, record.payload.to_vec());
        }
        if !record.carry {
            items.push(Item {
                sequence: record.sequence.0,
                lane: record.lane,
                kind: record.kind,
                payload: record.payload.to_vec(),
            });
        }
    })?;
    Ok(OpenResult { log, recovered, items, states })
}

#[derive(Clone, Debug, Default)]
pub struct Model {
    pub items: Vec<Item>,
    pub acknowledged: u64,
    /// Records below this may be missing: their segments were recycled.
    pub floor: u64,
}

impl Model {
    pub fn append(&mut self, log: &mut Log<MemoryDisk>, lane: u16, kind: u8, payload: Vec<u8>) {
        // Pass the payload in several parts, as callers with a header and a body do.
        let (head, body) = payload.split_at(payload.len() / 3);
        let sequence = log.append(lane, kind, &[head, &[], body]).0;
        if kind == STATE {
            log.set_carry(lane, kind, &payload);
        }
        self.items.push(Item { sequence, lane, kind, payload });
    }

    pub fn acknowledge(&mut self, durable: Sequence) {
        assert!(durable.0 >= self.acknowledged, "the durable sequence went backwards");
        self.acknowledged = durable.0;
    }

    /// Records that begin in segments below `segment` may be missing from now on.
    pub fn recycle_below(&mut self, log: &Log<MemoryDisk>, segment: u64) {
        let begins = |item: &&Item| log.segment_of(Sequence(item.sequence));
        let gone = self.items.iter().rev().find(|it| begins(it).is_none_or(|it| it < segment));
        self.floor = self.floor.max(gone.map_or(0, |item| item.sequence + 1));
    }

    /// Checks a recovery result against the model and, if it is valid, adopts it as the new state.
    pub fn check_recovery(&mut self, opened: &OpenResult) -> Result<(), String> {
        let latest = opened.recovered.latest.0;
        if opened.log.durable().0 != latest {
            return Err(format!("durable is {:?}, latest {latest}", opened.log.durable()));
        }
        let first = opened.items.first().map_or(latest + 1, |item| item.sequence);
        if first > self.floor.max(1)
            && self.items.iter().any(|it| it.sequence < first && it.sequence >= self.floor)
        {
            return Err(format!("begins at {first}, the floor is {}", self.floor));
        }
        let kept = self.items.iter().filter(|item| item.sequence >= first);
        let expected: Vec<&Item> = kept.take(opened.items.len()).collect();
        if expected != opened.items.iter().collect::<Vec<_>>() {
            return Err("the records are not a prefix of what was appended".into());
        }
        let lost = self
            .items
            .iter()
            .find(|item| item.sequence <= self.acknowledged && item.sequence > latest);
        if let Some(lost) = lost {
            return Err(format!("record {} was acknowledged, latest is {latest}", lost.sequence));
        }
        self.items.retain(|item| item.sequence <= latest);
        for item in self.items.iter().rev().filter(|item| item.kind == STATE) {
            let latest_of_lane =
                self.items.iter().rev().find(|it| it.kind == STATE && it.lane == item.lane);
            let state = latest_of_lane.map(|it| &it.payload);
            if opened.states.get(&item.lane) != state {
                return Err(format!("the state of lane {} is not the last one", item.lane));
            }
        }
        self.acknowledged = latest;
        Ok(())
    }

    /// Sets the carried state again, as callers must after opening.
    pub fn restore_carried_state(&self, opened: &mut OpenResult) {
        for (&lane, state) in &opened.states {
            opened.log.set_carry(lane, STATE, state);
        }
    }
}

/// The segment and offset in the error, or `None` if the log opened.
pub fn corruption_location(result: &Result<OpenResult, Error>) -> Option<(u64, u64)> {
    match result {
        Ok(_) => None,
        Err(Error::Corrupt { segment, offset_bytes, .. }) => Some((*segment, *offset_bytes)),
        Err(Error::Missing { .. }) => Some((0, 0)),
        Err(other) => panic!("unexpected error: {other}"),
    }
}

/// A log of several segments that was closed cleanly, with its model.
pub fn written(seed: u64, options: &Options, records: u64) -> (MemoryDisk, Model) {
    let disk = MemoryDisk::new(seed);
    let mut opened = open(&disk, options).expect("a new log");
    let mut model = Model::default();
    let mut random = Random::new(seed);
    for number in 0..records {
        let lane = random.below(3) as u16;
        let (kind, len_bytes) = match random.below(8) {
            0 => (STATE, random.below(60)),
            1 => (DATA, random.below(3 * options.group_bytes_max as u64)),
            _ => (DATA, random.below(700)),
        };
        let payload = random.bytes(len_bytes as usize);
        model.append(&mut opened.log, lane, kind, payload);
        if number % 3 == 0 {
            opened.log.submit().unwrap();
            opened.log.complete().unwrap();
        }
    }
    opened.log.flush().unwrap();
    model.acknowledge(opened.log.durable());
    opened.log.close().unwrap();
    (disk, model)
}
