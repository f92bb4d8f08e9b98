//! The Roster service: the members that the cluster should have.

use cored_engine::request::{self, MemberChange};
use cored_proto::coredpb::{self, RosterEntry};
use cored_proto::etcdserverpb as pb;

use super::cluster::{new_member, peer_urls};
use crate::Api;
use crate::call::Call;
use crate::status::{Code, Status};

/// With this code, clients treat the cluster like an etcd.
const NO_VERSION: Status = Status::fixed(
    Code::Unimplemented,
    "cored: the roster needs a cluster version, so every member must have started once",
);

impl Api {
    pub(crate) async fn roster_apply(
        &self,
        call: &Call,
        request: coredpb::RosterApplyRequest,
    ) -> Result<coredpb::RosterApplyResponse, Status> {
        let roster = normalize(request.entries, &self.roster(call).await?)?;
        let (header, members) = self.change_members(call, MemberChange::Apply(roster)).await?;
        Ok(coredpb::RosterApplyResponse { header, members })
    }

    pub(crate) async fn roster_list(
        &self,
        call: &Call,
        _: coredpb::RosterListRequest,
    ) -> Result<coredpb::RosterListResponse, Status> {
        let entries = self.roster(call).await?;
        Ok(coredpb::RosterListResponse { header: Some(self.queue.header(0)), entries })
    }

    pub(crate) async fn member_replace(
        &self,
        call: &Call,
        request: coredpb::MemberReplaceRequest,
    ) -> Result<coredpb::MemberReplaceResponse, Status> {
        self.require_roster().await?;
        let new = new_member(&request.peer_urls, false)?;
        let change = MemberChange::Replace { old: request.member_id, new };
        let (header, members) = self.change_members(call, change).await?;
        Ok(coredpb::MemberReplaceResponse { header, members })
    }

    async fn roster(&self, call: &Call) -> Result<Vec<RosterEntry>, Status> {
        self.require_roster().await?;
        Ok(self.call_as_root(call, request::Roster).await?.body)
    }

    /// Catches up with the leader, and checks the cluster version.
    async fn require_roster(&self) -> Result<(), Status> {
        self.queue.read_index().await?;
        if self.queue.view().version.release.is_supported() { Ok(()) } else { Err(NO_VERSION) }
    }
}

/// Returns the roster with normalized URLs. An entry that has only the name or only the URLs of a
/// `current` member is probably a typing error.
fn normalize(
    entries: Vec<RosterEntry>,
    current: &[RosterEntry],
) -> Result<Vec<pb::Member>, Status> {
    let mut roster = Vec::new();
    for RosterEntry { name, peer_urls: urls, .. } in entries {
        let urls = peer_urls(&urls)?;
        for member in current.iter().filter(|it| it.member_id != 0 && !it.name.is_empty()) {
            if (member.name == name) != (member.peer_urls == urls) {
                let given = format!("{name}={}", urls.join(","));
                let found = format!("{}={}", member.name, member.peer_urls.join(","));
                let message =
                    format!("cored: invalid roster: {given} conflicts with member {found}");
                return Err(Status { code: Code::InvalidArgument, message: message.into() });
            }
        }
        roster.push(pb::Member { name, peer_ur_ls: urls, ..pb::Member::default() });
    }
    Ok(roster)
}
