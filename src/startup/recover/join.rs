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
//! There is no timeout. The member does not vote meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use cored_config::Config;
use cored_config::tls::Tls;
use cored_disk::checkpoints::Checkpoints;
use cored_disk::checkpoints::transfer::Purpose;
use cored_engine::timeouts::Timeouts;
use cored_peer::Route;
use cored_store::cluster::Members;

use crate::background::worker;
use crate::cluster::{bootstrap, peers};
use crate::failure::Failure;
use crate::startup::standby;

/// Bounds of the exponential backoff between rounds, for example during an election.
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_millis(500);

/// Copies a peer's checkpoint. Fails with `cored_disk::Error::Removed` if this member is removed in
/// the meantime, and with `bootstrap::Error::OtherCluster` if its standby was founded anew.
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
    while members.own().is_some() {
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
        update(&mut members, tls, timeouts);
        if purpose != Purpose::Repair
            && let Some(other) = standby::superseding_copy(config, &members)
        {
            return Err(bootstrap::Error::OtherCluster(other).into());
        }
    }
    Err(cored_disk::Error::Removed { path: config.data_dir.clone() }.into())
}

/// Refreshes the membership from the peers, which may be replaced while this member waits.
fn update(members: &mut Members, tls: &Tls, timeouts: Timeouts) {
    let found = members.others().filter_map(|member| {
        cored_peer::fetch_cluster_info(&member.peer_ur_ls, tls, timeouts).ok()
    });
    let lists = found.filter(|it| it.cluster_id == members.cluster_id).map(|it| it.configuration);
    let latest = lists.max_by_key(|list| list.version);
    if let Some(list) = latest.filter(|list| list.version > members.configuration.version) {
        members.configuration = list;
    }
}
