//! The storage quota. As in etcd, it is checked before anything else, and a request that would
//! exceed it is rejected. If the request is otherwise valid and permitted, it also raises the
//! `NOSPACE` alarm. (In etcd even an unauthorized client can raise it, stopping all writes.) Until
//! an operator clears the alarm, the engine rejects all writes that need space, regardless of
//! usage.
//!
//! The alarm stops the whole cluster, so only the [cluster's quota](cored_engine::order::usage)
//! raises it. A lower quota of this member rejects the writes of its own clients, and no others.

use cored_engine::request::Request;
use cored_proto::etcdserverpb::alarm_request::AlarmAction;
use cored_proto::etcdserverpb::{AlarmRequest, AlarmType};
use cored_store::auth::Permit;

use crate::Api;
use crate::auth::authorize::Credential;
use crate::status::Status;

impl Api {
    /// Whether `cost_bytes` fit within the quota. A zero cost always fits. What readers keep from
    /// being collected does not count against writers.
    pub(crate) fn has_space(&self, cost_bytes: u64) -> bool {
        let cost_bytes = i64::try_from(cost_bytes).unwrap_or(i64::MAX);
        cost_bytes == 0 || self.settings.usage.make_space_here(cost_bytes)
    }

    /// Handles a write of `len_bytes` whose `cost_bytes` exceed the quota. If it is valid and
    /// permitted, see [`Api::recheck_space`]. Otherwise fails with [`Status::NO_SPACE`].
    pub(crate) async fn out_of_space(
        &self,
        who: &Credential,
        write: &Request,
        len_bytes: usize,
        cost_bytes: u64,
    ) -> Result<(), Status> {
        if self.validate_kv(who, write, len_bytes).is_ok()
            && let Ok(permit) = self.permit_write(who, write).await
        {
            return self.recheck_space(permit, cost_bytes).await;
        }
        Err(Status::NO_SPACE)
    }

    /// Checks the quota again once this member has caught up with the leader. A member that lags
    /// may lack a compaction or a higher quota, and must not stop the cluster because of that. Raises
    /// the alarm if `cost_bytes` still exceed the cluster's quota.
    pub(crate) async fn recheck_space(
        &self,
        permit: Permit,
        cost_bytes: u64,
    ) -> Result<(), Status> {
        self.queue.read_index().await?;
        if self.has_space(cost_bytes) {
            return Ok(());
        }
        if !self.settings.usage.make_space(i64::try_from(cost_bytes).unwrap_or(i64::MAX)) {
            self.raise_no_space(permit).await;
        }
        Err(Status::NO_SPACE)
    }

    /// Raises the alarm for a write that has `permit`.
    pub(crate) async fn raise_no_space(&self, permit: Permit) {
        let raise = AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: self.queue.identity().member_id,
            alarm: AlarmType::Nospace as i32,
        };
        // Without a leader, writes are impossible anyway. With an outdated permit, the next write
        // raises the alarm.
        let _ = self.queue.call_any_leader(permit, raise).await;
    }
}

#[cfg(test)]
mod tests {
    use cored_engine::order::{Quota, Usage};
    use cored_proto::{etcdserverpb as pb, v3lockpb};
    use pb::request_op::Request as Op;

    use super::*;
    use crate::Settings;
    use crate::status::Code;
    use crate::tests::double::{IDENTITY, World, settings};

    fn world(quota_bytes: i64) -> World {
        world_with(Quota::Stated(quota_bytes))
    }

    fn world_with(quota: Quota) -> World {
        let usage = Usage::default();
        usage.set_own_quota(quota);
        World::with(Settings { usage: usage.into(), ..settings() })
    }

    fn put(world: &mut World, key: &str, value_bytes: usize) -> Result<(), Status> {
        let value = vec![b'v'; value_bytes].into();
        let put = pb::PutRequest { key: key.to_owned().into(), value, ..Default::default() };
        world.call::<pb::PutResponse>("etcdserverpb.KV/Put", &put).map(drop)
    }

    fn alarms(world: &World) -> Vec<pb::AlarmMember> {
        world.model.alarms.of(0).collect()
    }

    #[test]
    fn a_write_that_reaches_the_quota_is_rejected_and_raises_the_alarm() {
        let mut world = world(10_000);
        world.api.settings.usage.changed(0, 9_000);
        assert_eq!(put(&mut world, "a", 742), Ok(()), "9,999 bytes");
        assert_eq!(alarms(&world), []);
        assert_eq!(put(&mut world, "a", 743), Err(Status::NO_SPACE));
        let member_id = IDENTITY.member_id;
        let raised = pb::AlarmMember { member_id, alarm: AlarmType::Nospace as i32 };
        assert_eq!(alarms(&world), [raised]);
        world.api.settings.usage.changed(9_000, 0);
        assert_eq!(put(&mut world, "a", 1), Err(Status::NO_SPACE), "until the alarm is cleared");
        world.model.alarms = Default::default();
        assert_eq!(put(&mut world, "a", 1), Ok(()));
    }

