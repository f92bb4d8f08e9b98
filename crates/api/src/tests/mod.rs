pub(crate) mod double;
mod keepalives;
mod leadership;
pub(crate) mod memory;
mod model;
mod moves;
mod one_key;
mod read_limits;
mod ttls;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cored_engine::request::{Error, ReadLimits, Request};
use cored_proto::authpb::{Permission, Role, User, UserAddOptions};
use cored_proto::etcdserverpb as pb;
use cored_proto::grpc::health::v1 as healthpb;
use cored_store::auth::Store;
use cored_store::format_version::Release;
use cored_store::redo::Auth;
use cored_store::txn::TxnError;
use prost::Message;

use crate::Caller;
use crate::status::{Code, Status};
use crate::tests::memory::TestMemory;
use double::{IDENTITY, Stream, TERM, World, settings};

/// The expected response header at `revision`.
pub fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        cluster_id: IDENTITY.cluster_id,
        member_id: IDENTITY.member_id,
        revision,
        raft_term: TERM,
        leader_id: 0,
    })
}

/// A world in which these leases have been granted.
pub fn with_leases(ids: &[i64]) -> World {
    let mut world = World::new();
    for &id in ids {
        let grant = pb::LeaseGrantRequest { id, ttl: 60 };
        let _: pb::LeaseGrantResponse =
            world.call("etcdserverpb.Lease/LeaseGrant", &grant).expect("grants");
    }
    world
}

fn put(world: &mut World, key: &str, lease: i64) {
    let put = pb::PutRequest { key: key.to_owned().into(), lease, ..Default::default() };
    let _: pb::PutResponse = world.call("etcdserverpb.KV/Put", &put).expect("puts");
}

#[test]
fn engine_errors_have_etcds_codes_and_messages() {
    let cases = [
        (
            Error::Rejected(TxnError::KeyNotFound),
            Code::InvalidArgument,
            "etcdserver: key not found",
        ),
        (
            Error::Rejected(TxnError::LeaseNotFound),
            Code::NotFound,
            "etcdserver: requested lease not found",
        ),
        (
            Error::Rejected(TxnError::Compacted),
            Code::OutOfRange,
            "etcdserver: mvcc: required revision has been compacted",
        ),
        (
            Error::Rejected(TxnError::FutureRevision),
            Code::OutOfRange,
            "etcdserver: mvcc: required revision is a future revision",
        ),
        (
            Error::Rejected(TxnError::TooMuchWork),
            Code::InvalidArgument,
            "etcdserver: too many operations in txn request",
        ),
        (Error::LeaseExists, Code::FailedPrecondition, "etcdserver: lease already exists"),
        (Error::TooManyRequests, Code::Unknown, "etcdserver: too many requests"),
        (Error::NoLeader, Code::Unavailable, "etcdserver: no leader"),
        (Error::Stopped, Code::Unavailable, "etcdserver: server stopped"),
        (Error::Timeout, Code::Unavailable, "etcdserver: request timed out"),
    ];
    for (error, code, text) in cases {
        let mut world = World::new();
        world.model.rejects = Some(error);
        let put = pb::PutRequest { key: "a".into(), ..Default::default() };
        let rejected = world.call::<pb::PutResponse>("etcdserverpb.KV/Put", &put);
        assert_eq!(rejected, Err(Status::fixed(code, text)));
    }
}

/// The tests in `validate` only compare `Status` constants, so this one checks their texts.
#[test]
fn validation_errors_have_etcds_codes_and_messages() {
    let invalid = [
        (Status::EMPTY_KEY, "etcdserver: key is not provided"),
        (Status::KEY_NOT_FOUND, "etcdserver: key not found"),
        (Status::VALUE_PROVIDED, "etcdserver: value is provided"),
        (Status::LEASE_PROVIDED, "etcdserver: lease is provided"),
        (Status::TOO_MANY_OPS, "etcdserver: too many operations in txn request"),
        (Status::DUPLICATE_KEY, "etcdserver: duplicate key given in txn request"),
        (Status::INVALID_SORT_OPTION, "etcdserver: invalid sort option"),
        (Status::INVALID_CLIENT_API_VERSION, "etcdserver: invalid client api version"),
        (Status::REQUEST_TOO_LARGE, "etcdserver: request is too large"),
    ];
    for (status, text) in invalid {
        assert_eq!(status, Status::fixed(Code::InvalidArgument, text));
    }
    let too_large = Status::fixed(Code::OutOfRange, "etcdserver: too large lease TTL");
    assert_eq!(Status::LEASE_TTL_TOO_LARGE, too_large);
    let text = "RangeStream does not support custom sort orders";
    assert_eq!(Status::STREAM_SORTED, Status::fixed(Code::Unimplemented, text));
    let text = "RangeStream does not support revision filters";
    assert_eq!(Status::STREAM_FILTERED, Status::fixed(Code::Unimplemented, text));
}

