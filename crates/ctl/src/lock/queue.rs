//! A place in the queue of a lock or an election. Each client puts the key `NAME/LEASE`, and the oldest
//! key wins, as in etcd's client library and in the server's lock service.
//!
//! That service is not used, because its calls cannot be retried. One that fails deletes its key, so a
//! waiter would lose its place at each restart of a member or timeout of a proxy. etcd can even delete
//! the key after a retry has acquired the lock. Every step here is idempotent.

use std::rc::Rc;

use bytes::Bytes;
use cored_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cored_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use cored_proto::etcdserverpb::request_op::Request;
use cored_proto::etcdserverpb::watch_create_request::FilterType;
use cored_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, WatchCreateRequest,
};
use tokio::time::timeout;

use super::session::Session;
use crate::client::{Call, Error, Response as _};
use crate::watch::Feed;
use crate::{go, kv};

/// A watch falls silent if its member is paused. So keys are also read after this fraction (1/n) of the
/// TTL.
const READ_DIVISOR: u32 = 3;

/// Returns the range of the queue's keys.
pub fn range(name: &[u8]) -> (Bytes, Bytes) {
    kv::prefix([name, b"/"].concat().into())
}

pub struct Place<'a> {
    session: &'a Session,
    name: Bytes,
    pub key: Bytes,
    /// The revision that has created the key.
    created: i64,
}

impl<'a> Place<'a> {
    /// Joins the end of the queue.
    pub async fn take(session: &'a Session, name: Bytes, value: Bytes) -> Result<Place<'a>, Error> {
        let lease = session.lease;
        let sign = if lease < 0 { "-" } else { "" };
        let suffix = format!("/{sign}{:x}", lease.unsigned_abs());
        let key = Bytes::from([&name[..], suffix.as_bytes()].concat());
        let is_absent = Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Create as i32,
            key: key.clone(),
            range_end: Bytes::new(),
            target_union: Some(TargetUnion::CreateRevision(0)),
        };
        let put = PutRequest { key: key.clone(), value, lease, ..<_>::default() };
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        let txn = TxnRequest { compare: vec![is_absent], success, failure: Vec::new() };
        let mut place = Place { session, name, key, created: 0 };
        while place.created == 0 {
            let response = place.call(&txn).await?;
            place.created = if response.succeeded {
                response.header().revision
            } else {
                // An attempt whose response was lost has created it.
                place.read().await?.kvs.first().map_or(0, |kv| kv.create_revision)
            };
        }
        Ok(place)
    }

    /// Waits until no older key is left, and returns the own one. `None` if that was deleted.
    pub async fn wait_for_turn(&self) -> Result<Option<RangeResponse>, Error> {
        let (key, range_end) = range(&self.name);
        let predecessor = RangeRequest {
            key,
            range_end,
            limit: 1,
            max_create_revision: self.created - 1,
            sort_order: SortOrder::Descend as i32,
            sort_target: SortTarget::Create as i32,
            keys_only: true,
            ..<_>::default()
        };
        loop {
            let older = self.call(&predecessor).await?;
            let Some(own) = self.confirm().await? else { return Ok(None) };
            let Some(kv) = older.kvs.first() else { return Ok(Some(own)) };
            self.wait_for_deletion(&kv.key, older.header().revision).await;
        }
    }

    /// Returns the reason once the key is deleted, or may have been. It existed at `revision`.
    pub async fn until_lost(&self, mut revision: i64) -> String {
        loop {
            self.wait_for_deletion(&self.key, revision).await;
            match self.confirm().await {
                Ok(Some(own)) => revision = own.header().revision,
                Ok(None) => return self.deleted(),
                Err(error) => return format!("the key cannot be read: {error}"),
            }
        }
    }

    /// Reads the key. `None` if it was deleted, even if it has been created again.
    pub async fn confirm(&self) -> Result<Option<RangeResponse>, Error> {
        let own = self.read().await?;
        let is_same = own.kvs.first().is_some_and(|kv| kv.create_revision == self.created);
        Ok(is_same.then_some(own))
    }

    /// The reason for a loss after [`Place::confirm`] has returned `None`.
    pub fn deleted(&self) -> String {
        format!("the key {} was deleted, or its lease revoked", go::quoted(&self.key))
    }

    async fn read(&self) -> Result<RangeResponse, Error> {
        self.call(&RangeRequest { key: self.key.clone(), ..<_>::default() }).await
    }

    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, Error> {
        let reconnect = &self.session.reconnect;
        reconnect.retry(async || reconnect.client.call(request).await).await
    }

    /// Returns when `key` is deleted after `revision`, or when it is time to read it again.
    async fn wait_for_deletion(&self, key: &Bytes, revision: i64) {
        let request = WatchCreateRequest {
            key: key.clone(),
            start_revision: revision + 1,
            filters: vec![FilterType::Noput as i32],
            ..<_>::default()
        };
        let deleted = async {
            let client = Rc::clone(&self.session.reconnect.client);
            if let Ok(mut feed) = Feed::open(client, request).await {
                while let Ok(response) = feed.next().await {
                    if !response.events.is_empty() || response.compact_revision != 0 {
                        return;
                    }
                }
            }
            // The next read reports why the watch has failed.
            std::future::pending().await
        };
        let _ = timeout(self.session.ttl() / READ_DIVISOR, deleted).await;
    }
}
