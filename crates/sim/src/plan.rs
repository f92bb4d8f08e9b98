//! The parameters of a run.

use cored_engine::replay::CheckpointState;
use cored_store::format_version::Release;
use cored_store::standby::{SourceRecord, Standby};

use super::source::FIRST_IDENTITY;

/// The length of a run, what can happen in it, and what it reports.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// Number of random steps. After them, the cluster runs until idle, without new requests or
    /// failures.
    pub steps: u64,
    /// The run stops at this simulated time, skipping the checks that need an idle cluster.
    pub until_ms: u64,
    pub members: usize,
    /// Whether members are added and removed.
    pub changes: bool,
    /// Whether the cluster starts as a standby and then takes over.
    pub follows: bool,
    /// Whether members are upgraded from the previous release and downgraded again in every seed, instead
    /// of in a fifth of them. No member is then removed.
    pub releases: bool,
    pub clients: usize,
    /// Whether a seed may have crashes, and failing disks. Not all of them do.
    pub crashes: bool,
    pub disk_faults: bool,
    /// Whether the first member sends corrupted messages. Responses may then be wrong, so only
    /// assertions are checked.
    pub malformed: bool,
    /// Whether clients write at full speed. Only the memory and log limits are then checked.
    pub load: bool,
    /// Whether the seed only selects one of the fixed loads that check the costs of checkpoints. The
    /// other fields are then ignored.
    pub costs: bool,
    /// Replacements for values that the seed draws, by name. A trace starts with all names.
    pub overrides: &'static [(&'static str, u64)],
    /// Receives each line of the human-readable trace.
    pub trace: Option<fn(&str)>,
}

impl Plan {
    /// A cluster that starts with `members` members, and later adds and removes some.
    pub fn cluster(members: usize) -> Plan {
        Plan { members, changes: true, steps: 10_000, clients: 16, ..Plan::default() }
    }

    /// Three members, the first of which sends corrupted messages.
    pub fn malformed() -> Plan {
        Plan { malformed: true, steps: 5000, ..Plan::cluster(3) }
    }

    /// Clients write at full speed.
    pub fn load(members: usize) -> Plan {
        Plan { members, load: true, ..Plan::default() }
    }

    /// The state before the first log entry. A real standby has it in its first checkpoint.
    pub(super) fn first_state(&self) -> CheckpointState {
        let mut state = CheckpointState::default();
        if self.follows {
            let source = SourceRecord { identity: FIRST_IDENTITY, ..SourceRecord::default() };
            state.control.standby = Standby { is_active: true, source: source.into() };
            state.control.version.release = Release::OWN;
        }
        state
    }
}

impl Default for Plan {
    fn default() -> Plan {
        Plan {
            steps: 1500,
            until_ms: u64::MAX,
            members: 1,
            changes: false,
            follows: false,
            releases: false,
            clients: 6,
            crashes: true,
            disk_faults: true,
            malformed: false,
            load: false,
            costs: false,
            overrides: &[],
            trace: None,
        }
    }
}
