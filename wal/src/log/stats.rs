//! A log's write offset and counters.

/// The offset at which the next group will be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Offset {
    pub segment: u64,
    pub offset_bytes: u64,
}

/// Counters since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Groups whose write has started. To measure latency, note when this counter passes a group's
    /// number and when `groups_finished` does.
    pub groups_started: u64,
    /// Groups that are durable along with all earlier groups.
    pub groups_finished: u64,
    /// Records in finished groups.
    pub records: u64,
    /// Bytes written in finished groups, padding included.
    pub bytes: u64,
    /// Seals queued: empty frames that record which records were durable.
    pub seals: u64,
    /// File operations (open, write, sync and so on) that were started to create and remove
    /// segments.
    pub job_steps: u64,
    /// Segments that the log has moved on to.
    pub segments: u64,
    /// How often a group needed the next segment before its creation had even started. Waiting for
    /// a creation that is already in progress is not counted.
    pub segment_waits: u64,
    /// Failures to create the next segment because the disk was full.
    pub segments_failed: u64,
}