#[test]
fn a_cluster_can_only_downgrade_to_the_previous_release() {
    let mut world = World::new();
    let mut downgrade = |action: i32, version: &str| {
        let request = pb::DowngradeRequest { action, version: version.to_owned() };
        world.call::<pb::DowngradeResponse>("etcdserverpb.Maintenance/Downgrade", &request)
    };
    let (validate, enable, cancel) = (0, 1, 2);
    for version in ["", "x", "3", "3.6.x", "3.6.0.1", "-3.6.0", "3.6.0-a_b"] {
        let rejected = downgrade(validate, version).expect_err(version);
        assert_eq!(
            rejected.message, "etcdserver: wrong downgrade target version format",
            "{version}"
        );
    }
    for version in ["3.6", "3.6.0", "3.7", "4.0.0-rc.1+x"] {
        let rejected = downgrade(enable, version).expect_err(version);
        assert_eq!(rejected.message, "etcdserver: invalid downgrade target version", "{version}");
    }
    let response = downgrade(cancel, "").expect("nothing to cancel");
    assert_eq!((response.header, response.version), (header(1), Release::default().to_string()));
    assert_eq!(downgrade(3, "3.6"), Err(Status::UNKNOWN_METHOD));
}

#[test]
fn clients_can_neither_raise_nor_clear_internal_alarms() {
    let mut world = World::new();
    for alarm in [cored_store::redo::FULL_MEMBER, i32::MIN + 1] {
        for action in [1, 2] {
            let request = pb::AlarmRequest { action, member_id: 0, alarm };
            let path = "etcdserverpb.Maintenance/Alarm";
            let rejected = world.call::<pb::AlarmResponse>(path, &request).expect_err("reserved");
            assert_eq!(rejected.code, Code::InvalidArgument);
            assert_eq!(world.model.alarms.logged().count(), 0);
        }
    }
}

#[test]
fn updating_an_unknown_member_fails() {
    let mut world = World::new();
    let mut update = |id, url: &str| {
        let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec![url.to_owned()] };
        let path = "etcdserverpb.Cluster/MemberUpdate";
        world.call::<pb::MemberUpdateResponse>(path, &request).expect_err("no URL")
    };
    assert_eq!(update(IDENTITY.member_id, ""), Status::MEMBER_BAD_URLS);
    let long = format!("http://{}a:1", "a.".repeat(1024));
    assert_eq!(update(IDENTITY.member_id, &long), Status::MEMBER_BAD_URLS);
    assert_eq!(update(7, ""), Status::fixed(Code::NotFound, "etcdserver: member not found"));
}

#[test]
fn snapshot_is_unimplemented_without_a_backup_provider() {
    let mut world = World::new();
    let mut stream = world.open("etcdserverpb.Maintenance/Snapshot", Caller::default());
    world.send(&stream, &pb::SnapshotRequest::default());
    assert_eq!(world.receive_or_end::<pb::SnapshotResponse>(&mut stream), None);
    assert_eq!(stream.end.map(|end| end.code), Some(Code::Unimplemented));
}

#[test]
fn every_method_rejects_malformed_requests() {
    for method in cored_proto::Method::ALL {
        let path = format!("{}/{}", method.service(), method.name());
        if method.kind() == cored_proto::Kind::Unary {
            let rejected = World::new().call_bytes(&path, Bytes::from_static(b"\xff"));
            let code = rejected.expect_err(&path).code;
            assert!(matches!(code, Code::Internal | Code::Unknown | Code::Unimplemented), "{path}");
        } else {
            let mut world = World::new();
            let mut stream = world.open(&path, Caller::default());
            world.send_bytes(&stream, Bytes::from_static(b"\xff"));
            assert_eq!(world.receive_or_end::<pb::ResponseHeader>(&mut stream), None, "{path}");
            assert!(stream.end.is_some(), "{path}");
        }
    }
}

