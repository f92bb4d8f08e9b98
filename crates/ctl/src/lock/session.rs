//! The lease of a lock or a candidacy.

use std::rc::Rc;
use std::time::Duration;

use cored_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use tokio::sync::watch;

use super::validity::{Validity, next_renewal, sleep_until, until};
use crate::client::{Client, Error};
use crate::reconnect::Reconnect;
use crate::renewal::Renewal;

pub const NOT_RENEWED: &str = "the lease was not renewed in time";

const NOT_FOUND: u32 = 5;

pub struct Session {
    pub reconnect: Reconnect,
    pub lease: i64,
    first: Renewal,
    validity: watch::Sender<Validity>,
}

impl Session {
    pub async fn new(client: &Rc<Client>, ttl: i64) -> Result<Session, Error> {
        let lease = client.call(&LeaseGrantRequest { ttl, id: 0 }).await?.id;
        // The grant includes connecting and logging in, which can take longer than the TTL.
        let first = Renewal::once(client, lease).await?;
        Ok(Session {
            reconnect: Reconnect::new(client, "cannot reach the cluster"),
            lease,
            validity: watch::Sender::new(Validity::after(&first)),
            first,
        })
    }

    /// The TTL that the server has granted, which can exceed the requested one.
    pub fn ttl(&self) -> Duration {
        self.first.ttl()
    }

    pub fn validity(&self) -> Validity {
        *self.validity.borrow()
    }

    pub fn subscribe(&self) -> watch::Receiver<Validity> {
        self.validity.subscribe()
    }

    /// Renews the lease. Returns the reason once no work may rely on it any more.
    pub async fn keep(&self) -> String {
        let mut renewal = self.first.clone();
        while !renewal.ttl().is_zero() {
            let validity = Validity::after(&renewal);
            self.validity.send_replace(validity);
            let renew = async {
                sleep_until(next_renewal(&renewal)).await;
                renewal.next(&self.reconnect).await
            };
            renewal = match until(validity.terminate_at, renew).await {
                Some(Ok(next)) => next,
                Some(Err(error)) => return format!("the lease cannot be renewed: {error}"),
                None => return NOT_RENEWED.to_owned(),
            };
        }
        "the lease has expired or was revoked".to_owned()
    }

    /// Revokes the lease, which deletes its key. Retries until the caller drops the future.
    pub async fn revoke(&self) -> Result<(), Error> {
        let request = LeaseRevokeRequest { id: self.lease };
        match self.reconnect.retry(async || self.reconnect.client.call(&request).await).await {
            // An earlier attempt may have succeeded.
            Ok(_) | Err(Error::Status { code: NOT_FOUND, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
