//! Every reason for which a checkpoint starts. `Reason::text` describes each one.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    // Conditions, which `Policy::due` checks on every tick, in this order.
    VersionsReleased,
    ManyVersions,
    LargeLogs,
    CorruptFile,
    RoomForCopy,
    HalfGarbage,
    SegmentGarbage,
    ShortMemory,
    FullMemory,
    Downgrade,
    EarlyForLogs,
    EarlyForMemory,

    // Events, to which the director reacts when they happen.
    Client,
    Peer,
    RangeMove,
    FullDisk,
    Defragmentation,
    Shutdown,
}

impl Reason {
    /// Whether the checkpoint is *early*: optional, and taken before any limit requires one. Early
    /// checkpoints keep the logs, the memory and the startup time small while that is cheap.
    ///
    /// An early checkpoint does not throttle writes any sooner, because the write limit derives
    /// from the regular thresholds. It also does not normally let the lanes evict entries that a
    /// lagging member needs, which would force that member to copy a checkpoint.
    pub fn is_early(self) -> bool {
        matches!(self, Reason::EarlyForLogs | Reason::EarlyForMemory)
    }

    /// The text for the operator's log.
    pub fn text(self) -> &'static str {
        match self {
            Reason::VersionsReleased => "a read has released versions",
            Reason::ManyVersions => "new versions use a lot of memory",
            Reason::LargeLogs => "the logs are large",
            Reason::CorruptFile => "a file is corrupt",
            Reason::RoomForCopy => "a copy of a checkpoint needs room",
            Reason::HalfGarbage => "half of the last one is garbage",
            Reason::SegmentGarbage => "the segments have much garbage",
            Reason::ShortMemory => "memory is short after a compaction",
            Reason::FullMemory => "the memory is full",
            Reason::Downgrade => "the cluster is being downgraded",
            Reason::EarlyForLogs => "the logs are much larger than the store",
            Reason::EarlyForMemory => {
                "new versions use much memory, and few blocks have to be rewritten"
            }
            Reason::Client => "a client requested it",
            Reason::Peer => "another member needs it",
            Reason::RangeMove => "a range is about to move",
            Reason::FullDisk => "the disk is full",
            Reason::Defragmentation => "the files are being defragmented",
            Reason::Shutdown => "the member is stopping",
        }
    }
}