#[test]
fn a_header_has_a_new_term_only_with_the_data_of_that_term() {
    let world = World::new();
    world.queue.publish(|view| (view.term, view.epoch, view.epoch_revision) = (9, 7, 100));
    assert_eq!([0, 99, 100].map(|revision| world.queue.header(revision).raft_term), [7, 6, 7]);
}

#[test]
fn a_single_member_is_listed() {
    let mut world = World::new();
    let path = "etcdserverpb.Cluster/MemberList";
    let list = |world: &mut World, linearizable| {
        world.call::<pb::MemberListResponse>(path, &pb::MemberListRequest { linearizable })
    };
    let listed = list(&mut world, false).expect("lists");
    assert_eq!(listed.header, header(0));
    let member = &listed.members[0];
    assert_eq!((listed.members.len(), member.id), (1, IDENTITY.member_id));
    assert_eq!((member.name.as_str(), member.peer_ur_ls.len()), ("default", 1));
    assert_eq!(member.client_ur_ls, settings().client_urls);
    // Only the linearizable list needs a leader.
    world.model.rejects = Some(Error::NoLeader);
    assert!(list(&mut world, false).is_ok());
    assert_eq!(list(&mut world, true), Err(Status::NO_LEADER));
}

#[test]
fn status_reports_version_sizes_and_leader() {
    let mut world = World::new();
    let path = "etcdserverpb.Maintenance/Status";
    let status: pb::StatusResponse = world.call(path, &pb::StatusRequest {}).expect("a status");
    assert_eq!(status.header, header(1));
    assert_eq!((status.version.as_str(), status.storage_version.as_str()), ("3.7.5", "3.7.0"));
    assert_eq!((status.db_size, status.db_size_in_use), (4096, 1024));
    let revision = status.header.expect("a header").revision.cast_unsigned();
    assert_eq!((status.raft_index, status.raft_applied_index), (11 + revision, 11 + revision));
    assert_eq!(status.cored_history_end, None);
    assert_eq!(status.raft_term, TERM);
    assert_eq!((status.leader, status.db_size_quota), (IDENTITY.member_id, 2 << 30));
    assert_eq!(status.errors, Vec::<String>::new());
    assert_eq!(status.downgrade_info, Some(pb::DowngradeInfo::default()));

    world.model.serves = false;
    world.report_conditions();
    let status: pb::StatusResponse = world.call(path, &pb::StatusRequest {}).expect("a status");
    assert_eq!((status.leader, status.errors), (0, vec!["etcdserver: no leader".to_owned()]));
}

#[test]
fn digests_alarms_and_defragmentation() {
    let mut world = World::new();
    put(&mut world, "a", 0);
    let path = "etcdserverpb.Maintenance/HashKV";
    let hash: pb::HashKvResponse =
        world.call(path, &pb::HashKvRequest { revision: 0 }).expect("digests");
    let expected =
        pb::HashKvResponse { header: header(2), hash: 7, compact_revision: -1, hash_revision: 2 };
    assert_eq!(hash, expected);
    let future = world.call::<pb::HashKvResponse>(path, &pb::HashKvRequest { revision: 9 });
    assert_eq!(future, Err(Status::FUTURE_REVISION));
    let path = "etcdserverpb.Maintenance/Hash";
    let hash: pb::HashResponse = world.call(path, &pb::HashRequest {}).expect("digests");
    assert_eq!(hash, pb::HashResponse { header: header(2), hash: 8 });

    let alarm = |world: &mut World, action| {
        let request = pb::AlarmRequest { action, ..Default::default() };
        world.call::<pb::AlarmResponse>("etcdserverpb.Maintenance/Alarm", &request)
    };
    let none = Ok(pb::AlarmResponse { header: header(2), alarms: Vec::new() });
    assert_eq!(alarm(&mut world, 0), none);
    world.model.alarms.set(1, 9, true);
    world.model.alarms.set(7, 0, true);
    world.report_conditions();
    let [full, odd] =
        [(9, 1), (0, 7)].map(|(member_id, alarm)| pb::AlarmMember { member_id, alarm });
    let both = Ok(pb::AlarmResponse { header: header(2), alarms: vec![full, odd] });
    assert_eq!(alarm(&mut world, 0), both);
    let path = "etcdserverpb.Maintenance/Status";
    let status = world.call::<pb::StatusResponse>(path, &pb::StatusRequest {}).expect("a status");
    assert_eq!(status.errors, ["memberID:9 alarm:NOSPACE", "alarm:7"]);
    let code = |response: Result<_, Status>| response.map_err(|status| status.code);
    // An unknown action makes etcd 3.7.5 panic, again on every restart.
    assert_eq!(code(alarm(&mut world, 5)), Err(Code::InvalidArgument));

    let path = "etcdserverpb.Maintenance/Defragment";
    let done = world.call::<pb::DefragmentResponse>(path, &pb::DefragmentRequest {});
    assert_eq!(done, Ok(pb::DefragmentResponse { header: None }));
    assert_eq!(world.model.requests.last(), Some(&Request::Defragment));
}

