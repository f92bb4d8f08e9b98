//! Executes requests and reads on this core's shards. Each read is charged to the `TurnMeter`,
//! which limits the work done in one turn.
//!
//! A cross-shard read asks each shard for the subrange that it owns. A slice is one of a series
//! of requests that read a range that is too large for one turn. A pin keeps a revision readable
//! despite compactions, unless the pin is revoked. A parameter `index` selects one of `core.lanes`.

use std::sync::Arc;

use cored_proto::etcdserverpb as pb;
use cored_store::probe::{probe, probe_if};
use cored_store::txn::{self, TxnError};
use cored_store::types::{CoreId, KeyRange, LaneId, Revision};
use cored_store::watch::{Encode, Event};

use super::writes::{KeyLocation, ranges_of};
use crate::engine::core::lane::LatchWaiter;
use crate::engine::core::value_reads::{Attempt, ValueWaiter};
use crate::engine::core::work::TurnMeter;
use crate::engine::core::{Core, waits};
use crate::engine::message::Origin;
use crate::engine::message::reads::{self, ShardRead, ShardReadReply, SubrangeRead};
use crate::engine::turn::{Effects, WaitCause};
use crate::order::Pin;
use crate::request::{Error, LargeRange, RangeReply, ReadLimits, Reply, ReplyBody, Request, Slice};
use crate::route::Claim;
use crate::shard::{Coverage, HistoryRead, RangeTooLarge, Rows};

/// Maximum history that one shard returns when a watcher registers. If there is more, the watcher
/// reads it first and then registers again.
const REGISTER_BYTES_MAX: usize = 1 << 20;

/// Whether a request has been at its shard before.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    First,
    /// The request has run before, but lacked values, which have now been read from the disk. It
    /// waits only for latches that are held, and does not queue behind other waiters again. If it
    /// did, it would lose its values. Two writes could then alternate forever, each queuing behind
    /// the other and then having to read its values again.
    WithValues,
}

/// Executes a request on the shard of `lane`. The request waits instead if its keys are still
/// moving to this shard, if a latch blocks it, or if it needs values from the disk. If the
/// keys have moved to another shard, sends the request back to the client's core.
pub fn process(
    core: &mut Core,
    origin: Origin,
    lane: LaneId,
    mut request: Request,
    arrival: Arrival,
    fx: &mut Effects,
) {
    let index = core.lane_index(lane);
    if !core.is_plain(index, &request) {
        let ranges = ranges_of(&request);
        let here = core.keep_if_here(index, origin, request, &ranges, fx);
        let Some(here) = here else { return };
        request = here;
        let claim = Claim { ranges, binds: request.attached_leases(), ..Claim::default() };
        let latches = &mut core.lanes[index].latches;
        // Reads ignore latches, because they see nothing above the watermark.
        let is_read = matches!(request, Request::Range(_) | Request::Slice(_));
        let is_blocked = || match arrival {
            Arrival::First => !latches.may_pass(&claim),
            Arrival::WithValues => latches.is_held(&claim),
        };
        if !is_read && is_blocked() {
            probe_if("a write with a lease waits for a latch", !claim.binds.is_empty());
            waits::begin(origin, WaitCause::Latch, fx);
            return latches.wait(claim, LatchWaiter::Request(origin, request));
        }
    }
    let attempt = match &request {
        Request::Range(range) => core.attempt(index, |core| read_range(core, index, origin, range)),
        // Permissions were checked when the large range that this slice belongs to started.
        Request::Slice(slice) => core.attempt(index, |core| read_slice(core, index, slice)),
        _ => return core.evaluate(index, origin, request, fx),
    };
    let reply = match attempt {
        Attempt::Done(reply) => reply,
        // The range will be read in slices, each of which fetches its own values.
        Attempt::Missing(reply @ Ok(Reply { body: ReplyBody::LargeRange(_), .. }), _) => reply,
        Attempt::Missing(_, missing) => {
            return core.park(lane, ValueWaiter::Request(origin, request), missing, fx);
        }
    };
    core.respond(origin, reply, fx);
}

