//! The Maintenance service: status, alarms, data hashes, leadership transfer and defragmentation.
//! Defragmenting just takes a checkpoint, which does not block clients.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use cored_conditions::{Finding, Impact, Kind};
use cored_config::{ETCD_VERSION, VERSION};
use cored_engine::control_state::Alarms;
use cored_engine::request::{
    self, DefragmentResult, HashReply, HistoryEnd, Reply, Request, StatusReply, TypedRequest,
};
use cored_proto::call::ClusterIdentity;
use cored_proto::etcdserverpb as pb;
use cored_store::auth::Store;
use cored_store::format_version::{ClusterVersion, Downgrade, Release};
use cored_store::standby::is_fence;
use pb::alarm_request::AlarmAction;
use pb::downgrade_request::DowngradeAction;

use crate::call::Call;
use crate::status::{Code, FENCED, Status};
use crate::{Api, ETCD_CLUSTER_VERSION, Settings};

/// How often to poll for a leader change.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Api {
    pub(crate) async fn hash_kv(
        &self,
        call: &Call,
        request: pb::HashKvRequest,
    ) -> Result<pb::HashKvResponse, Status> {
        let began = Instant::now();
        let query = request::HashKv { revision: request.revision };
        let Reply { revision, body } = self.maintain(call, query).await?;
        self.metrics.durations.hash_kv.observe(began.elapsed());
        let HashReply { hash, compact_revision, hash_revision } = body;
        let header = Some(self.queue.header(revision.0));
        Ok(pb::HashKvResponse { header, hash, compact_revision, hash_revision })
    }

    pub(crate) async fn hash(
        &self,
        call: &Call,
        _: pb::HashRequest,
    ) -> Result<pb::HashResponse, Status> {
        let began = Instant::now();
        let reply = self.maintain(call, request::Hash).await?;
        self.metrics.durations.hash.observe(began.elapsed());
        Ok(pb::HashResponse {
            header: Some(self.queue.header(reply.revision.0)),
            hash: reply.body.hash,
        })
    }

    pub(crate) async fn defragment(
        &self,
        call: &Call,
        _: pb::DefragmentRequest,
    ) -> Result<pb::DefragmentResponse, Status> {
        match self.maintain(call, request::Defragment).await?.body {
            // Like etcd, send no header.
            DefragmentResult::Done => Ok(pb::DefragmentResponse { header: None }),
            DefragmentResult::NoRoom => Err(Status::DEFRAGMENT_NO_ROOM),
            DefragmentResult::CheckpointFailed => Err(Status::DEFRAGMENT_FAILED),
        }
    }

    /// Transfers leadership from this member to another voter and waits for completion.
    pub(crate) async fn move_leader(
        &self,
        call: &Call,
        request: pb::MoveLeaderRequest,
    ) -> Result<pb::MoveLeaderResponse, Status> {
        // Like etcd, send no header.
        let to = request.target_id;
        let done = pb::MoveLeaderResponse { header: None };
        let leader = &self.settings.leader;
        let own_id = self.queue.identity().member_id;
        if leader.id() != Some(own_id) {
            return Err(Status::NOT_LEADER);
        }
        let StatusReply { members, .. } = self.call_as_root(call, request::Status).await?.body;
        if !members.iter().any(|member| member.id == to && !member.is_learner) {
            return Err(Status::BAD_LEADER_TRANSFEREE);
        }
        leader.choose(to);
        if to == own_id {
            return Ok(done);
        }
        leader.hand_to(Some(to));
        // `hand_to` only records the target. A status request triggers a turn on every core, so
        // that core 0 notices it and starts the transfer. If the request fails, the next turn does.
        let _ = self.queue.own_status().await;
        self.wait_for_leader(|leader| leader == to).await.map(|()| done)
    }

    /// Waits for a leader whose ID satisfies `is_new`.
    pub(crate) async fn wait_for_leader(&self, is_new: impl Fn(u64) -> bool) -> Result<(), Status> {
        let Settings { leader, sleep, .. } = &self.settings;
        let tries = self.settings.timeouts().request_ms / POLL_INTERVAL.as_millis() as u64;
        for _ in 0..tries {
            if leader.id().is_some_and(&is_new) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(Status::MOVE_TOO_LONG)
    }

    /// Validates, enables or cancels a downgrade to the previous cored release, with etcd's errors.
    /// As in etcd, cancelling when there is no downgrade succeeds.
    pub(crate) async fn downgrade(
        &self,
        call: &Call,
        request: pb::DowngradeRequest,
    ) -> Result<pb::DowngradeResponse, Status> {
        let action =
            DowngradeAction::try_from(request.action).map_err(|_| Status::UNKNOWN_METHOD)?;
        let text = &request.version;
        if action != DowngradeAction::Cancel
            && !is_version(text)
            && !is_version(&format!("{text}.0"))
        {
            return Err(Status::WRONG_DOWNGRADE_VERSION_FORMAT);
        }
        let revision = self.call_as_root(call, Request::ReadIndex).await?.revision;
        let ClusterVersion { mut release, downgrade } = self.queue.view().version;
        if action == DowngradeAction::Cancel {
            if downgrade != Downgrade::No {
                self.call_as_root(call, Request::Downgrade { to: None }).await?;
            }
        } else if downgrade != Downgrade::No {
            return Err(Status::DOWNGRADE_IN_PROCESS);
        } else if self.queue.view().follows {
            let text = "this cluster cannot be downgraded before it has taken over from its source";
            return Err(Status::fixed(Code::FailedPrecondition, text));
        } else {
            let to = Release::PREVIOUS;
            if release != Release::OWN || ![to.to_string(), format!("{to}.0")].contains(text) {
                return Err(Status::INVALID_DOWNGRADE_TARGET);
            }
            if action == DowngradeAction::Enable {
                self.call_as_root(call, Request::Downgrade { to: Some(to) }).await?;
                release = to;
            }
        }
        let header = Some(self.queue.header(revision.0));
        Ok(pb::DowngradeResponse { header, version: release.to_string() })
    }

    pub(crate) async fn status(
        &self,
        call: &Call,
        _: pb::StatusRequest,
    ) -> Result<pb::StatusResponse, Status> {
        let Reply { revision, body: status } = self.call_as_user(call, request::Status).await?;
        let header = self.queue.header(revision.0);
        let is_learner = self.is_learner(&status);
        let conditions = self.settings.conditions.all();
        let errors: Vec<String> =
            conditions.iter().filter_map(|condition| status_error(&condition.finding)).collect();
        let ClusterVersion { release, downgrade } = self.queue.view().version;
        let is_enabled = downgrade != Downgrade::No;
        // A downgrade may have begun since the engine's reply, so `release` alone proves nothing.
        let readable_by = if status.has_newer_formats { Release::OWN } else { release };
        // An entry has many revisions here. In etcd it has at most one, and OpenShift therefore takes
        // the index for an upper bound of the revision when it restores a cluster. Only committed
        // entries count, because the others can be discarded.
        let index = status.raft_applied_index + revision.0.cast_unsigned();
        let history_end = match status.history_end {
            HistoryEnd::Unknown => None,
            HistoryEnd::At { epoch, position } => Some(pb::HistoryEnd {
                epoch,
                revision: position.revision.0,
                control_records: position.others,
            }),
        };
        Ok(pb::StatusResponse {
            header: Some(header),
            version: ETCD_VERSION.to_owned(),
            db_size: status.db_bytes,
            leader: status.leader,
            raft_index: index,
            raft_term: status.raft_term,
            raft_applied_index: index,
            errors,
            db_size_in_use: status.db_in_use_bytes,
            is_learner,
            storage_version: ETCD_CLUSTER_VERSION.to_owned(),
            db_size_quota: self.settings.usage.quota_bytes(),
            downgrade_info: Some(pb::DowngradeInfo {
                enabled: is_enabled,
                target_version: if is_enabled { release.to_string() } else { String::new() },
            }),
            cored_version: VERSION.to_owned(),
            cored_cluster_version: release.to_string(),
            cored_storage_version: readable_by.to_string(),
            cored_incarnation: self.queue.view().incarnation,
            cored_history_end: history_end,
        })
    }

    /// What this member tells a client that asks for its cluster.
    pub fn stated_identity(&self) -> ClusterIdentity {
        let incarnation = self.queue.view().incarnation;
        ClusterIdentity { cluster_id: self.queue.identity().cluster_id, incarnation }
    }

    pub(crate) fn is_learner(&self, status: &StatusReply) -> bool {
        let own_id = self.queue.identity().member_id;
        status.members.iter().any(|member| member.id == own_id && member.is_learner)
    }

    /// Like [`Api::call_as_root`], but retries after a leader change. Only for requests that this
    /// member serves by itself, and that are idempotent.
    pub(crate) async fn maintain<R: TypedRequest + Clone>(
        &self,
        call: &Call,
        request: R,
    ) -> Result<Reply<R::Reply>, Status> {
        loop {
            match self.call_as_root(call, request.clone()).await {
                Err(status) if status == Status::LEADER_CHANGED => {}
                Err(status) if status == Status::TIMEOUT => {
                    let stall = self.settings.conditions.get(Kind::DiskStalled);
                    let message = stall.map_or(status.message, |stall| stall.cause.into());
                    return Err(Status { message, ..status });
                }
                reply => return reply,
            }
        }
    }

    pub(crate) async fn alarms(&self) -> Result<Alarms, Status> {
        Ok(self.queue.own_status().await?.alarms.into_iter().collect())
    }

    /// Lists, raises or clears alarms. Rejects unknown actions; in etcd 3.7 they cause a panic that
    /// recurs on every restart.
    pub(crate) async fn alarm(
        &self,
        call: &Call,
        request: pb::AlarmRequest,
    ) -> Result<pb::AlarmResponse, Status> {
        let check = match request.action() {
            AlarmAction::Get => Store::check_authenticated,
            AlarmAction::Activate | AlarmAction::Deactivate => Store::check_admin,
        };
        let mut permit = self.permit(&call.who, check)?;
        if request.action() != AlarmAction::Get {
            permit = self.confirm_root(call, permit).await?;
        }
        let wanted = request.alarm();
        let is_list = request.action() == AlarmAction::Get;
        let mut request = request;
        if wanted == pb::AlarmType::Fenced {
            let alarm = pb::AlarmMember { member_id: request.member_id, alarm: request.alarm };
            if !is_list && !is_fence(&alarm) {
                return Err(Status::fixed(Code::InvalidArgument, "this ID is not that of a fence"));
            }
            request.set_alarm(pb::AlarmType::Corrupt);
        }
        let Reply { revision, body: mut alarms } =
            self.call_checked(call, permit, check, request).await?;
        for alarm in alarms.iter_mut().filter(|alarm| is_fence(alarm)) {
            alarm.set_alarm(pb::AlarmType::Fenced);
        }
        if is_list && request.alarm() == pb::AlarmType::Corrupt {
            alarms.retain(|alarm| alarm.alarm() == wanted);
        }
        Ok(pb::AlarmResponse { header: Some(self.queue.header(revision.0)), alarms })
    }
}