#[test]
fn authentication_is_reported_as_disabled() {
    let mut world = World::new();
    let path = "etcdserverpb.Auth/AuthStatus";
    let status = world.call::<pb::AuthStatusResponse>(path, &pb::AuthStatusRequest {});
    let off = pb::AuthStatusResponse { header: header(1), enabled: false, auth_revision: 1 };
    assert_eq!(status, Ok(off));
    let path = "etcdserverpb.Auth/Authenticate";
    let rejected =
        world.call::<pb::AuthenticateResponse>(path, &pb::AuthenticateRequest::default());
    let text = "etcdserver: authentication is not enabled";
    assert_eq!(rejected, Err(Status::fixed(Code::FailedPrecondition, text)));
    // Invalid UTF-8.
    let rejected = world.call_bytes(path, Bytes::from_static(b"\x0a\x01\xff"));
    let text = "grpc: error unmarshalling request: string field contains invalid UTF-8";
    assert_eq!(rejected, Err(Status::fixed(Code::Internal, text)));
}

#[test]
fn authentication_timing_does_not_reveal_which_users_exist() {
    let mut world = World::new();
    let options = Some(UserAddOptions { no_password: true });
    let root = pb::AuthUserAddRequest { name: "root".into(), options, ..Default::default() };
    let granted = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    world.call::<pb::AuthUserAddResponse>("etcdserverpb.Auth/UserAdd", &root).expect("added");
    world
        .call::<pb::AuthUserGrantRoleResponse>("etcdserverpb.Auth/UserGrantRole", &granted)
        .expect("granted");
    world
        .call::<pb::AuthEnableResponse>("etcdserverpb.Auth/AuthEnable", &pb::AuthEnableRequest {})
        .expect("enabled");
    let credentials = pb::AuthenticateRequest { name: "nobody".into(), password: "secret".into() };
    let call = world.start("etcdserverpb.Auth/Authenticate", &credentials);
    assert_eq!(world.outcome(&call), None, "rejected only after hashing a password");
}

#[test]
fn the_server_as_a_whole_is_healthy() {
    let mut world = World::new();
    let check = |service: &str| healthpb::HealthCheckRequest { service: service.to_owned() };
    let path = "grpc.health.v1.Health/Check";
    let serving = healthpb::HealthCheckResponse { status: 1 };
    assert_eq!(world.call(path, &check("")), Ok(serving));
    let unknown = world.call::<healthpb::HealthCheckResponse>(path, &check("etcdserverpb.KV"));
    assert_eq!(unknown, Err(Status::fixed(Code::NotFound, "unknown service")));
    let path = "grpc.health.v1.Health/List";
    let list: healthpb::HealthListResponse =
        world.call(path, &healthpb::HealthListRequest {}).expect("lists");
    assert_eq!(list.statuses, HashMap::from([(String::new(), serving)]));
    for (service, status) in [("", 1), ("etcdserverpb.KV", 3)] {
        let mut stream = world.open("grpc.health.v1.Health/Watch", Caller::default());
        world.send(&stream, &check(service));
        let reported: Option<healthpb::HealthCheckResponse> = world.receive(&mut stream);
        assert_eq!(reported.map(|reported| reported.status), Some(status));
        assert!(world.serves(&stream));
        stream.responses = None;
        world.run();
        assert!(!world.serves(&stream), "the client disconnected");
    }
}

