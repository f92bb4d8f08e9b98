//! A member that joins an existing cluster copies the leader's checkpoint before it opens its logs
//! and accepts clients. This avoids a restart, which would drop client requests.
//!
//! ```text
//! new member   finds the leader ─▶ copies the checkpoint ─▶ opens its logs ─▶ accepts clients
//! leader       builds a checkpoint if necessary, and keeps the entries after it
//! ```
//!
//! So does a member whose index is corrupt, from any peer. It keeps its logs, and with them its votes
//! and everything that it has acknowledged. The peer needs no quorum to build a checkpoint.
//!
//! There is no timeout. The member does not vote meanwhile. If it is removed, it exits by the same rule
//! as a running member (R14): peers that do not know of the removal may need it for their quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use cored_config::Config;
use cored_config::tls::Tls;
use cored_disk::checkpoints::Checkpoints;
use cored_disk::checkpoints::transfer::Purpose;
use cored_engine::count_removal_notice;
use cored_engine::timeouts::Timeouts;
use cored_peer::Route;
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;
use cored_store::redo::Configuration;

use crate::background::worker;
use crate::cluster::{bootstrap, peers};
use crate::failure::Failure;
use crate::startup::standby;

/// Bounds of the exponential backoff between rounds, for example during an election.
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_millis(500);

/// Copies a peer's checkpoint. Fails with `cored_disk::Error::Removed` once this member's removal is
/// confirmed, and with `bootstrap::Error::OtherCluster` if its standby was founded anew.
pub(super) fn copy_checkpoint(
    checkpoints: &mut Checkpoints,
    mut purpose: Purpose,
    mut members: Members,
    lanes: u16,
    tls: &Arc<Tls>,
    config: &Config,
) -> Result<(), Failure> {
    let began = Instant::now();
    let mut retry = RETRY_MIN;
    let timeouts = peers::timeouts(config);
    let peers = cored_peer::CheckpointClient::new(&members, lanes, Arc::clone(tls), timeouts);
    let mut last_errors = BTreeMap::new();
    let mut removal = Removal::new(&members);
    loop {
        for member in members.others() {
            if let Purpose::Join { must_lead } = &mut purpose {
                *must_lead &=
                    began.elapsed() < Duration::from_millis(timeouts.leaders_checkpoint_ms);
            }
            let from = format!("{:016x}", member.id);
            let copied = worker::copy(checkpoints, &peers, purpose, &Route::to(member));
            match copied.map_err(|error| error.to_string()) {
                Ok(None) => {}
                Ok(Some(revision)) => {
                    tracing::info!(revision = revision.0, from, took = ?began.elapsed(), "copied the checkpoint");
                    return Ok(());
                }
                Err(error) if last_errors.get(&member.id) != Some(&error) => {
                    tracing::warn!(error, from, "cannot fetch a checkpoint from another member");
                    last_errors.insert(member.id, error);
                }
                Err(_) => {}
            }
        }
        thread::sleep(retry);
        retry = RETRY_MAX.min(2 * retry);
        let lists = update(&mut members, tls, timeouts);
        if removal.count(&members, &lists) {
            return Err(cored_disk::Error::Removed { path: config.data_dir.clone() }.into());
        }
        if purpose != Purpose::Repair
            && let Some(other) = standby::superseding_copy(config, &members)
        {
            return Err(bootstrap::Error::OtherCluster(other).into());
        }
    }
}

/// Refreshes the membership from the peers, which may be replaced while this member waits. Returns the
/// membership of each peer that has responded.
fn update(members: &mut Members, tls: &Tls, timeouts: Timeouts) -> BTreeMap<u64, Configuration> {
    let mut lists = BTreeMap::new();
    for member in members.others() {
        if let Ok(found) = cored_peer::fetch_cluster_info(&member.peer_ur_ls, tls, timeouts)
            && found.cluster_id == members.cluster_id
        {
            lists.insert(member.id, found.configuration);
        }
    }
    let latest = lists.values().max_by_key(|list| list.version);
    if let Some(list) = latest.filter(|list| list.version > members.configuration.version) {
        members.configuration.clone_from(list);
    }
    lists
}

/// Counts the peers that know of this member's removal.
struct Removal {
    own: Option<pb::Member>,
    /// A membership below this version can omit this member because it was not added yet.
    first_version: u64,
    notices: BTreeSet<u64>,
    is_logged: bool,
}

impl Removal {
    fn new(members: &Members) -> Removal {
        Removal {
            own: members.own().cloned(),
            first_version: members.configuration.version,
            notices: BTreeSet::new(),
            is_logged: false,
        }
    }

    /// Takes the notices among `lists`, and returns whether this member must exit.
    fn count(&mut self, members: &Members, lists: &BTreeMap<u64, Configuration>) -> bool {
        if members.own().is_some() {
            return false;
        }
        for (from, list) in lists {
            let is_omitted = list.members.iter().all(|member| member.id != members.own_id);
            if is_omitted
                && list.version >= self.first_version
                && count_removal_notice(&mut self.notices, self.own.as_ref(), *from, list)
            {
                return true;
            }
        }
        if !std::mem::replace(&mut self.is_logged, true) {
            warn_of_removal();
        }
        false
    }
}

pub(super) fn warn_of_removal() {
    tracing::warn!("this member has been removed. It exits once half of the voters confirm that");
}
