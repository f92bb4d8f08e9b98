//! The cluster to which a client belongs.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{ClusterIdentity, Error};

/// The first cluster that a client has met. Clones share it, also between threads, so that the
/// clients of one task cannot reach different clusters. The default is not pinned yet.
#[derive(Clone, Debug, Default)]
pub struct ClusterPin(Arc<Mutex<ClusterIdentity>>);

impl ClusterPin {
    pub fn to(identity: ClusterIdentity) -> ClusterPin {
        ClusterPin(Arc::new(Mutex::new(identity)))
    }

    pub fn get(&self) -> ClusterIdentity {
        *self.0.lock()
    }

    pub fn set(&self, identity: ClusterIdentity) {
        *self.0.lock() = identity;
    }

    /// Fails unless a response from `found` may be used. Otherwise, learns what was still unknown.
    pub(crate) fn check(&self, found: ClusterIdentity) -> Result<(), Error> {
        let mut expected = self.0.lock();
        if !expected.admits(found) {
            return Err(Error::OtherCluster { expected: *expected, found });
        }
        *expected = expected.or(found);
        Ok(())
    }
}