fn grant(world: &mut World, id: i64, ttl: i64) -> Result<pb::LeaseGrantResponse, Status> {
    world.call("etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { id, ttl })
}

#[test]
fn leases_are_granted_queried_listed_and_revoked() {
    let mut world = World::new();
    let granted = grant(&mut world, -7, 1).expect("grants");
    assert_eq!((granted.header, granted.id, granted.ttl), (header(1), -7, 2));
    assert_eq!(grant(&mut world, -7, 5), Err(Status::LEASE_EXISTS));
    assert_eq!(grant(&mut world, -7, i64::MAX), Err(Status::LEASE_TTL_TOO_LARGE));
    put(&mut world, "held", -7);

    let path = "etcdserverpb.Lease/LeaseTimeToLive";
    let request = |id| pb::LeaseTimeToLiveRequest { id, keys: true };
    let left: pb::LeaseTimeToLiveResponse = world.call(path, &request(-7)).expect("a TTL");
    assert_eq!((left.id, left.ttl, left.granted_ttl), (-7, 1, 2));
    assert_eq!(left.keys, ["held"]);
    let none: pb::LeaseTimeToLiveResponse = world.call(path, &request(8)).expect("a TTL");
    assert_eq!((none.id, none.ttl, none.granted_ttl, none.header), (8, -1, 0, header(2)));

    let path = "etcdserverpb.Lease/LeaseLeases";
    let all: pb::LeaseLeasesResponse = world.call(path, &pb::LeaseLeasesRequest {}).expect("lists");
    assert_eq!(all.leases, [pb::LeaseStatus { id: -7 }]);

    let path = "etcdserverpb.Lease/LeaseRevoke";
    let revoked = world.call::<pb::LeaseRevokeResponse>(path, &pb::LeaseRevokeRequest { id: -7 });
    assert_eq!(revoked, Ok(pb::LeaseRevokeResponse { header: header(3) }));
    assert_eq!(world.model.keys(), Vec::<String>::new());
    let again = world.call::<pb::LeaseRevokeResponse>(path, &pb::LeaseRevokeRequest { id: -7 });
    assert_eq!(again, Err(Status::LEASE_NOT_FOUND));
}

#[test]
fn generated_lease_ids_are_positive_and_unique() {
    let mut world = World::new();
    let ids: std::collections::BTreeSet<i64> =
        (0..1000).map(|_| grant(&mut world, 0, 60).expect("grants").id).collect();
    assert_eq!(ids.len(), 1000);
    assert!(ids.iter().all(|id| *id > 0));
}

#[test]
fn keepalives_are_ordered_and_an_unknown_lease_keeps_the_stream_open() {
    let mut world = World::new();
    grant(&mut world, 5, 60).expect("grants");
    let mut stream = world.open("etcdserverpb.Lease/LeaseKeepAlive", Caller::default());
    for id in [5, 6, 5] {
        world.send(&stream, &pb::LeaseKeepAliveRequest { id });
    }
    for (id, ttl) in [(5, 60), (6, 0), (5, 60)] {
        let kept: Option<pb::LeaseKeepAliveResponse> = world.receive(&mut stream);
        assert_eq!(kept, Some(pb::LeaseKeepAliveResponse { header: header(1), id, ttl }));
    }
    assert!(world.serves(&stream));
    world.close_send(&mut stream);
    assert_eq!(world.receive_or_end::<pb::LeaseKeepAliveResponse>(&mut stream), None);
    assert_eq!(stream.end, None, "closed without an error");
}

#[test]
fn a_forbidden_lease_does_not_block_renewals_in_its_batch() {
    let mut world = World::new();
    for id in [5, 6] {
        grant(&mut world, id, 60).expect("grants");
    }
    put(&mut world, "a", 6);
    let user = User { name: "u".into(), ..Default::default() };
    let users = vec![("u".into(), Some(user))];
    let mut auth = Store::default();
    auth.apply(&Auth { enabled: true, revision: 2, users, roles: Vec::new() });
    world.model.auth = Arc::new(auth);
    world.queue.publish(|view| view.auth = Some(world.model.auth.clone()));
    let caller = Caller { common_name: Some("u".into()), ..Caller::default() };
    let mut stream = world.open("etcdserverpb.Lease/LeaseKeepAlive", caller);
    // Both requests arrive in one batch.
    for id in [5, 6] {
        world.send(&stream, &pb::LeaseKeepAliveRequest { id });
    }
    let kept: Option<pb::LeaseKeepAliveResponse> = world.receive(&mut stream);
    assert_eq!(kept.map(|it| (it.id, it.ttl)), Some((5, 60)));
    assert_eq!(world.receive_or_end::<pb::LeaseKeepAliveResponse>(&mut stream), None);
    assert_eq!(stream.end, Some(Status::PERMISSION_DENIED));
}

#[test]
fn an_engine_error_closes_the_keepalive_stream() {
    let mut world = World::new();
    let mut stream = world.open("etcdserverpb.Lease/LeaseKeepAlive", Caller::default());
    world.model.rejects = Some(Error::NoLeader);
    world.send(&stream, &pb::LeaseKeepAliveRequest { id: 5 });
    assert_eq!(world.receive_or_end::<pb::LeaseKeepAliveResponse>(&mut stream), None);
    assert_eq!(stream.end, Some(Status::NO_LEADER));
}

#[test]
fn unbounded_lists_wait_for_memory() {
    let mut world = World::new();
    let memory = world.memory(2 * ReadLimits::RANGE.bytes);
    for path in [
        "etcdserverpb.Lease/LeaseLeases",
        "etcdserverpb.Auth/UserList",
        "etcdserverpb.Auth/RoleList",
    ] {
        let other = memory.account();
        let held = futures_lite::future::block_on(other.reserve(1));
        let held = held.start_sending(2 * ReadLimits::RANGE.bytes);
        let caller = Caller { memory: memory.account(), ..Caller::default() };
        let call = world.start_as(caller, path, Bytes::new());
        assert_eq!(world.outcome(&call), None, "{path}");
        drop(held);
        world.run();
        assert!(matches!(world.outcome(&call), Some(Ok(_))), "{path}");
    }
}

#[test]
fn a_list_that_exceeds_its_reservation_waits_for_more_memory() {
    let mut world = World::new();
    for n in 0..50 {
        let add = pb::AuthRoleAddRequest { name: format!("{n:060000}") };
        world.call::<pb::AuthRoleAddResponse>("etcdserverpb.Auth/RoleAdd", &add).expect("added");
    }
    let memory = world.memory(8 << 20).account();
    let held = futures_lite::future::block_on(memory.reserve(1)).start_sending(9 << 19);
    let caller = Caller { memory, ..Caller::default() };
    let call = world.start_as(caller, "etcdserverpb.Auth/RoleList", Bytes::new());
    assert_eq!(world.outcome(&call), None);
    drop(held);
    world.run();
    assert!(matches!(world.outcome(&call), Some(Ok(list)) if list.len() > 3_000_000));
}

#[test]
fn canceled_costly_calls_leave_at_most_two_requests_behind() {
    for path in [
        "etcdserverpb.Maintenance/HashKV",
        "etcdserverpb.Lease/LeaseLeases",
        "etcdserverpb.Auth/AuthDisable",
    ] {
        let mut world = World::new();
        world.model.is_paused = true;
        for _ in 0..100 {
            let call = world.start_as(Caller::default(), path, Bytes::new());
            world.cancel(&call);
        }
        assert_eq!(world.queue.in_flight(), 2, "{path}");
        let call = world.start_as(Caller::default(), path, Bytes::new());
        world.model.is_paused = false;
        world.run();
        assert!(matches!(world.outcome(&call), Some(Ok(_))), "{path}");
    }
}

/// The users are `u` and `v`.
fn with_large_permissions() -> World {
    let mut world = World::new();
    let permission = Permission { key: vec![b'k'; 300_000].into(), ..Default::default() };
    let role = Role { name: "r".into(), key_permission: vec![permission] };
    let user = |name: &'static str| {
        (
            name.into(),
            Some(User { name: name.into(), roles: vec!["r".into()], ..Default::default() }),
        )
    };
    let (users, roles) = (vec![user("u"), user("v")], vec![("r".into(), Some(role))]);
    let mut auth = Store::default();
    auth.apply(&Auth { enabled: true, revision: 2, users, roles });
    world.model.auth = Arc::new(auth);
    world.queue.publish(|view| view.auth = Some(world.model.auth.clone()));
    world
}

