//! Compares a shard and its checkpoint with the history: the keys, and what is derived from them.
//!
//! A wrong count or index entry stays unnoticed unless a client asks for it before it is replaced.
//! So the shard is asked directly, through the methods that serve clients.

use bytes::Bytes;
use cored_engine::control_state::ControlState;
use cored_engine::shard::Shard;
use cored_store::mvcc::VersionRef;
use cored_store::mvcc::checkpoint::Checkpoint;
use cored_store::txn::gathered_state::OwnedRow;
use cored_store::types::{KeyRange, LaneId, Position, Revision};

use crate::states::{Rows, States, all_leases, keys_of_lease};
use crate::violation::{Violation, expect_equal};

/// Checks the shard of `lane`, on a core that has the state `control` at position `at`.
pub(super) fn compare_shard(
    shard: &Shard,
    lane: LaneId,
    control: &ControlState,
    at: Position,
    states: &States,
) -> Result<(), Violation> {
    let ranges: Vec<KeyRange> = control.map.of_lane(lane).collect();
    if ranges.is_empty() {
        return Ok(());
    }
    for revision in [at.revision, older_revision(at, control.compacted)] {
        for range in &ranges {
            compare_range(shard, range, revision, states.at(revision)?)?;
        }
    }
    let rows = states.at(at.revision)?;
    let is_owned = |key: &&Bytes| control.map.lane_of(key) == lane;
    for lease in all_leases() {
        // A shard may still have the keys of a range that it is about to hand over.
        let found = shard.keys_of_at(lease, at.revision);
        let found: Vec<_> = found.iter().filter(is_owned).collect();
        let expected: Vec<_> = keys_of_lease(rows, lease).filter(is_owned).collect();
        expect_equal("the lease index", &found, &expected)?;
    }
    Ok(())
}

/// A readable revision that changes with the position: the oldest one, or a recent one.
fn older_revision(at: Position, compacted: Revision) -> Revision {
    let oldest = compacted.max(Revision::FIRST);
    let older = match (at.revision.0 + at.others as i64) % 8 {
        0 | 1 => oldest,
        phase => oldest.max(Revision(at.revision.0 + 1 - phase)),
    };
    older.min(at.revision)
}

fn compare_range(
    shard: &Shard,
    range: &KeyRange,
    at: Revision,
    rows: &Rows,
) -> Result<(), Violation> {
    let mut found = Vec::new();
    shard.store().scan(range, Some(at), &mut |version| {
        found.push(version);
        true
    });
    let expected = rows.iter().filter(|(key, _)| range.contains(key));
    compare_keys(format_args!("{range:?} at {at}"), &found, expected)?;
    let count = shard.store().count(range, Some(at));
    if count != found.len() {
        let text = format!("{range:?} at {at} has {} keys, but a count of {count}", found.len());
        return Err(Violation::new(text));
    }
    Ok(())
}

pub(super) fn compare_blocks(checkpoint: &Checkpoint, rows: &Rows) -> Result<(), Violation> {
    let at = checkpoint.at();
    // A restore would reject a backup of it.
    checkpoint.check_index().map_err(|why| Violation::new(format!("at {at}, {why}")))?;
    let found: Vec<_> = rows.keys().filter_map(|key| checkpoint.latest(key)).collect();
    compare_keys(format_args!("the checkpoint at {at}"), &found, rows.iter())?;
    let mut reader = checkpoint.reader();
    // Different values can have the same checksum, so compare the bytes too.
    for (version, (key, row)) in found.iter().zip(rows) {
        if let Ok(false) = reader.read_with(*version, |it| *it.value.bytes() == *row.value) {
            return Err(Violation::new(format!("the checkpoint at {at} has a wrong {key:?}")));
        }
    }
    for version in checkpoint.history(&[KeyRange::all()], Revision::ZERO, at) {
        let read = reader.read_with(version, |_| ());
        read.map_err(|error| {
            Violation::new(format!("the checkpoint at {at} lacks a value: {error}"))
        })?;
    }
    if checkpoint.live() != rows.len() as u64
        || checkpoint.blocks().iter().any(|block| block.latest > at)
    {
        return Err(Violation::new(format!("the checkpoint at {at} has extra keys or versions")));
    }
    Ok(())
}

fn compare_keys<'a>(
    what: std::fmt::Arguments<'_>,
    found: &[VersionRef<'_>],
    expected: impl Iterator<Item = (&'a Bytes, &'a OwnedRow)> + Clone,
) -> Result<(), Violation> {
    let summary = |value: &[u8]| (value.len(), crc32c::crc32c(value));
    let found = found.iter().map(|it| {
        let stored = it.stored().map(|value| (value.place.len as usize, value.place.crc));
        let value = stored.unwrap_or_else(|| summary(it.value.bytes()));
        (it.key, it.modified, it.create, it.version, it.lease, value)
    });
    let expected = expected.map(|(key, it)| {
        (&key[..], it.modified, it.create, it.version, it.lease, summary(&it.value))
    });
    if found.clone().eq(expected.clone()) {
        return Ok(());
    }
    let show = |(key, modified, ..): (&[u8], Revision, _, _, _, _)| {
        format!("{}@{modified}", key.escape_ascii())
    };
    let found: Vec<_> = found.map(show).collect();
    let expected: Vec<_> = expected.map(show).collect();
    Err(Violation::new(format!("{what} has the keys {found:?}, which differ from {expected:?}")))
}
