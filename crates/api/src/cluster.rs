//! The Cluster service: lists members and changes the membership.

use std::time::SystemTime;

use bytes::Bytes;
use cored_config::Url;
use cored_engine::request::{
    Error, MemberChange, MemberError, Reply, ReplyBody, Request, StatusReply,
};
use cored_proto::Method;
use cored_proto::etcdserverpb as pb;
use cored_store::auth::Store;
use cored_store::cluster;

use super::status::Status;
use super::{Api, Caller, decode, encode};

impl Api {
    pub(super) async fn cluster(
        &self,
        method: &Method,
        caller: &Caller,
        request: Bytes,
    ) -> Result<Bytes, Status> {
        match method.name {
            "MemberAdd" => {
                let pb::MemberAddRequest { peer_ur_ls, is_learner } = decode(request)?;
                let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
                let member = cluster::joining(peer_urls(&peer_ur_ls)?, is_learner, now);
                let (header, members) =
                    self.change_members(caller, MemberChange::Add(member.clone())).await?;
                Ok(encode(&pb::MemberAddResponse { header, member: Some(member), members }))
            }
            "MemberRemove" => {
                let pb::MemberRemoveRequest { id } = decode(request)?;
                let (header, members) =
                    self.change_members(caller, MemberChange::Remove(id)).await?;
                Ok(encode(&pb::MemberRemoveResponse { header, members }))
            }
            "MemberUpdate" => {
                let pb::MemberUpdateRequest { id, peer_ur_ls } = decode(request)?;
                let peer_urls = match peer_urls(&peer_ur_ls) {
                    Ok(urls) => urls,
                    Err(status) => {
                        return Err(self.check_member(caller, id).await.err().unwrap_or(status));
                    }
                };
                let member = pb::Member { id, peer_ur_ls: peer_urls, ..Default::default() };
                let (header, members) =
                    self.change_members(caller, MemberChange::Update(member)).await?;
                Ok(encode(&pb::MemberUpdateResponse { header, members }))
            }
            "MemberPromote" => {
                let pb::MemberPromoteRequest { id } = decode(request)?;
                let (header, members) =
                    self.change_members(caller, MemberChange::Promote(id)).await?;
                Ok(encode(&pb::MemberPromoteResponse { header, members }))
            }
            "MemberList" => self.member_list(caller, decode(request)?).await,
            name => Err(Status::unimplemented(name)),
        }
    }

    /// Checks that the caller may modify member `id`, and that the member exists.
    async fn check_member(&self, caller: &Caller, id: u64) -> Result<(), Status> {
        self.permit(&self.identify(caller), Store::check_admin)?;
        let (_, StatusReply { members, .. }) = self.engine_status().await?;
        let is_known = members.iter().any(|member| member.id == id);
        if is_known { Ok(()) } else { Err(MemberError::NotFound.into()) }
    }

    /// Changes the membership. It is not part of the key space, so the header has no revision.
    async fn change_members(
        &self,
        caller: &Caller,
        change: MemberChange,
    ) -> Result<(Option<pb::ResponseHeader>, Vec<pb::Member>), Status> {
        let permit = self.permit(&self.identify(caller), Store::check_admin)?;
        self.check_root_at_source(caller, Ok(permit)).await?;
        let own_id = self.queue.identity().member_id;
        let removes_this = matches!(change, MemberChange::Remove(id) if id == own_id);
        let request = Request::Members(change);
        let reply = match self.queue.call(permit, request.clone()).await {
            // This member is the leader and is transferring leadership before its removal.
            Err(Error::NoLeader) if removes_this => {
                self.wait_for_leader(|leader| leader != own_id).await?;
                self.queue.call(permit, request).await?
            }
            reply => reply?,
        };
        let Reply { body: ReplyBody::Members(members), .. } = reply else {
            unreachable!("expected Reply::Members")
        };
        Ok((Some(self.queue.header(0)), members))
    }

    async fn member_list(
        &self,
        caller: &Caller,
        list: pb::MemberListRequest,
    ) -> Result<Bytes, Status> {
        if list.linearizable {
            self.read_index().await?;
        }
        let permitted = self.permit(&self.identify(caller), Store::check_authenticated);
        let source_method = ("etcdserverpb.Cluster", "MemberList");
        self.or_permitted_at_source(caller, source_method, permitted, false).await?;
        let (_, StatusReply { mut members, .. }) = self.engine_status().await?;
        let own_id = self.queue.identity().member_id;
        if let Some(own) = members.iter_mut().find(|member| member.id == own_id) {
            // After a restart, the membership may not have this member's new client URLs yet.
            own.client_ur_ls.clone_from(&self.settings.client_urls);
        }
        let header = Some(self.queue.header(0));
        Ok(encode(&pb::MemberListResponse { header, members }))
    }
}

/// Sorts and normalizes peer URLs, which is how the membership stores them.
fn peer_urls(texts: &[String]) -> Result<Vec<String>, Status> {
    let urls = Url::parse_all(texts).filter(|urls| !urls.is_empty());
    let urls = urls.ok_or(Status::MEMBER_BAD_URLS)?;
    Ok(urls.iter().map(ToString::to_string).collect())
}