#[test]
fn renewals_of_a_user_with_large_permissions_wait_for_memory() {
    let mut world = with_large_permissions();
    let memory = world.memory(2 << 20).account();
    let caller = Caller { common_name: Some("u".into()), memory, ..Caller::default() };
    world.model.is_paused = true;
    let mut streams = Vec::new();
    for _ in 0..100 {
        let stream = world.open("etcdserverpb.Lease/LeaseKeepAlive", caller.clone());
        world.send(&stream, &pb::LeaseKeepAliveRequest { id: 5 });
        streams.push(stream);
    }
    world.run();
    assert!(world.queue.in_flight() < 20);
    world.model.is_paused = false;
    world.run();
    for mut stream in streams {
        assert!(world.receive::<pb::LeaseKeepAliveResponse>(&mut stream).is_some());
    }
}

#[test]
fn few_lease_calls_of_a_user_with_large_permissions_are_in_flight() {
    let mut world = with_large_permissions();
    world.model.is_paused = true;
    let mut revoke = |user: &str| {
        let caller = Caller { common_name: Some(user.into()), ..Caller::default() };
        world.start_as(caller, "etcdserverpb.Lease/LeaseRevoke", Bytes::new())
    };
    let mut calls: Vec<_> = (0..100).map(|_| revoke("u")).collect();
    calls.push(revoke("v"));
    assert_eq!(world.queue.in_flight(), 3 + 1);
    world.model.is_paused = false;
    world.run();
    assert!(calls.iter().all(|call| world.outcome(call).is_some()));
}

