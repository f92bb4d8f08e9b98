//! A defragmentation: checkpoints one after the other, until the files have almost no garbage.
//!
//! ```text
//! checkpoint 7   applies the compactions so far, and so reveals the garbage
//! checkpoint 8   empties as many files up to 7 as the free space allows
//! …
//! checkpoint 11  removes no file up to 7: all is done, or there is no room for another step
//! ```
//!
//! The files that one checkpoint replaces are deleted before the next is built, so the space is free
//! when the clients get their replies.

use cored_store::mvcc::checkpoint::Checkpoint;

use crate::engine::message::Origin;
use crate::request::DefragmentResult;

#[derive(Default)]
pub struct Defragmentation {
    pub clients: Vec<Origin>,
    stage: Stage,
    /// Whether the last complete checkpoint had anything to defragment when it was replaced.
    was_fragmented: bool,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Stage {
    /// Any checkpoint in progress was frozen before the request.
    #[default]
    Requested,
    /// The first checkpoint is in progress, and reveals the garbage.
    First,
    /// Further checkpoints empty the files of the checkpoints up to this number.
    Through(u64),
}

impl Defragmentation {
    /// Starts over, because the client may have compacted since the defragmentation began.
    pub fn add_client(&mut self, origin: Origin) {
        self.clients.push(origin);
        self.stage = Stage::Requested;
    }

    /// Called when a checkpoint is frozen. It will defragment the files of the checkpoints up to
    /// the returned number. The first step returns `u64::MAX`, which means all files.
    pub fn begin_step(&mut self) -> u64 {
        match self.stage {
            Stage::Through(number) => number,
            Stage::Requested | Stage::First => {
                self.stage = Stage::First;
                u64::MAX
            }
        }
    }

    /// Called when `built` replaces `previous`. Returns the result, unless another step is needed.
    pub fn end_step(
        &mut self,
        previous: Option<&Checkpoint>,
        built: &Checkpoint,
    ) -> Option<DefragmentResult> {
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
        if has_removed || (is_first && built.is_fragmented(through)) {
            return None;
        }
        // This step removed no file, so if `previous` was fragmented, there was no room. Garbage
        // that only `built` has revealed comes from writes after the request, and does not count.
        if self.was_fragmented {
            Some(DefragmentResult::NoRoom)
        } else {
            Some(DefragmentResult::Done)
        }
    }
}
