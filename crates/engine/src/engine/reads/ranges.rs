//! Reads a range that spans shards, at one revision, in *rounds* of concurrent requests.
//!
//! The range map splits the range into *subranges*, each of which one shard owns. A *page* is a
//! request with a limit, in key order and without filters. A page reads rows only from the
//! subranges that contribute to the response. From the other subranges it needs only the key count,
//! which this core may have cached. For example, with a limit of 500:
//!
//! ```text
//! subrange   keys    round 1 asks for             round 2 asks for
//! A           300    500 rows, and gets 300
//! B         9,000    the count                    the remaining 200 rows
//! C            40    the count
//! D            70    nothing (count is cached)
//! ```
//!
//! A `count_only` request is treated as a page of 0 rows. Any other request reads all subranges in
//! the first round. If keys have moved, their subrange is split by the newer range map and
//! requested in the next round.
//!
//! A subrange is *too large* if its shard reaches a limit while it counts the keys or reads the
//! rows. The revision is then pinned, and the client's core reads the range in slices, a series
//! of smaller requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use cored_proto::etcdserverpb as pb;
use cored_store::probe::probe;
use cored_store::txn::TxnError;
use cored_store::types::{KeyRange, LaneId, Revision};

use super::counts::{ReportedCount, ReportedCounts};
use super::merging::merge_rows;
use crate::engine::message::reads::{Message, ShardRead, ShardReadReply, SubrangeRead};
use crate::engine::requests::shard::{pin_large_range, read_revision};
use crate::engine::{core::Core, message::Origin, turn::Effects};
use crate::request::{Error, ReadLimits, Reply, ReplyBody, RequestId};
use crate::shard::{RangeTooLarge, Rows, page_rows};

/// The range reads in progress, by operation ID.
#[derive(Default)]
pub struct RangeReads {
    reads: BTreeMap<u64, RangeRead>,
    counts: ReportedCounts,
}

struct RangeRead {
    id: RequestId,
    request: Arc<pb::RangeRequest>,
    /// This core's revision and range map version when the read started.
    watermark: Revision,
    map_version: u64,
    /// The revision at which all subranges are read.
    at: Revision,
    /// In key order.
    subranges: Vec<Subrange>,
    /// The number of replies that this round still needs.
    missing: usize,
    /// Whether a subrange was too large. Only counts are needed from then on.
    is_too_large: bool,
}

struct Subrange {
    range: KeyRange,
    lane: LaneId,
    state: SubrangeState,
}

/// What a round requests from one subrange.
struct SubrangeNeed {
    /// An index into [`RangeRead::subranges`].
    subrange: usize,
    /// 0 if only the count is needed.
    rows_max: usize,
}

enum SubrangeState {
    Unknown,
    /// The current round has requested this subrange's rows. No later round requests them from the
    /// same shard again, so the rounds terminate.
    Reading,
    /// The lane no longer owns the range.
    Moved,
    Counted(i64),
    /// The subrange is so large that even counting its keys exceeds the limit.
    Uncountable,
    Read(Rows),
}

impl RangeReads {
    pub fn begin(
        &mut self,
        core: &mut Core,
        id: RequestId,
        request: pb::RangeRequest,
        fx: &mut Effects,
    ) {
        let watermark = core.revision();
        let map_version = core.control.map.version();
        let at = match read_revision(&request, watermark, core.control.compacted) {
            Ok(at) => at,
            Err(error) => return core.reply(id, Err(error), fx),
        };
        let keys = KeyRange::from_request(&request.key, &request.range_end);
        let request = Arc::new(request);
        let subranges = self.split(core, &keys, at).collect();
        let read = RangeRead {
            id,
            request,
            watermark,
            map_version,
            at,
            subranges,
            missing: 0,
            is_too_large: false,
        };
        self.next_round(core, read, fx);
    }

    /// Drops all reads at a role change. Their requests fail or are restarted.
    pub fn leave(&mut self) {
        self.reads.clear();
    }

    /// Handles the reply for the subrange at `index`. After the round's last reply, starts the next
    /// round or responds.
    pub fn receive(
        &mut self,
        core: &mut Core,
        op: u64,
        index: usize,
        found: ShardReadReply,
        fx: &mut Effects,
    ) {
        let Some(mut read) = self.reads.remove(&op) else { return };
        let subrange = &mut read.subranges[index];
        match found {
            ShardReadReply::WrongOwner => subrange.state = SubrangeState::Moved,
            ShardReadReply::Rows(rows, key_set) => {
                read.is_too_large |= rows.is_err();
                // When a client pages through a range, each page starts at a different key. The
                // count of a page's first subrange would therefore never be reused.
                let is_reusable = index > 0 || read.request.count_only;
                subrange.state = match rows {
                    Ok(rows) if matches!(subrange.state, SubrangeState::Reading) => {
                        SubrangeState::Read(rows)
                    }
                    Ok(Rows { count, .. }) | Err(RangeTooLarge { count: Some(count) }) => {
                        SubrangeState::Counted(count)
                    }
                    Err(RangeTooLarge { count: None }) => SubrangeState::Uncountable,
                };
                if is_reusable && let Some(count) = subrange.count() {
                    // The map version is known only for the revision that was current when the read
                    // started.
                    let is_current = read.at == read.watermark;
                    let map_version = is_current.then_some(read.map_version);
                    let reported = ReportedCount { at: read.at, count, map_version, key_set };
                    self.counts.insert(&subrange.range, reported);
                }
            }
            ShardReadReply::Compacted(_) if read.request.revision <= 0 => {
                // A compaction has overtaken the revision being read. The client asked for the
                // current revision, so retry at the new watermark.
                probe("a compaction overtakes a current read");
                return self.begin(core, read.id, Arc::unwrap_or_clone(read.request), fx);
            }
            ShardReadReply::Compacted(_) => {
                probe("a compaction overtakes a read of the past");
                return core.reply(read.id, Err(TxnError::Compacted.into()), fx);
            }
            ShardReadReply::Corrupt => return core.reply(read.id, Err(Error::Corrupt), fx),
            ShardReadReply::History(_) | ShardReadReply::TooFar => unreachable!("not for a range"),
        }
        read.missing -= 1;
        if read.missing > 0 {
            self.reads.insert(op, read);
            return;
        }
        for subrange in std::mem::take(&mut read.subranges) {
            match subrange.state {
                SubrangeState::Moved => {
                    read.subranges.extend(self.split(core, &subrange.range, read.at))
                }
                _ => read.subranges.push(subrange),
            }
        }
        self.next_round(core, read, fx);
    }