/// Whether `text` is a three-part version such as `3.6.0` or `3.6.0-rc.1+linux`.
fn is_version(text: &str) -> bool {
    let (text, metadata) = text.split_once('+').unwrap_or((text, "0"));
    let (numbers, release) = text.split_once('-').unwrap_or((text, "0"));
    let is_part = |c: char| c.is_ascii_alphanumeric() || "-.".contains(c);
    let is_number =
        |part: &str| part.parse::<i64>().is_ok() && part.bytes().all(|byte| byte.is_ascii_digit());
    numbers.split('.').count() == 3
        && numbers.split('.').all(is_number)
        && [release, metadata].into_iter().all(|part| part.chars().all(is_part))
}

/// The text in `Status.errors`, which is etcd's where it has one. A warning has none, because
/// operators and installers take a member with any error as broken.
fn status_error(finding: &Finding) -> Option<String> {
    match (finding.kind, &finding.alarm) {
        (Kind::Fenced, _) => Some(FENCED.message.into_owned()),
        (Kind::NoLeader, _) => Some(Status::NO_LEADER.message.into_owned()),
        (_, Some(alarm)) => Some(format_alarm(alarm)),
        (kind, None) if kind.impact() == Impact::Warning => None,
        (kind, None) => Some(kind.summary().to_owned()),
    }
}

/// Formats an alarm as Go does, omitting a member ID or type of 0.
fn format_alarm(alarm: &pb::AlarmMember) -> String {
    let mut fields = Vec::new();
    if alarm.member_id != 0 {
        fields.push(format!("memberID:{}", alarm.member_id));
    }
    if alarm.alarm != 0 {
        fields.push(format!("alarm:{}", alarm_name(alarm.alarm)));
    }
    fields.join(" ")
}

/// The name of an alarm type, or its number if etcd has no name for it.
pub(crate) fn alarm_name(alarm: i32) -> Cow<'static, str> {
    match pb::AlarmType::try_from(alarm) {
        Ok(known) => known.as_str_name().into(),
        Err(_) => alarm.to_string().into(),
    }
}
