//! Transfers of leadership.

use super::*;

#[test]
fn a_transfer_that_has_begun_is_not_rejected() {
    const SUCCESSOR: u64 = 2;
    let mut world = World::new();
    world.model.peers = vec![SUCCESSOR];
    // Only the request that checks the successor succeeds.
    world.model.accepts = 1;
    world.model.rejects = Some(Error::TooManyRequests);
    world.model.is_paused = true;
    let request = pb::MoveLeaderRequest { target_id: SUCCESSOR };
    let call = world.start("etcdserverpb.Maintenance/MoveLeader", &request);
    world.api.settings.leader.set(Some(SUCCESSOR));
    world.model.is_paused = false;
    world.run();
    assert!(matches!(world.model.requests[..], [Request::Status, Request::Status]));
    assert_eq!(world.outcome(&call), Some(Ok(Bytes::new())));
}
