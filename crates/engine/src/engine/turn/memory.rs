//! What the engine is told about the member's memory. The engine measures nothing itself, so that
//! a simulation is deterministic.

/// How short the member is of memory. Each level also has the effects of those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// Only the value cache shrinks.
    Low,
    /// Writes are throttled.
    Moderate,
    /// Operations that pin old versions are canceled, and the server stops reading from the clients
    /// that use the most memory.
    High,
    /// The clients that use the most memory are disconnected.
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
    /// A checkpoint is due when the versions written since the last checkpoint use this much
    /// memory, or earlier if `room_bytes` is low.
    pub versions_bytes_max: u64,
    /// The memory counts as full when a checkpoint's index exceeds this size, even if there is room
    /// left.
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
