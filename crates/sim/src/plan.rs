//! The parameters of a run.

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
    /// Whether members are upgraded to the next release and downgraded again. If so, none is
    /// removed.
    pub releases: bool,
    pub clients: usize,
    pub crashes: bool,
    pub disk_faults: bool,
    /// Whether the first member sends corrupted messages. Responses may then be wrong, so only
    /// assertions are checked.
    pub malformed: bool,
    /// Whether clients write at full speed. Only the memory and log limits are then checked.
    pub load: bool,
    /// Receives each line of the human-readable trace.
    pub trace: Option<fn(&str)>,
}

impl Plan {
    /// Chooses the faults for a seed: half of the seeds have disk faults, two thirds have crashes,
    /// and a fifth of the clusters change release.
    pub fn of(self, seed: u64) -> Plan {
        let releases = self.changes && !self.malformed && !self.follows && seed % 5 == 1;
        let (disk_faults, crashes) = (seed.is_multiple_of(2), !seed.is_multiple_of(3));
        Plan { disk_faults, crashes, releases, ..self }
    }

    /// A cluster that starts with `members` members, and later adds and removes some.
    pub fn cluster(members: usize) -> Plan {
        Plan { members, changes: true, steps: 20_000, clients: 16, ..Plan::default() }
    }

    /// Three members, the first of which sends corrupted messages.
    pub fn malformed() -> Plan {
        Plan { malformed: true, steps: u64::MAX, until_ms: 30_000, ..Plan::cluster(3) }
    }

    /// Clients write at full speed.
    pub fn load(members: usize) -> Plan {
        Plan { members, load: true, ..Plan::default() }
    }
}

impl Default for Plan {
    fn default() -> Plan {
        Plan {
            steps: 4000,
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
            trace: None,
        }
    }
}
