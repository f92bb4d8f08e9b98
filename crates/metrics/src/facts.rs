//! What the page shows besides the cores' counters. The caller collects it for each scrape.

use std::time::Duration;

use cored_config::Features;
use cored_store::standby::State;

use super::process::Process;

/// A limit of a user or prefix, and its use on this member.
#[derive(Clone, Debug)]
pub struct LimitUse {
    /// Such as `requests`.
    pub name: &'static str,
    /// The user or prefix, or `None` if it stands for all limits of this kind.
    pub subject: Option<String>,
    pub max: i64,
    pub used: i64,
    pub rejected: i64,
}

/// A kind of condition, and whether this member has it.
#[derive(Clone, Copy, Debug)]
pub struct ConditionState {
    pub name: &'static str,
    pub severity: &'static str,
    pub holds: bool,
}

/// Values read at scrape time rather than counted by the cores.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    pub member_id: u64,
    pub leader: Option<u64>,
    pub leader_changes: u64,
    pub revision: i64,
    pub auth_revision: u64,
    pub features: Features,
    pub quota_bytes: i64,
    pub limits: Vec<LimitUse>,
    /// Whether to include the durations of calls (`--metrics extensive`).
    pub extensive: bool,
    /// The I/O backends for sockets and for the WAL.
    pub io: (&'static str, &'static str),
    /// On a standby: the source's revision if it is known, and the time since its quorum last
    /// confirmed it.
    pub standby: Option<(Option<i64>, Duration)>,
    /// With `--follow`: the state, and the Unix time in milliseconds at which it was last caught up.
    pub standby_state: Option<(State, u64)>,
    /// Each certificate file, with the Unix time in seconds at which it expires.
    pub certificates: Vec<(String, i64)>,
    pub conditions: Vec<ConditionState>,
    pub storage: StorageUse,
    /// Each consumer in the plan of the memory, with its bytes.
    pub memory_budgets: Vec<(&'static str, u64)>,
    pub process: Process,
}

/// The sizes of the latest checkpoint's parts, and the memory that they must fit in.
#[derive(Clone, Copy, Debug, Default)]
pub struct StorageUse {
    pub index_bytes: u64,
    /// The index, leases, users and limits, and the budget for them.
    pub stored_bytes: u64,
    pub index_bytes_max: u64,
    /// Includes `garbage_bytes`.
    pub segment_bytes: u64,
    pub garbage_bytes: u64,
    pub cache_bytes: u64,
    pub memory_limit_bytes: u64,
    pub memory_used_bytes: u64,
    pub heap_live_bytes: u64,
    pub is_memory_full: bool,
}
