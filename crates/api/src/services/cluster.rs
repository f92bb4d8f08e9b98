//! The Cluster service: lists members and changes the membership.

use std::time::SystemTime;

use cored_config::Url;
use cored_engine::request::{self, MemberChange, MemberError, StatusReply};
use cored_proto::etcdserverpb as pb;
use cored_store::cluster;

use crate::Api;
use crate::call::Call;
use crate::status::Status;

impl Api {
    pub(crate) async fn member_add(
        &self,
        call: &Call,
        request: pb::MemberAddRequest,
    ) -> Result<pb::MemberAddResponse, Status> {
        let member = new_member(&request.peer_ur_ls, request.is_learner)?;
        let (header, members) =
            self.change_members(call, MemberChange::Add(member.clone())).await?;
        Ok(pb::MemberAddResponse { header, member: Some(member), members })
    }

    pub(crate) async fn member_remove(
        &self,
        call: &Call,
        request: pb::MemberRemoveRequest,
    ) -> Result<pb::MemberRemoveResponse, Status> {
        let (header, members) = match self
            .change_members(call, MemberChange::Remove(request.id))
            .await
        {
            // etcd has another error if enough members have started, but some are not running.
            Err(status) if status == MemberError::NotEnoughStarted.into() => {
                let mut voters = self.call_as_root(call, request::Status).await?.body.members;
                voters.retain(|member| member.id != request.id && !member.is_learner);
                let started =
                    voters.iter().filter(|member| !member.client_ur_ls.is_empty()).count();
                return Err(if started > voters.len() / 2 { Status::UNHEALTHY } else { status });
            }
            changed => changed?,
        };
        Ok(pb::MemberRemoveResponse { header, members })
    }

    pub(crate) async fn member_update(
        &self,
        call: &Call,
        request: pb::MemberUpdateRequest,
    ) -> Result<pb::MemberUpdateResponse, Status> {
        let peer_ur_ls = match peer_urls(&request.peer_ur_ls) {
            Ok(urls) => urls,
            // An unknown member takes precedence.
            Err(status) => {
                let members = self.call_as_root(call, request::Status).await?.body.members;
                let is_known = members.iter().any(|member| member.id == request.id);
                return Err(if is_known { status } else { MemberError::NotFound.into() });
            }
        };
        let member = pb::Member { id: request.id, peer_ur_ls, ..Default::default() };
        let (header, members) = self.change_members(call, MemberChange::Update(member)).await?;
        Ok(pb::MemberUpdateResponse { header, members })
    }

    pub(crate) async fn member_promote(
        &self,
        call: &Call,
        request: pb::MemberPromoteRequest,
    ) -> Result<pb::MemberPromoteResponse, Status> {
        let (header, members) =
            self.change_members(call, MemberChange::Promote(request.id)).await?;
        Ok(pb::MemberPromoteResponse { header, members })
    }

    /// Changes the membership. It is not part of the key space, so the header has no revision.
    pub(super) async fn change_members(
        &self,
        call: &Call,
        change: MemberChange,
    ) -> Result<(Option<pb::ResponseHeader>, Vec<pb::Member>), Status> {
        let own_id = self.queue.identity().member_id;
        let removes_this = matches!(change, MemberChange::Remove(id) | MemberChange::Replace { old: id, .. } if id == own_id);
        let reply = match self.call_as_root(call, change.clone()).await {
            // This member is the leader and is transferring leadership before its removal.
            Err(status) if removes_this && status == Status::NO_LEADER => {
                self.wait_for_leader(|leader| leader != own_id).await?;
                self.call_as_root(call, change).await?
            }
            reply => reply?,
        };
        Ok((Some(self.queue.header(0)), reply.body))
    }

    pub(crate) async fn member_list(
        &self,
        call: &Call,
        list: pb::MemberListRequest,
    ) -> Result<pb::MemberListResponse, Status> {
        if list.linearizable {
            self.queue.read_index().await?;
        }
        let StatusReply { mut members, .. } = self.call_as_user(call, request::Status).await?.body;
        let own_id = self.queue.identity().member_id;
        if let Some(own) = members.iter_mut().find(|member| member.id == own_id) {
            // After a restart, the membership may not have this member's new client URLs yet.
            own.client_ur_ls.clone_from(&self.settings.client_urls);
        }
        let header = Some(self.queue.header(0));
        Ok(pb::MemberListResponse { header, members })
    }
}

/// A member with an ID that none has had.
pub(super) fn new_member(urls: &[String], is_learner: bool) -> Result<pb::Member, Status> {
    let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_nanos());
    Ok(cluster::joining(peer_urls(urls)?, is_learner, now))
}

/// Sorts and normalizes peer URLs, which is how the membership stores them.
pub(super) fn peer_urls(texts: &[String]) -> Result<Vec<String>, Status> {
    let urls = Url::parse_all(texts).filter(|urls| !urls.is_empty());
    let urls = urls.ok_or(Status::MEMBER_BAD_URLS)?;
    // As text, like those from `--initial-cluster`.
    let mut urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
    urls.sort();
    Ok(urls)
}
