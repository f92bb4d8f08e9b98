//! `put --ttl`: attaches a key to a new lease, and revokes the lease of its previous TTL.
//!
//! A lease's ID shows whether it was granted for a TTL of this key. Any other lease belongs to a
//! client, and is left alone. The server's `/v3/kv/raw/KEY?ttl=` follows the same steps with the same
//! IDs, so each replaces the other's leases.

use std::hash::{BuildHasher as _, RandomState};

use cored_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, PutResponse,
};
use sha2::{Digest as _, Sha256};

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

/// Returns a random, positive ID that [`is_lease_of`] recognizes.
fn new_lease_id(key: &[u8]) -> i64 {
    let random = RandomState::new().hash_one(key) as u32;
    lease_id(key, (random >> 1).max(1))
}

fn is_lease_of(key: &[u8], id: i64) -> bool {
    let nonce = (id >> 32) as u32;
    nonce != 0 && id == lease_id(key, nonce)
}

/// The nonce, followed by 32 bits of a hash of it and the key.
fn lease_id(key: &[u8], nonce: u32) -> i64 {
    let hash = Sha256::new().chain_update(nonce.to_be_bytes()).chain_update(key).finalize();
    i64::from(nonce) << 32 | i64::from(u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]))
}

/// etcd's API has no conditional revocation, so a key that is attached between the two calls is deleted.
async fn revoke_if_empty(client: &Client, id: i64) -> Result<(), Error> {
    if client.call(&LeaseTimeToLiveRequest { id, keys: true }).await?.keys.is_empty() {
        client.call(&LeaseRevokeRequest { id }).await?;
    }
    Ok(())
}
