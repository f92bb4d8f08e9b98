//! A new member of an existing cluster copies a checkpoint of the leader before it opens its logs and accepts clients.
//! So it starts only once, and no client request is lost.
//!
//! ```text
//! new member   asks each member whether it leads ─▶ copies the checkpoint ─▶ opens its logs ─▶ accepts clients
//! leader       makes a checkpoint if necessary, and keeps the entries after it
//! ```
//!
//! It waits as long as that takes. It has no vote yet, so the others do not wait for it.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use super::Failure;
use crate::checkpoint::Needs;
use crate::cluster::Members;
use crate::config::Config;
use crate::config::tls::Tls;
use crate::peer;
use crate::storage::checkpoints::Checkpoints;

/// The leader is expected to answer within this time. After it, the checkpoint of any member is good enough.
const LEADER_WITHIN: Duration = Duration::from_secs(5);

/// Time between two rounds of requests, for example while the cluster elects a leader. It doubles after each round.
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_millis(500);

/// Copies a checkpoint of another member. `follows` is set if this is a founder of a cluster that follows another one.
///
/// # Errors
/// [`Failure::Removed`] if this member is removed meanwhile.
pub(super) fn copy_checkpoint(
    checkpoints: &mut Checkpoints,
    (peers, tls): (&peer::Checkpoints, &Tls),
    mut members: Members,
    config: &Config,
    follows: bool,
) -> Result<(), Failure> {
    let (began, mut retry) = (Instant::now(), RETRY_MIN);
    let mut last_errors = BTreeMap::new();
    while members.own().is_some() {
        for member in members.others() {
            // A cluster that follows another one has no leader yet, so any member will do.
            let must_lead = !follows && began.elapsed() < LEADER_WITHIN;
            let from = format!("{:016x}", member.id);
            let asked = peers.ask(member.id, &member.peer_ur_ls, &Needs::default(), must_lead);
            let copied = asked.map_err(|error| error.to_string()).and_then(|found| {
                let Some(mut socket) = found else { return Ok(None) };
                tracing::info!(from, "this member is new; copying the checkpoint of another one");
                checkpoints.receive(&mut socket).map(Some).map_err(|error| error.to_string())
            });
            match copied {
                Ok(None) => {}
                Ok(Some(revision)) => {
                    tracing::info!(revision, took = ?began.elapsed(), "copied the checkpoint");
                    return Ok(());
                }
                Err(error) if last_errors.get(&member.id) != Some(&error) => {
                    tracing::warn!(error, from, "cannot get a checkpoint of another member");
                    last_errors.insert(member.id, error);
                }
                Err(_) => {}
            }
        }
        thread::sleep(retry);
        retry = RETRY_MAX.min(2 * retry);
        update(&mut members, tls);
    }
    Err(Failure::Removed { path: config.data_dir.clone() })
}

/// Asks the other members for a newer membership: they can be replaced while this one waits.
fn update(members: &mut Members, tls: &Tls) {
    let found = members.others().filter_map(|member| peer::ask(&member.peer_ur_ls, tls).ok());
    let lists = found.filter(|it| it.cluster_id == members.cluster_id).map(|it| it.configuration);
    let latest = lists.max_by_key(|list| list.version);
    if let Some(list) = latest.filter(|list| list.version > members.configuration.version) {
        members.configuration = list;
    }
}
