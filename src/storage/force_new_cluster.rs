//! `--force-new-cluster`: lets a member whose cluster has permanently lost its majority continue
//! alone with its data.
//!
//! ```text
//! 1. identity file    lists only this member, with a version above every earlier membership
//! 2. logs             get records that start the new cluster; see `replay::new_cluster`
//! ```
//!
//! After a crash between the two steps, the next startup completes the second regardless of its
//! flags. From then on the member starts normally.
//!
//! The flag is rejected if another member responds: the others would continue without this one, and
//! clients would see two clusters. The new cluster has its own incarnation ID, so its members and
//! the old ones reject each other.

use std::sync::Arc;

use cored_config::Config;
use cored_disk::data_dir::DataDirectory;
use cored_disk::logs::{self, Logs};
use cored_engine::replay::{CheckpointState, new_cluster};
use cored_proto::etcdserverpb as pb;
use cored_store::mvcc::base::Base;
use cored_wal::disk::direct::IoBackend;

use crate::node::Failure;

/// Like [`logs::open`], but first removes the other members if the flag is set.
pub(crate) fn open(
    data_dir: &mut DataDirectory,
    config: &Config,
    way: IoBackend,
    checkpoint: &CheckpointState,
    base: Option<&Arc<Base>>,
) -> Result<Logs, Failure> {
    // As in etcd, the flag has no effect on a member's first startup.
    let is_forced = config.force_new_cluster && data_dir.has_data();
    let open = |data_dir: &mut DataDirectory| logs::open(data_dir, config, way, checkpoint, base);
    let logs = open(data_dir)?;
    if is_forced {
        force_new_cluster(data_dir, config, &logs)?;
    }
    let start = &logs.recovery.start;
    let Some(configuration) = data_dir.unlogged_forced_membership(start.members.as_ref()) else {
        return Ok(logs);
    };
    let records = new_cluster::force_new_cluster(&logs.recovery, configuration)
        .map_err(cored_disk::Error::from)?;
    logs.append(&records)?;
    Ok(open(data_dir)?)
}

/// Step 1: rewrites the identity file. Does nothing if this is already the only member.
fn force_new_cluster(
    data_dir: &mut DataDirectory,
    config: &Config,
    logs: &Logs,
) -> Result<(), Failure> {
    let members = data_dir.members(config, &logs.recovery.start)?;
    let own = members.own().expect("a removed member does not get here");
    let others: Vec<_> = members.others().map(|member| format!("{:016x}", member.id)).collect();
    if others.is_empty() {
        tracing::warn!("--force-new-cluster: this member is already the only one; omit the flag");
        return Ok(());
    }
    let incarnation = members.configuration.incarnation;
    let is_same = |theirs: u64| theirs == incarnation || theirs == 0 || incarnation == 0;
    let responds = |member: &&pb::Member| {
        let found = cored_peer::fetch_cluster_info(&member.peer_ur_ls, &config.peer_tls);
        found.is_ok_and(|found| {
            found.cluster_id == members.cluster_id && is_same(found.configuration.incarnation)
        })
    };
    if let Some(member) = members.others().find(responds) {
        return Err(Failure::OthersRun { member: member.id });
    }
    let version =
        members.configuration.version.max(new_cluster::latest_version(&logs.recovery)) + 1;
    data_dir.force_new_cluster(own, version)?;
    tracing::warn!(
        cluster_id = format!("{:016x}", members.cluster_id),
        local_member_id = format!("{:016x}", members.own_id),
        removed_member_ids = others.join(","),
        "forcing restart member"
    );
    Ok(())
}
