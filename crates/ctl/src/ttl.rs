//! `put --ttl`: attaches a key to a new lease, and revokes the lease of its previous TTL.
//!
//! The server's `/v3/kv/raw/KEY?ttl=` follows the same steps, so each replaces the other's leases.

use cored_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, PutResponse,
};
use cored_proto::ttl::{is_lease_of, new_lease_id};

use crate::client::{Client, Error};

const PERMISSION_DENIED: u32 = 7;
const RESOURCE_EXHAUSTED: u32 = 8;

pub async fn put(client: &Client, mut put: PutRequest, ttl: i64) -> Result<PutResponse, Error> {
    put.lease = client.call(&LeaseGrantRequest { ttl, id: new_lease_id(&put.key) }).await?.id;
    let mut response = client.call(&PutRequest { prev_kv: true, ..put.clone() }).await;
    if !put.prev_kv && matches!(response, Err(Error::Status { code: PERMISSION_DENIED, .. })) {
        // A user may have permission to write a key, but not to read it.
        response = client.call(&put).await;
    }
    let unused = match &response {
        Ok(response) => response.prev_kv.as_ref().map_or(0, |kv| kv.lease),
        Err(Error::Status { code: RESOURCE_EXHAUSTED, .. }) => put.lease,
        Err(error) if error.had_no_effect() => put.lease,
        // The write may still be pending, and would then be deleted with its lease.
        Err(_) => 0,
    };
    if is_lease_of(&put.key, unused) {
        // If this fails, the lease expires.
        let _ = revoke_if_empty(client, unused).await;
    }
    let mut response = response?;
    if !put.prev_kv {
        response.prev_kv = None;
    }
    Ok(response)
}

/// etcd's API has no conditional revocation, so a key that is attached between the two calls is deleted.
async fn revoke_if_empty(client: &Client, id: i64) -> Result<(), Error> {
    if client.call(&LeaseTimeToLiveRequest { id, keys: true }).await?.keys.is_empty() {
        client.call(&LeaseRevokeRequest { id }).await?;
    }
    Ok(())
}
