//! The memory limit that a cored member needs for a number of keys, by the rule in
//! `docs/operations/disk.md`.
//!
//! The figure is calculated, because a member knows the size of its index only after a checkpoint,
//! and a load must not force one on a cluster that is in production. The test
//! `the_sizing_rule_matches_a_member` compares it with a real member.

use serde_json::{Value, json};

use crate::numbers::grouped;

/// Values of up to this size stay in the index.
const SMALL_VALUE_BYTES_MAX: usize = 128;
/// What the index adds to a key and its small value. Measured: 29.3 bytes.
const ENTRY_BYTES: usize = 32;
/// What the index holds instead of a larger value.
const REFERENCE_BYTES: usize = 20;
/// The stored data gets half of what the limit has beyond this.
const WORKING_MIB: u64 = 48;
const LIMIT_MIN_MIB: u64 = 256;

/// A number of keys of one size, each with one version and no lease.
#[derive(Clone, Copy, Debug)]
pub struct Sizing {
    keys: u64,
    bytes_per_key: u64,
}

impl Sizing {
    pub fn new(keys: u64, key_bytes: usize, value_bytes: usize) -> Sizing {
        let is_small = value_bytes <= SMALL_VALUE_BYTES_MAX;
        let held_bytes = if is_small { value_bytes } else { REFERENCE_BYTES };
        Sizing { keys, bytes_per_key: (key_bytes + ENTRY_BYTES + held_bytes) as u64 }
    }

    fn limit_mib(&self) -> u64 {
        let stored_mib = self.keys.saturating_mul(self.bytes_per_key).div_ceil(1 << 20);
        (WORKING_MIB + 2 * stored_mib).max(LIMIT_MIN_MIB)
    }

    pub fn summary(&self) -> String {
        format!(
            "{} such keys need a memory limit of {} MiB, without older versions or leases \
             (calculated with {} bytes per key; see --plan-keys)",
            grouped(self.keys as f64),
            grouped(self.limit_mib() as f64),
            self.bytes_per_key
        )
    }

    pub fn json(&self) -> Value {
        json!({
            "keys": self.keys, "bytes_per_key": self.bytes_per_key,
            "memory_limit_mib": self.limit_mib(),
        })
    }
}
