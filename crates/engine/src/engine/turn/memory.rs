//! What the engine is told about the member's memory. The engine measures nothing itself, so that
//! a simulation is deterministic.

/// How short the member is of memory. Each level also has the effects of those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// Only the value cache shrinks.
    Low,
    /// Writes are throttled.
    Moderate,
    /// Whatever pins old state is canceled, and the largest clients are not read from.
    High,
    /// The largest clients are disconnected.
    Critical,
    /// The other measures have not freed enough, so the cluster rejects writes that need space.
    Full,
}

/// The member's memory at the last measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    pub pressure: Pressure,
    /// How many more bytes writes may use before the memory is full. The value cache counts as
    /// free.
    pub room_bytes: u64,
    /// A checkpoint is due when the versions since the last one use this much, or earlier if there
    /// is little room.
    pub versions_bytes_max: u64,
    /// The member is also full when the index of a checkpoint exceeds this size.
    pub index_bytes_max: u64,
}

impl Memory {
    /// A member that never runs out of memory.
    pub const fn ample(versions_bytes_max: u64) -> Memory {
        Memory {
            pressure: Pressure::Low,
            room_bytes: u64::MAX,
            versions_bytes_max,
            index_bytes_max: u64::MAX,
        }
    }
}