/// Reads a range from one shard at the core's position, so that the keys, the permissions and the
/// compaction revision all come from one state. That position covers everything acknowledged before
/// the request arrived (R4).
fn read_range(
    core: &mut Core,
    index: usize,
    origin: Origin,
    request: &pb::RangeRequest,
) -> Result<Reply, Error> {
    core.control.auth.admit(origin.id.permit)?;
    let watermark = core.revision();
    let revision = read_revision(request, watermark, core.control.compacted)?;
    let limits = ReadLimits::within(request, origin.id.allowance);
    let rows = core.lanes[index].shard.whole_range(request, revision, limits);
    if rows.is_err() && request.range_end.is_empty() && !txn::is_filtered(request) {
        // Finding that one key's row is too large takes only a lookup.
        core.turn.meter.spend(1, 0);
    } else {
        spend_range(&mut core.turn.meter, &rows);
    }
    match rows {
        Ok(rows) => {
            let reply = RangeReply { kvs: rows.kvs, more: rows.more, count: rows.count };
            Ok(Reply { revision: watermark, body: ReplyBody::Range(reply) })
        }
        Err(RangeTooLarge { count }) => {
            let mut reply =
                pin_large_range(core, Arc::new(request.clone()), watermark, revision, count)?;
            if let ReplyBody::LargeRange(large) = &mut reply.body
                && large.count == Some(1)
            {
                large.row_bytes = core.lanes[index].shard.row_bytes(request, *large.pin);
            }
            Ok(reply)
        }
    }
}

fn read_slice(core: &mut Core, index: usize, slice: &Slice) -> Result<Reply, Error> {
    if core.order.pins().is_revoked(slice.at) {
        return Err(TxnError::Compacted.into());
    }
    let sliced = core.lanes[index].shard.slice(slice);
    core.turn.meter.spend(sliced.keys, sliced.cost_bytes);
    Ok(Reply { revision: slice.at, body: ReplyBody::Slice(sliced) })
}

/// Reads one shard's subrange of a cross-shard read, and replies to core `from`.
pub fn process_read(core: &mut Core, from: CoreId, message: SubrangeRead, fx: &mut Effects) {
    let SubrangeRead { op, subrange, lane, range, read } = message;
    let index = core.lane_index(lane);
    let found = match core.locate(index, std::slice::from_ref(&range)) {
        KeyLocation::Here => {
            match core.attempt(index, |core| read_subrange(core, index, &range, &read)) {
                Attempt::Done(found) => found,
                // These replies contain no values, so the missing ones need not be read.
                Attempt::Missing(
                    found @ (ShardReadReply::Rows(Err(_), _) | ShardReadReply::TooFar),
                    _,
                ) => found,
                Attempt::Missing(_, missing) => {
                    let message = SubrangeRead { op, subrange, lane, range, read };
                    return core.park(lane, ValueWaiter::Subrange(from, message), missing, fx);
                }
            }
        }
        KeyLocation::Arriving => {
            probe("a read waits for keys that are moving");
            let message = reads::Message::Read(SubrangeRead { op, subrange, lane, range, read });
            return core.lanes[index].awaiting_keys.push((from, message.into()));
        }
        KeyLocation::Elsewhere => ShardReadReply::WrongOwner,
    };
    core.send(from, reads::Message::ReadReply { op, subrange, found }, fx);
}

