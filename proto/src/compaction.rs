//! etcd's modes of automatic compaction, which the flags set and the engine carries out.

/// How much history automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    Period {
        /// Never 0.
        ms: u64,
    },
    /// Always positive.
    Revisions(i64),
}
