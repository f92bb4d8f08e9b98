//! `--force-new-cluster`: lets a member whose cluster has permanently lost its majority continue
//! alone with its data.
//!
//! A new generation of logs gets the entries that remain usable and a membership with only this
//! member; see `replay::new_cluster`. The switch to it is atomic, and from then on the member starts
//! normally.
//!
//! The flag is rejected if another member responds: the others would continue without this one, and
//! clients would see two clusters. The new cluster has its own incarnation ID, so its members and
//! the old ones reject each other.

use cored_config::Config;
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;

use crate::node::Failure;

/// Returns whether there are other members to remove. Fails if one of them is running.
pub(crate) fn check(config: &Config, members: &Members) -> Result<bool, Failure> {
    let others: Vec<_> = members.others().map(|member| format!("{:016x}", member.id)).collect();
    if others.is_empty() {
        tracing::warn!("--force-new-cluster: this member is already the only one; omit the flag");
        return Ok(false);
    }
    let incarnation = members.configuration.incarnation;
    let is_same = |theirs: u64| theirs == incarnation || theirs == 0 || incarnation == 0;
    let responds = |member: &&pb::Member| {
        let found = cored_peer::fetch_cluster_info(
            &member.peer_ur_ls,
            &config.peer_tls,
            crate::timeouts(config),
        );
        found.is_ok_and(|found| {
            found.cluster_id == members.cluster_id && is_same(found.configuration.incarnation)
        })
    };
    if let Some(member) = members.others().find(responds) {
        return Err(Failure::OthersRun { member: member.id });
    }
    tracing::warn!(
        cluster_id = format!("{:016x}", members.cluster_id),
        local_member_id = format!("{:016x}", members.own_id),
        removed_member_ids = others.join(","),
        "forcing restart member"
    );
    Ok(true)
}