#[test]
fn local_calls_do_not_wait_behind_blocked_ones() {
    const RANGE: &str = "etcdserverpb.KV/Range";
    let list = pb::RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    let write =
        pb::PutRequest { key: "a".into(), value: vec![0; 1 << 20].into(), ..Default::default() };
    let local = pb::RangeRequest { serializable: true, ..list.clone() }.encode_to_vec();
    for (path, blocked) in
        [(RANGE, list.encode_to_vec()), ("etcdserverpb.KV/Put", write.encode_to_vec())]
    {
        let mut world = World::new();
        world.model.is_paused = true;
        let memory = TestMemory::new(64 << 20, Duration::MAX).account();
        let caller = Caller { memory, ..Caller::default() };
        for _ in 0..64 {
            world.start_as(caller.clone(), path, blocked.clone().into());
        }
        let before = world.queue.in_flight();
        assert!(before < 64, "the connection's share is used up");
        world.start_as(caller.clone(), RANGE, local.clone().into());
        world.start_as(caller, "etcdserverpb.Maintenance/Status", Bytes::new());
        assert_eq!(world.queue.in_flight(), before + 2, "{path}");
    }
}

fn watch_all(world: &mut World, caller: Caller) -> Stream {
    use pb::watch_request::RequestUnion;
    let stream = world.open("etcdserverpb.Watch/Watch", caller);
    let create =
        pb::WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let request_union = Some(RequestUnion::CreateRequest(create));
    world.send(&stream, &pb::WatchRequest { request_union });
    stream
}

