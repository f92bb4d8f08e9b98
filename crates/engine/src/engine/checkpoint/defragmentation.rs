//! Defragmentation: a series of checkpoints, called *passes*, that continues until the files have
//! almost no garbage. A file is *fragmented* if it has more than about 3 % of garbage, or is in an
//! outdated format. A pass empties such a file by copying its live data to a new file. Each file
//! has the number of the checkpoint that wrote it. For example:
//!
//! ```text
//! pass           effect
//! checkpoint 7   applies the compactions so far, which reveals how much garbage each file has
//! checkpoint 8   empties as many of the files numbered up to 7 as the free disk space allows
//! …
//! checkpoint 11  removes no file numbered up to 7, so the series ends: either no such file is
//!                fragmented, or there is no room to empty one
//! ```
//!
//! The files that one checkpoint replaces are deleted before the next checkpoint is built. The last
//! pass replaces none of the files being defragmented, so their space is already free when the
//! clients get their replies.

use cored_store::mvcc::checkpoint::Checkpoint;

use crate::engine::message::Origin;
use crate::request::DefragmentResult;

#[derive(Default)]
pub struct Defragmentation {
    pub clients: Vec<Origin>,
    stage: Stage,
    /// Whether the latest pass had work to do: whether a file numbered up to the value in
    /// `Stage::Through` was fragmented when that pass began.
    was_fragmented: bool,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Stage {
    /// No pass has begun. A checkpoint that is in progress does not count as a pass, because it was
    /// frozen before the request.
    #[default]
    Requested,
    /// The first checkpoint is in progress, and reveals the garbage.
    First,
    /// The further passes empty the fragmented files that are numbered up to this value.
    Through(u64),
}

impl Defragmentation {
    /// Adds a waiting client and restarts from the first pass, because the client may have
    /// compacted since the defragmentation began.
    pub fn add_client(&mut self, origin: Origin) {
        self.clients.push(origin);
        self.stage = Stage::Requested;
    }

    /// Called when a checkpoint is frozen. That checkpoint will defragment the files numbered up to
    /// the returned value. For the first pass, the value is `u64::MAX`, which means all files.
    pub fn begin_pass(&mut self) -> u64 {
        match self.stage {
            Stage::Through(number) => number,
            Stage::Requested | Stage::First => {
                self.stage = Stage::First;
                u64::MAX
            }
        }
    }

    /// Called when `built` replaces `previous`. Returns the result, or `None` if the
    /// defragmentation continues. Either checkpoint may be partial: an intermediate result of a
    /// build, which then continues. Only a complete checkpoint ends a pass.
    pub fn end_pass(
        &mut self,
        previous: Option<&Checkpoint>,
        built: &Checkpoint,
    ) -> Option<DefragmentResult> {
        // A complete `previous` is the checkpoint with which this pass began.
        if let Some(previous) = previous
            && !previous.is_partial()
        {
            self.was_fragmented =
                matches!(self.stage, Stage::Through(number) if previous.is_fragmented(number));
        }
        if built.is_partial() {
            return None;
        }
        let is_first = self.stage == Stage::First;
        let through = match self.stage {
            Stage::Requested => return None,
            Stage::First => built.files().keys().next_back().map_or(0, |file| file.checkpoint),
            Stage::Through(number) => number,
        };
        self.stage = Stage::Through(through);
        let mut old_files = previous.into_iter().flat_map(|previous| previous.files().keys());
        let has_removed = old_files.any(|file| {
            (is_first || file.checkpoint <= through) && !built.files().contains_key(file)
        });
        // If a file was removed, another pass follows, so that the file is deleted before the
        // clients get their replies. The first pass defragments all files, so any file counts.
        if has_removed || (is_first && built.is_fragmented(through)) {
            return None;
        }
        // This pass removed no file numbered up to `through`. If such a file was fragmented, there
        // was no room to empty it. Garbage that only `built` has revealed comes from writes after
        // the request, and does not count.
        if self.was_fragmented {
            Some(DefragmentResult::NoRoom)
        } else {
            Some(DefragmentResult::Done)
        }
    }
}
