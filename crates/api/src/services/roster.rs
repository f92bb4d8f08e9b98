//! The Roster service: the members that the cluster should have.

use std::collections::BTreeSet;

use cored_engine::request::{self, MemberChange};
use cored_proto::coredpb::{self, RosterEntry};
use cored_proto::etcdserverpb as pb;

use super::cluster::{new_member, peer_urls};
use crate::Api;
use crate::call::Call;
use crate::status::{Code, Status};

/// The leader dials each absent entry with a thread of its own.
const ENTRIES_MAX: usize = 32;

/// Enough for a DNS name.
const NAME_BYTES_MAX: usize = 255;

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
        let roster = validate(request.entries, &self.roster(call).await?)?;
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
fn validate(entries: Vec<RosterEntry>, current: &[RosterEntry]) -> Result<Vec<pb::Member>, Status> {
    let invalid = |why: String| {
        let message = format!("cored: invalid roster: {why}").into();
        Err(Status { code: Code::InvalidArgument, message })
    };
    if !(1..=ENTRIES_MAX).contains(&entries.len()) {
        return invalid(format!("it must have 1 to {ENTRIES_MAX} members"));
    }
    let mut roster: Vec<pb::Member> = Vec::new();
    let mut all_urls = BTreeSet::new();
    for RosterEntry { name, peer_urls: urls, .. } in entries {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return invalid(format!("a name must have 1 to {NAME_BYTES_MAX} bytes"));
        }
        if roster.iter().any(|it| it.name == name) {
            return invalid(format!("duplicate name {name}"));
        }
        let urls = peer_urls(&urls)?;
        for url in &urls {
            if !all_urls.insert(url.clone()) {
                return invalid(format!("duplicate URL {url}"));
            }
        }
        for member in current.iter().filter(|it| it.member_id != 0 && !it.name.is_empty()) {
            if (member.name == name) != (member.peer_urls == urls) {
                let found = format!("{}={}", member.name, member.peer_urls.join(","));
                return invalid(format!("{name}={} conflicts with member {found}", urls.join(",")));
            }
        }
        roster.push(pb::Member { name, peer_ur_ls: urls, ..pb::Member::default() });
    }
    Ok(roster)
}