fn read_subrange(
    core: &mut Core,
    index: usize,
    range: &KeyRange,
    read: &ShardRead,
) -> ShardReadReply {
    let compacted = core.control.compacted;
    let pins = core.order.pins();
    // The oldest revision that `pin` keeps readable, or `Revision::MAX` if there is no pin or it
    // was revoked.
    let pinned = |pin: &Option<Pin>| match pin.as_deref() {
        Some(&revision) if !pins.is_revoked(revision) => revision,
        _ => Revision::MAX,
    };
    let is_gone = |from: Revision, pin: &Option<Pin>| from < compacted && from < pinned(pin);
    let shard = &mut core.lanes[index].shard;
    let events_max = core.limits.history_events;
    match *read {
        ShardRead::Range { at, .. } if at < compacted => ShardReadReply::Compacted(compacted),
        ShardRead::Range { ref request, at, rows_max, limits, .. } => {
            let rows = shard.range(request, range, at, Coverage::Subrange { rows_max }, limits);
            spend_range(&mut core.turn.meter, &rows);
            ShardReadReply::Rows(rows, shard.store().key_set_revision().clone())
        }
        ShardRead::History { from, ref pin, .. } if is_gone(from.0, pin) => {
            ShardReadReply::Compacted(compacted)
        }
        ShardRead::History { from, through, previous, max_bytes, ref encode, ref pin } => {
            let limits = ReadLimits { keys: events_max, bytes: max_bytes };
            let read = HistoryRead { from, through, previous, pinned: pinned(pin), limits, encode };
            let history = shard.history(range, read);
            // A read that stops before `through` has hit a limit. Charge it a whole turn's budget,
            // even if it only skipped versions and found no events.
            let keys = if history.next.0 <= through { ReadLimits::RANGE.keys } else { 0 };
            core.turn.meter.spend(keys.max(history.events.len()), 0);
            ShardReadReply::History(history)
        }
        ShardRead::Register { from, ref pin, .. } if is_gone(from, pin) => {
            ShardReadReply::Compacted(compacted)
        }
        ShardRead::Register { watcher, from, previous, ref pin } => {
            let from = (from, 0);
            let through = shard.highest();
            // Allow more events than in a history read. The watcher cannot read events above the
            // watermark beforehand, so all of those must fit in this reply, or it could never
            // register.
            let limits = ReadLimits { keys: 8 * events_max, bytes: REGISTER_BYTES_MAX };
            let encode = &Encode::UpTo(REGISTER_BYTES_MAX);
            let read = HistoryRead { from, through, previous, pinned: pinned(pin), limits, encode };
            let history = shard.history(range, read);
            core.turn.meter.spend(history.events.len(), 0);
            // The registration fails if the read stopped at a limit, or if it lacked values.
            // Waiting for the values would not help, because newer writes may need further values
            // by then.
            let is_cut = history.next.0 <= through || history.events.iter().any(Event::is_excerpt);
            if is_cut || shard.store().has_missed() {
                probe("a watcher is too far behind to register");
                return ShardReadReply::TooFar;
            }
            shard.registry().add(watcher, range.clone(), previous);
            ShardReadReply::History(history)
        }
    }
}

/// Charges the cost of a range read, using an estimate if the range was too large: a whole turn's
/// budget if even counting its keys hit the limit, and otherwise a quarter.
fn spend_range(meter: &mut TurnMeter, rows: &Result<Rows, RangeTooLarge>) {
    match rows {
        Ok(rows) => meter.spend(rows.rows + rows.count_cost, rows.kvs.len()),
        Err(RangeTooLarge { count: Some(_) }) => meter.spend(ReadLimits::RANGE.keys / 4, 0),
        Err(RangeTooLarge { count: None }) => meter.spend(ReadLimits::RANGE.keys, 0),
    }
}

/// Pins the revision of a range that is too large for one turn. The client's core then reads it in
/// slices.
pub fn pin_large_range(
    core: &Core,
    request: Arc<pb::RangeRequest>,
    mut watermark: Revision,
    mut at: Revision,
    mut count: Option<i64>,
) -> Result<Reply, Error> {
    loop {
        if let Some(pin) = core.order.pins().pin(at) {
            let body = ReplyBody::LargeRange(LargeRange { request, pin, count, row_bytes: None });
            return Ok(Reply { revision: watermark, body });
        }
        // Another core has collected garbage since the watermark was loaded, so `at` is no longer
        // readable. Fail if the client asked for that revision. Otherwise retry at the latest
        // watermark.
        if request.revision > 0 {
            return Err(TxnError::Compacted.into());
        }
        watermark = core.order.watermark();
        at = watermark;
        count = None;
    }
}

/// The revision at which a range is read. As in etcd, fails if the requested revision is in the
/// future or compacted.
pub fn read_revision(
    request: &pb::RangeRequest,
    watermark: Revision,
    compacted: Revision,
) -> Result<Revision, Error> {
    match request.revision {
        ..=0 => Ok(watermark),
        at if at > watermark.0 => Err(TxnError::FutureRevision.into()),
        at if at < compacted.0 => Err(TxnError::Compacted.into()),
        at => Ok(Revision(at)),
    }
}
