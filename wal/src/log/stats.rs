//! A log's write offset and counters. A group is the batch of records in one disk write.

/// The offset at which the next group will be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Offset {
    pub segment: u64,
    pub offset_bytes: u64,
}

/// Counters since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Groups whose write has started. The latency of the nth write is the time from this counter
    /// reaching n until `groups_finished` does.
    pub groups_started: u64,
    /// Bytes of those groups, padding included.
    pub bytes_started: u64,
    /// Groups that are durable along with all earlier groups.
    pub groups_finished: u64,
    /// Records in finished groups.
    pub records: u64,
    /// Bytes written in finished groups, padding included.
    pub bytes: u64,
    /// Seals queued. A seal is an empty frame that marks the earlier records as durable.
    pub seals: u64,
    /// File operations (open, write, sync and so on) that were started to create and remove
    /// segments.
    pub job_steps: u64,
    /// How often the log has moved on to a new segment.
    pub segments: u64,
    /// How often a group needed the next segment before its creation had even started. Waiting for
    /// a creation that is already in progress is not counted.
    pub segment_waits: u64,
    /// Failures to create the next segment because the disk was full.
    pub segments_failed: u64,
    /// Writes of groups that have failed because the disk was full.
    pub writes_failed: u64,
}