#[test]
fn a_watch_continues_after_the_client_half_closes() {
    let mut world = World::new();
    let mut stream = watch_all(&mut world, Caller::default());
    world.close_send(&mut stream);
    let created: pb::WatchResponse = world.receive(&mut stream).expect("created");
    assert!(created.created);
    put(&mut world, "a", 0);
    put(&mut world, "b", 0);
    let mut sent = created.encoded_len();
    for key in ["a", "b"] {
        let response: pb::WatchResponse = world.receive(&mut stream).expect("an event");
        sent += response.encoded_len();
        assert_eq!(response.events[0].kv.as_ref().map(|kv| &kv.key[..]), Some(key.as_bytes()));
    }
    put(&mut world, "c", 0);
    sent += 3 * size_of::<crate::stream::MessageRun>();
    assert_eq!(world.model.sent_bytes, sent, "received bytes are reported");
    assert_eq!(world.model.closed, 0);
    stream.responses = None;
    world.run();
    assert_eq!((world.serves(&stream), world.model.closed), (false, 1));
}

#[test]
fn a_watcher_that_does_not_read_is_paused_in_both_directions() {
    use pb::watch_request::RequestUnion;
    let mut world = World::new();
    let mut stream = watch_all(&mut world, Caller::default());
    let value = Bytes::from(vec![0; 100 << 10]);
    for _ in 0..10 {
        let put = pb::PutRequest { key: "a".into(), value: value.clone(), ..Default::default() };
        let _: pb::PutResponse = world.call("etcdserverpb.KV/Put", &put).expect("puts");
    }
    assert_eq!(world.model.sent_bytes, 0, "the client has received nothing");
    let request_union = Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    world.send(&stream, &pb::WatchRequest { request_union });
    // Once the client reads, everything arrives in order, with the progress response last.
    let responses: Vec<pb::WatchResponse> =
        std::iter::from_fn(|| world.receive(&mut stream)).collect();
    assert_eq!(responses.len(), 12);
    assert!(responses[0].created);
    let revisions: Vec<i64> =
        responses[1..11].iter().map(|r| r.header.unwrap_or_default().revision).collect();
    assert_eq!(revisions, (2..12).collect::<Vec<i64>>());
    assert_eq!(responses[11].watch_id, -1);
}

#[test]
fn a_watch_that_requires_a_leader_is_rejected_without_one() {
    let mut world = World::new();
    world.api.settings.leader.set(None);
    let caller = Caller { requires_leader: true, ..Caller::default() };
    let mut stream = watch_all(&mut world, caller);
    assert_eq!(world.receive_or_end::<pb::WatchResponse>(&mut stream), None);
    assert_eq!(stream.end, Some(Status::NO_LEADER));
    let tolerant = watch_all(&mut world, Caller::default());
    assert!(world.serves(&tolerant));
}

#[test]
fn watches_fail_on_shutdown_so_that_clients_reconnect() {
    let mut world = World::new();
    let mut stream = watch_all(&mut world, Caller::default());
    world.queue.close(Error::Stopped);
    world.run();
    let created: pb::WatchResponse = world.receive(&mut stream).expect("created");
    assert!(created.created);
    assert_eq!(world.receive_or_end::<pb::WatchResponse>(&mut stream), None);
    assert_eq!(stream.end, Some(Status::STOPPED));
}

#[test]
fn a_detached_request_leaves_no_state_in_the_queue() {
    let mut world = World::new();
    world.queue.undo_put("a".into(), cored_store::types::Revision::FIRST);
    world.run();
    assert!(matches!(world.model.requests[..], [Request::Txn(_)]));
    assert_eq!(world.queue.in_flight(), 0, "a detached request has no slot");
    world.queue.close(Error::Stopped);
    world.queue.undo_put("a".into(), cored_store::types::Revision::FIRST);
    assert!(world.queue.take(true).is_empty());
}

#[test]
fn sent_watch_responses_request_a_turn_only_if_the_hub_may_wait_for_them() {
    let world = World::new();
    let stream = world.queue.watch(&crate::shares::memory::Account::default());
    let wants_turn = |reports: &[(usize, bool)]| {
        world.queue.take(true);
        reports.iter().for_each(|&(bytes, is_urgent)| stream.sent(bytes, 0, is_urgent));
        let is_wanted = world.queue.poll_arrived(std::task::Waker::noop()).is_ready();
        assert_eq!(world.queue.take(true).watch.len(), reports.len());
        is_wanted
    };
    assert!(!wants_turn(&[(1000, false)]));
    assert!(wants_turn(&[(1000, false); 2]));
    assert!(wants_turn(&[(1000, true)]) && wants_turn(&[(5000, false)]));
}
