//! The leases behind the TTLs of raw values.

use cored_engine::request::Request;
use cored_proto::{Method, etcdserverpb as pb};
use cored_store::types::KeyRange;
use prost::Message as _;

use super::{put, with_leases};
use crate::{Call, Caller};

#[test]
fn the_lease_of_a_replaced_ttl_is_not_revoked_if_a_key_was_attached_meanwhile() {
    let mut world = with_leases(&[1, 2]);
    put(&mut world, "a", 1);
    let mut is_revoked = |id| {
        let mut call = Call::new(Method::LeaseRevoke, Caller::default());
        call.is_raw = true;
        let call = world.start_call(call, pb::LeaseRevokeRequest { id }.encode_to_vec().into());
        world.outcome(&call).expect("it has completed").is_ok()
    };
    assert!(!is_revoked(1));
    assert!(is_revoked(2));

    // Only the revocation's own check is atomic.
    let Some(Request::LeaseRevoke { forbidden, .. }) = world.model.requests.last() else {
        panic!("no revocation");
    };
    assert_eq!(forbidden.ranges, [KeyRange::all()]);
}