    #[test]
    fn only_the_clusters_quota_raises_the_alarm() {
        let rejected = Err(Status::NO_SPACE);
        for (own, cluster_bytes, in_force_bytes, result, is_raised) in [
            (Quota::Derived(10_000), Some(30_000), 30_000, Ok(()), false),
            (Quota::Derived(10_000), Some(-1), -1, Ok(()), false),
            (Quota::Derived(10_000), None, 10_000, rejected.clone(), false),
            (Quota::Stated(10_000), Some(30_000), 10_000, rejected.clone(), false),
            (Quota::Stated(-1), Some(10_000), 10_000, rejected.clone(), true),
            (Quota::Derived(30_000), Some(10_000), 10_000, rejected, true),
        ] {
            let mut world = world_with(own);
            let usage = &world.api.settings.usage;
            usage.set_cluster_quota(cluster_bytes);
            usage.changed(0, 20_000);
            assert_eq!(usage.quota_bytes(), in_force_bytes);
            assert_eq!(put(&mut world, "a", 1), result, "{own:?}, {cluster_bytes:?}");
            assert_eq!(!alarms(&world).is_empty(), is_raised, "{own:?}, {cluster_bytes:?}");
        }
    }

    #[test]
    fn a_member_that_lags_catches_up_before_it_rejects_a_write() {
        let mut world = world(10_000);
        world.api.settings.usage.changed(0, 20_000);
        world.model.is_paused = true;
        let put = pb::PutRequest { key: "a".into(), ..Default::default() };
        let call = world.start("etcdserverpb.KV/Put", &put);
        // It applies a compaction that the cluster has made long ago.
        world.api.settings.usage.changed(20_000, 0);
        world.model.is_paused = false;
        world.run();
        assert!(world.outcome(&call).expect("a response").is_ok());
        assert_eq!(alarms(&world), []);
    }

    #[test]
    fn the_quota_is_checked_before_request_validation() {
        let mut world = world(10_000);
        world.api.settings.usage.changed(0, 20_000);
        assert_eq!(put(&mut world, "", 1), Err(Status::NO_SPACE));
        assert_eq!(put(&mut world, "a", 4 << 20), Err(Status::NO_SPACE));
        let op = pb::RequestOp { request: Some(Op::RequestPut(pb::PutRequest::default())) };
        let txn = pb::TxnRequest { success: vec![op; 200], ..Default::default() };
        let rejected = world.call::<pb::TxnResponse>("etcdserverpb.KV/Txn", &txn);
        assert_eq!(rejected, Err(Status::NO_SPACE));
        let grant = pb::LeaseGrantRequest { id: 1, ttl: i64::MAX };
        let rejected =
            world.call::<pb::LeaseGrantResponse>("etcdserverpb.Lease/LeaseGrant", &grant);
        assert_eq!(rejected, Err(Status::NO_SPACE));
        let lock = v3lockpb::LockRequest { name: "l".into(), lease: 0 };
        let rejected = world.call::<v3lockpb::LockResponse>("v3lockpb.Lock/Lock", &lock);
        assert_eq!(rejected, Err(Status { code: Code::Unknown, ..Status::NO_SPACE }));
    }

    /// Otherwise an unauthorized client could stop all writes.
    #[test]
    fn an_invalid_write_raises_no_alarm() {
        let mut world = world(10_000);
        world.api.settings.usage.changed(0, 20_000);
        assert_eq!(put(&mut world, "", 1), Err(Status::NO_SPACE));
        assert_eq!(put(&mut world, "a", 4 << 20), Err(Status::NO_SPACE));
        assert_eq!(alarms(&world), []);
    }

    #[test]
    fn deletes_are_exempt_and_a_negative_quota_is_unlimited() {
        let mut full = world(10_000);
        full.api.settings.usage.changed(0, 20_000);
        let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
        let response = full.call::<pb::DeleteRangeResponse>("etcdserverpb.KV/DeleteRange", &delete);
        assert!(response.is_ok());
        let op = pb::RequestOp { request: Some(Op::RequestDeleteRange(delete)) };
        let txn = pb::TxnRequest { success: vec![op], ..Default::default() };
        assert!(full.call::<pb::TxnResponse>("etcdserverpb.KV/Txn", &txn).is_ok());
        assert_eq!(alarms(&full), []);
        let mut unlimited = world(-1);
        unlimited.api.settings.usage.changed(0, i64::MAX);
        assert_eq!(put(&mut unlimited, "a", 1), Ok(()));
    }

    #[test]
    fn alarms_take_precedence_over_an_excessive_lease_ttl() {
        let mut world = world(-1);
        let grant = pb::LeaseGrantRequest { id: 1, ttl: i64::MAX };
        let path = "etcdserverpb.Lease/LeaseGrant";
        let mut rejected = || world.call::<pb::LeaseGrantResponse>(path, &grant).err();
        assert_eq!(rejected(), Some(Status::LEASE_TTL_TOO_LARGE));
        world.model.alarms.set(AlarmType::Nospace as i32, 1, true);
        let mut rejected = || world.call::<pb::LeaseGrantResponse>(path, &grant).err();
        assert_eq!(rejected(), Some(Status::NO_SPACE));
        world.model.alarms.set(AlarmType::Corrupt as i32, 1, true);
        let mut rejected = || world.call::<pb::LeaseGrantResponse>(path, &grant).err();
        assert_eq!(rejected(), Some(Status::CORRUPT));
    }
}
