//! Calls to a cluster, with or without retries.

use std::time::Duration;

use cored_follow::{Error as FollowError, Remote as _};
use cored_proto::etcdserverpb::{HashKvRequest, HashKvResponse};
use cored_store::types::Revision;
use tokio::time::sleep;

use crate::client::{Call, Client};
use crate::failure::Failure;

pub const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A cluster, for the code that the mirror shares with a standby.
pub enum Remote<'a> {
    Once(&'a Client),
    /// Retries a call until it succeeds or is rejected, so only for idempotent ones.
    Retrying(&'a Client),
}

impl cored_follow::Remote for Remote<'_> {
    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, FollowError> {
        let (Remote::Once(client) | Remote::Retrying(client)) = self;
        loop {
            match client.call(request).await {
                Err(error) if matches!(self, Remote::Retrying(_)) && !error.is_rejection() => {
                    sleep(RETRY_DELAY).await
                }
                response => return Ok(response?),
            }
        }
    }

    async fn hash(&self, Revision(revision): Revision) -> Result<HashKvResponse, FollowError> {
        let (Remote::Once(client) | Remote::Retrying(client)) = self;
        Ok(client.call_without_deadline(&HashKvRequest { revision }).await?)
    }
}

/// Retries an idempotent request until it succeeds or is rejected.
pub async fn retry<C: Call>(client: &Client, request: &C) -> Result<C::Response, Failure> {
    Ok(Remote::Retrying(client).call(request).await?)
}
