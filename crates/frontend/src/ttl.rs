//! The IDs of the leases behind `/v3/kv/raw/KEY?ttl=`.
//!
//! An ID shows whether its lease was granted for a TTL of a key, so that the next write can revoke
//! it. Any other lease belongs to a client, and is left alone.
//!
//! Each write has a lease of its own, so one that was replaced is never attached again. Renewing the
//! previous lease instead could not change the TTL, or be atomic with the write and its conditions.

use std::hash::{BuildHasher as _, RandomState};

use sha2::{Digest as _, Sha256};

/// Returns a random, positive ID that [`is_lease_of`] recognizes.
pub(super) fn new_lease_id(key: &[u8]) -> i64 {
    let random = RandomState::new().hash_one(key) as u32;
    lease_id(key, (random >> 1).max(1))
}

/// Whether `id` was granted for a TTL of `key`.
pub(super) fn is_lease_of(key: &[u8], id: i64) -> bool {
    let nonce = (id >> 32) as u32;
    nonce != 0 && id == lease_id(key, nonce)
}

/// The nonce, followed by 32 bits of a hash of it and the key.
fn lease_id(key: &[u8], nonce: u32) -> i64 {
    let hash = Sha256::new().chain_update(nonce.to_be_bytes()).chain_update(key).finalize();
    i64::from(nonce) << 32 | i64::from(u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]))
}
