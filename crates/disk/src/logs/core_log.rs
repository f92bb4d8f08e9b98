//! A running core's log. It appends the records of each turn, tracks which turns are durable, and
//! recycles the segments that a checkpoint covers. It does not know what entries contain.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use cored_engine::lane::{Cut, LogRecord, LogRecordKind};
use cored_engine::{Effects, Input};
use cored_store::types::LaneId;
use cored_wal::{Disk, Error, Log, Sequence};

use super::retention::SegmentRetention;

/// Dereferences to its [`Log`], for timers, statistics and the handling of a full disk.
pub struct CoreLog<D> {
    log: Log<D>,
    retained: SegmentRetention,
    unpersisted: VecDeque<LoggedTurn>,
    /// When a turn last became durable, or [`CoreLog::note_progress`] was last called.
    progress_ms: u64,
    /// A durable sequence that covers every turn that the engine knows to be durable. The
    /// [`EndRecorder`](super::EndRecorder) reads it.
    pub(super) durable_end: Arc<AtomicU64>,
}

struct LoggedTurn {
    last: Sequence,
    turn: u64,
    at_ms: u64,
}

impl<D: Disk> CoreLog<D> {
    pub(super) fn new(log: Log<D>, retained: SegmentRetention) -> CoreLog<D> {
        let durable_end = Arc::new(AtomicU64::new(log.durable().0));
        CoreLog { log, retained, unpersisted: VecDeque::new(), progress_ms: 0, durable_end }
    }

    /// Takes a turn's records from `fx`, and starts to write them. Never blocks.
    pub fn write_turn(&mut self, fx: &mut Effects, now_ms: u64) -> Result<(), Error> {
        let mut last = None;
        for (lane, record) in fx.records.drain(..) {
            last = Some(self.append_record(lane, &record));
        }
        if let Some(turn) = fx.turn.take() {
            let last = last.expect("a numbered turn has records");
            self.unpersisted.push_back(LoggedTurn { last, turn, at_ms: now_ms });
        }
        self.log.submit()
    }

    pub(super) fn append_record(&mut self, lane: LaneId, record: &LogRecord) -> Sequence {
        let segment = self.log.offset().segment;
        let sequence = self.log.append(lane.0, record.kind as u8, &[&record.head, &record.body]);
        match record.entry_index() {
            Some(index) => self.retained.append(segment, lane, index, sequence.0),
            None => self.carry(lane, record),
        }
        sequence
    }

    /// Repeats a lane's hard state at the head of every later segment, so that it survives
    /// recycling.
    pub(super) fn carry(&mut self, lane: LaneId, hard_state: &LogRecord) {
        self.log.set_carry(lane.0, LogRecordKind::HardState as u8, &hard_state.head);
    }

    /// Processes completed writes. Returns the engine's input if more turns are durable now.
    pub fn take_durable(&mut self, now_ms: u64) -> Result<Option<Input>, Error> {
        self.log.complete()?;
        let durable = self.log.durable();
        let mut latest = None;
        while let Some(logged) = self.unpersisted.pop_front_if(|logged| logged.last <= durable) {
            latest = Some(logged.turn);
            self.progress_ms = now_ms;
        }
        if latest.is_some() {
            self.durable_end.store(durable.0, Relaxed);
        }
        Ok(latest.map(Input::Persisted))
    }

    /// Restarts the time of [`CoreLog::waiting_since_ms`]; see [`Input::LogProgress`].
    pub fn note_progress(&mut self, now_ms: u64) {
        self.progress_ms = now_ms;
    }

    /// Takes `pause_ms` off the time of [`CoreLog::waiting_since_ms`]; see [`Input::Paused`].
    pub fn skip_pause(&mut self, pause_ms: u64, now_ms: u64) {
        if let Some(since_ms) = self.waiting_since_ms() {
            self.progress_ms = now_ms.min(since_ms + pause_ms);
        }
    }

    /// The number of turns whose records are not durable yet.
    pub fn unpersisted_turns(&self) -> usize {
        self.unpersisted.len()
    }

    /// Since when the oldest of those turns has waited for its write. Records queued behind another
    /// write are timed from when that write completed.
    pub fn waiting_since_ms(&self) -> Option<u64> {
        self.unpersisted.front().map(|logged| logged.at_ms.max(self.progress_ms))
    }

    /// Starts to recycle the segments that a checkpoint with these cuts has made obsolete.
    pub fn recycle(&mut self, cuts: &[Cut]) -> Result<(), Error> {
        if let Some(first) = self.retained.first_needed(cuts, self.log.durable().0) {
            self.log.recycle_below(first)?;
            self.retained.recycled_below(self.log.oldest_segment());
        }
        Ok(())
    }

    /// See [`Log::close`].
    pub fn close(self) -> Result<(), Error> {
        self.log.close()
    }
}

impl<D> Deref for CoreLog<D> {
    type Target = Log<D>;

    fn deref(&self) -> &Log<D> {
        &self.log
    }
}

impl<D> DerefMut for CoreLog<D> {
    fn deref_mut(&mut self) -> &mut Log<D> {
        &mut self.log
    }
}
