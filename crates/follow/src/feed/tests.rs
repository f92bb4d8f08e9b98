//! Windows of a single wait, which are too narrow for the simulation.

use std::cell::Cell;
use std::future::pending;

use cored_proto::call::Call;
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::{Event, KeyValue};
use futures_lite::future::block_on;

use super::*;
use crate::Sleep;

const LEASE: LeaseId = LeaseId(7);

/// A source whose revision 2 attaches a key to [`LEASE`].
struct Source {
    has_lease: bool,
    /// It falls silent after this many calls.
    calls_left: Cell<usize>,
    has_sent: bool,
}

impl Remote for Source {
    async fn call<C: Call>(&self, _: &C) -> Result<C::Response, Error> {
        let Some(left) = self.calls_left.get().checked_sub(1) else { return pending().await };
        self.calls_left.set(left);
        let response = if C::PATH == pb::LeaseLeasesRequest::PATH {
            let leases = Vec::from_iter(self.has_lease.then_some(pb::LeaseStatus { id: LEASE.0 }));
            pb::LeaseLeasesResponse { header: None, leases }.encode_to_vec()
        } else if C::PATH == pb::LeaseTimeToLiveRequest::PATH {
            let granted_ttl = if self.has_lease { 10 } else { 0 };
            pb::LeaseTimeToLiveResponse { granted_ttl, ..<_>::default() }.encode_to_vec()
        } else {
            let header = Some(pb::ResponseHeader { revision: 2, ..<_>::default() });
            pb::RangeResponse { header, ..<_>::default() }.encode_to_vec()
        };
        Ok(C::Response::decode(&response[..]).expect("its response"))
    }
}

impl Clock for Source {
    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn unix_ms(&self) -> u64 {
        0
    }

    fn sleep_until(&self, _: Duration) -> Sleep {
        Box::pin(pending())
    }
}

impl Session for Source {
    type File = ();

    fn identity(&self) -> ClusterIdentity {
        ClusterIdentity::default()
    }

    async fn hash(&self, _: Revision) -> Result<HashKvResponse, Error> {
        unreachable!()
    }

    async fn watch(&mut self, _: Revision) -> Result<(), Error> {
        Ok(())
    }

    async fn next(&mut self) -> Result<Changes, history::Error> {
        if mem::replace(&mut self.has_sent, true) {
            return pending().await;
        }
        let kv = Some(KeyValue { lease: LEASE.0, ..<_>::default() });
        Ok(Changes { revision: 2, events: vec![Event { kv, ..<_>::default() }] })
    }

    async fn compacted(&self) -> Result<i64, Error> {
        unreachable!()
    }

    fn download(&self) -> Download<()> {
        unreachable!()
    }
}

/// A sink that revokes ended leases, and then never responds.
struct StallingSink {
    leases: BTreeSet<LeaseId>,
}

impl Sink<()> for StallingSink {
    fn revision(&self) -> Revision {
        Revision::FIRST
    }

    async fn verify(&mut self, _: &impl Session) -> Result<(), Error> {
        Ok(())
    }

    async fn lease_ids(&mut self) -> Result<Vec<LeaseId>, Error> {
        Ok(self.leases.iter().copied().collect())
    }

    async fn apply(&mut self, _: Vec<Changes>, leases: Vec<LeaseTtl>) -> Result<(), Error> {
        self.leases.extend(leases.iter().map(|lease| lease.id));
        Ok(())
    }

    async fn set_leases(
        &mut self,
        leases: Vec<LeaseTtl>,
        _: Revision,
    ) -> Result<Vec<LeaseId>, Error> {
        self.leases.retain(|id| !leases.contains(&LeaseTtl { id: *id, ttl_s: 0 }));
        pending().await
    }

    async fn compact(&mut self, _: i64) -> Result<(), Error> {
        unreachable!()
    }

    fn users(&self) -> Option<&Store> {
        None
    }

    async fn set_limits(&mut self, _: Vec<Limit>) -> Result<(), Error> {
        unreachable!()
    }

    async fn take_snapshot(&mut self, _: Snapshot<()>, _: u64) -> Result<(), Error> {
        unreachable!()
    }
}

#[test]
fn a_feed_that_is_closed_during_a_poll_leaves_no_key_without_its_lease() {
    // Either the lease is new, or it has ended at the source. The last poll waits for the sink.
    for has_lease in [true, false] {
        for calls in 1..=4 {
            let source = Source { has_lease, calls_left: calls.into(), has_sent: false };
            let mut sink =
                StallingSink { leases: (!has_lease).then_some(LEASE).into_iter().collect() };
            block_on(async {
                let mut feed = Feed::open(source, &mut sink).await.expect("it opens");
                assert!(poll_once(feed.poll_state(&mut sink, 1)).await.is_none());
                feed.close(&mut sink).await.expect("it closes");
            });
            assert!(sink.leases.contains(&LEASE), "has_lease: {has_lease}, after {calls} calls");
        }
    }
}
