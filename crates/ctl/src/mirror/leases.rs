//! Keeps leases alive on an exact mirror's destination, since clients renew only on the source.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use cored_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
};
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Call as _, Client, Error};
use crate::failure::Failure;
use crate::source::retry;

/// How often to check for due renewals. etcd's minimum TTL is two seconds.
const TICK: Duration = Duration::from_millis(300);
/// Timeout for one round of renewals. etcd does not respond for an expired lease until it has been
/// revoked.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);

/// A cluster's leases, each with its next renewal time.
pub struct Leases {
    client: Rc<Client>,
    due: RefCell<BTreeMap<i64, Instant>>,
}

impl Leases {
    pub fn new(client: Rc<Client>) -> Rc<Leases> {
        Rc::new(Leases { client, due: RefCell::default() })
    }

    /// Renews all of the cluster's leases and keeps renewing them in the background. Fails if access
    /// is denied or leases have already expired.
    pub async fn start(self: &Rc<Leases>) -> Result<(), Failure> {
        let found = retry(&self.client, &LeaseLeasesRequest {}).await?.leases;
        for lease in found {
            self.add(lease.id);
        }
        if !self.renew().await? {
            let text = "the other cluster's leases have expired. Make a new copy, and start this command before starting the copy";
            return Err(Failure::Rejected(text.into()));
        }
        let renewing = Rc::downgrade(self);
        tokio::task::spawn_local(async move {
            while let Some(leases) = renewing.upgrade() {
                // A failed renewal is retried on the next tick. If it keeps failing, leases expire
                // and the mirror detects a revision mismatch.
                let _ = leases.renew().await;
                drop(leases);
                sleep(TICK).await;
            }
        });
        Ok(())
    }

    /// Renews every lease, giving clients a full TTL to switch to this cluster.
    pub async fn renew_all(&self) -> Result<(), Error> {
        for due in self.due.borrow_mut().values_mut() {
            *due = Instant::now();
        }
        self.renew().await.map(drop)
    }

    /// Renews the leases that are due. Returns whether the cluster responded in time.
    async fn renew(&self) -> Result<bool, Error> {
        let now = Instant::now();
        let due: Vec<i64> =
            self.due.borrow().iter().filter(|(_, due)| **due <= now).map(|(id, _)| *id).collect();
        let Some((last, others)) = due.split_last() else { return Ok(true) };
        let renew = async {
            let mut stream = self.client.open(LeaseKeepAliveRequest::PATH).await?;
            for id in others {
                stream.send(&LeaseKeepAliveRequest { id: *id }, false);
            }
            stream.send(&LeaseKeepAliveRequest { id: *last }, true);
            while let Some(LeaseKeepAliveResponse { id, ttl, .. }) = stream.next().await? {
                let mut due = self.due.borrow_mut();
                if ttl > 0 {
                    due.insert(id, now + Duration::from_secs(ttl.cast_unsigned()) / 3);
                } else {
                    due.remove(&id);
                }
            }
            Ok(true)
        };
        timeout(RENEWAL_TIMEOUT, renew).await.unwrap_or(Ok(false))
    }

    pub fn has(&self, id: i64) -> bool {
        self.due.borrow().contains_key(&id)
    }

    pub fn add(&self, id: i64) {
        self.due.borrow_mut().insert(id, Instant::now());
    }

    /// Stops renewing a lease that is being revoked.
    pub fn forget(&self, id: i64) {
        self.due.borrow_mut().remove(&id);
    }
}