    fn split(&self, core: &Core, keys: &KeyRange, at: Revision) -> impl Iterator<Item = Subrange> {
        let map = &core.control.map;
        map.split(keys).into_iter().map(move |(range, lane)| {
            let count = self.counts.get(&range, at, map.version());
            Subrange {
                range,
                lane,
                state: count.map_or(SubrangeState::Unknown, SubrangeState::Counted),
            }
        })
    }

    /// Requests what is still missing, or responds if nothing is.
    fn next_round(&mut self, core: &mut Core, mut read: RangeRead, fx: &mut Effects) {
        debug_assert_eq!(read.missing, 0, "the previous round has not finished");
        let mut needs = read.needs();
        if needs.is_empty() {
            let id = read.id;
            let reply = read.finish(core);
            return core.reply(id, reply, fx);
        }
        // Sort by core, because consecutive messages to one core are sent as one batch.
        needs.sort_by_key(|need| core.core_of(read.subranges[need.subrange].lane));
        let op = core.new_operation();
        read.missing = needs.len();
        // The subranges form one response, so they divide its limits in proportion to the rows
        // needed from each. `rows_max` can be `usize::MAX`, so the weight is capped to prevent
        // overflow.
        let weight = |rows_max: usize| rows_max.min(ReadLimits::RANGE.keys);
        let total = needs.iter().map(|need| weight(need.rows_max)).sum::<usize>().max(1);
        let left = read.limits_left();
        for SubrangeNeed { subrange, rows_max } in needs {
            let share = |limit: usize| limit * weight(rows_max) / total;
            let limits = ReadLimits { keys: share(left.keys), bytes: share(left.bytes) };
            if rows_max > 0 {
                read.subranges[subrange].state = SubrangeState::Reading;
            }
            let lane = read.subranges[subrange].lane;
            let message = SubrangeRead {
                op,
                subrange,
                lane,
                range: read.subranges[subrange].range.clone(),
                read: ShardRead::Range {
                    client: Origin { core: core.id, id: read.id },
                    request: Arc::clone(&read.request),
                    at: read.at,
                    rows_max,
                    limits,
                },
            };
            core.send(core.core_of(lane), Message::Read(message), fx);
        }
        self.reads.insert(op, read);
    }
}

impl RangeRead {
    /// The subranges to request next, each with the number of rows needed from it.
    fn needs(&self) -> Vec<SubrangeNeed> {
        let mut left = if self.is_too_large { 0 } else { page_rows(&self.request) };
        // `page_rows` returns `usize::MAX` if every row is needed.
        let is_page = left < usize::MAX;
        let mut needs = Vec::new();
        for (index, subrange) in self.subranges.iter().enumerate() {
            // If this subrange's count is unknown, assume that it fills the page. Later subranges
            // are then asked only for their counts in this round.
            let rows = match subrange.count() {
                Some(count) => left.min(count as usize),
                None => left,
            };
            match subrange.state {
                SubrangeState::Counted(_) if rows == 0 => {}
                SubrangeState::Unknown | SubrangeState::Counted(_) => {
                    needs.push(SubrangeNeed {
                        subrange: index,
                        rows_max: if is_page { rows } else { left },
                    });
                }
                SubrangeState::Read(_) | SubrangeState::Uncountable => {}
                SubrangeState::Reading | SubrangeState::Moved => {
                    unreachable!("the round has finished")
                }
            }
            if is_page {
                left -= rows;
            }
        }
        needs
    }

    /// The limits for one response, minus the rows and bytes received so far.
    fn limits_left(&self) -> ReadLimits {
        let mut left = ReadLimits::RANGE;
        for subrange in &self.subranges {
            if let SubrangeState::Read(rows) = &subrange.state {
                left.keys = left.keys.saturating_sub(rows.rows);
                left.bytes = left.bytes.saturating_sub(rows.kvs.len());
            }
        }
        left
    }

    /// Checks the caller's permit and merges the subranges' rows. If a subrange was too large,
    /// returns a pinned `LargeRange` instead, which the client's core then reads in slices.
    fn finish(self, core: &Core) -> Result<Reply, Error> {
        core.control.auth.admit(self.id.permit)?;
        let count: Option<i64> = self.subranges.iter().map(Subrange::count).sum();
        let count = match count {
            Some(count) if !self.is_too_large => count,
            _ => return pin_large_range(core, self.request, self.watermark, self.at, count),
        };
        let rows = self.subranges.into_iter().filter_map(|subrange| match subrange.state {
            SubrangeState::Read(rows) => Some(rows),
            _ => None,
        });
        let body = ReplyBody::Range(merge_rows(&self.request, rows.collect(), count));
        Ok(Reply { revision: self.watermark, body })
    }
}

impl Subrange {
    fn count(&self) -> Option<i64> {
        match self.state {
            SubrangeState::Counted(count) | SubrangeState::Read(Rows { count, .. }) => Some(count),
            _ => None,
        }
    }
}
