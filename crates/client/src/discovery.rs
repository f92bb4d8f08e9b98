//! Cluster bootstrap through a discovery service: another cluster in which the new members
//! register. The key layout is etcd's, so etcd clusters can share the service:
//!
//! ```text
//! /_etcd/registry/TOKEN/_config/size    the cluster size, set by the operator
//! /_etcd/registry/TOKEN/members/ID      a member's name and URLs, as in --initial-cluster
//! ```
//!
//! The first members to register, by create revision, form the cluster.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::KeyValue;
use tokio::time::sleep;

use super::{Client, Error as CallError, Settings};

const PREFIX: &str = "/_etcd/registry";

/// The backoff stops growing after this many consecutive failures.
const BACKOFF_DOUBLINGS_MAX: u32 = 8;

/// Why a member cannot join the cluster. The texts match etcd's.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("discovery: size key not found")]
    NoSize,
    #[error("discovery: size key is bad")]
    BadSize,
    /// Enough other members have already registered.
    #[error("discovery: cluster is full")]
    Full,
    /// The tokio runtime could not be created.
    #[error(transparent)]
    Io(#[from] io::Error),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Member {
    key: String,
    /// Its name and URLs.
    urls: String,
    /// The revision at which it registered.
    created: i64,
}

/// Registers the member `own`, with ID `id`, in the cluster named by `token`, and blocks until all
/// members have registered. Both `own` and the result use the `--initial-cluster` format. Like
/// etcd, retries forever if the service is unreachable.
pub fn join(settings: Settings, token: &str, id: u64, own: &str) -> Result<String, Error> {
    let prefix = format!("{PREFIX}/{token}");
    let key = format!("{prefix}/members/{id:x}");
    let mut discovery = Discovery { client: Client::new(settings), prefix, key, failures: 0 };
    super::runtime()?.block_on(async {
        discovery.check().await?;
        discovery.register(own).await;
        let size = discovery.check().await?;
        Ok(discovery.wait_for(size).await)
    })
}

struct Discovery {
    client: Client,
    prefix: String,
    key: String,
    /// Consecutive failed attempts.
    failures: u32,
}

impl Discovery {
    /// Checks that the cluster has room for this member. Returns the cluster size.
    async fn check(&mut self) -> Result<usize, Error> {
        loop {
            match self.find().await {
                Ok((size, members)) => {
                    let size = size?;
                    let is_admitted =
                        members.iter().take(size).any(|member| member.key == self.key);
                    return if is_admitted || members.len() < size {
                        Ok(size)
                    } else {
                        Err(Error::Full)
                    };
                }
                Err(error) => self.pause("cluster status check", &error).await,
            }
        }
    }

    async fn find(&mut self) -> Result<(Result<usize, Error>, Vec<Member>), CallError> {
        let key = format!("{}/_config/size", self.prefix).into();
        let found = self.client.call(&pb::RangeRequest { key, ..Default::default() }).await?;
        Ok((size(&found.kvs), self.members().await?.0))
    }

    async fn register(&mut self, own: &str) {
        let request = pb::PutRequest {
            key: self.key.clone().into(),
            value: own.to_owned().into(),
            ..Default::default()
        };
        while let Err(error) = self.client.call(&request).await {
            self.pause("register member itself", &error).await;
        }
        tracing::info!(key = self.key, own, "registered in the discovery service");
    }

    /// Waits until `size` members have registered.
    async fn wait_for(&mut self, size: usize) -> String {
        loop {
            match self.watch(size).await {
                Ok(members) => {
                    let members = members.into_iter().take(size).map(|member| member.urls);
                    return members.collect::<Vec<_>>().join(",");
                }
                Err(error) => self.pause("wait for other members", &error).await,
            }
        }
    }

    async fn watch(&mut self, size: usize) -> Result<Vec<Member>, CallError> {
        let (mut members, revision) = self.members().await?;
        if members.len() >= size {
            return Ok(members);
        }
        tracing::info!(size, found = members.len(), "waiting for peers from discovery service");
        let (key, range_end) = self.range();
        let start_revision = revision + 1;
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let mut watch = self.client.watch(create).await?;
        while members.len() < size {
            let response = watch.next::<pb::WatchResponse>().await?;
            let response = response.filter(|response| !response.canceled);
            let response =
                response.ok_or_else(|| CallError::NotGrpc("the watch was cancelled".into()))?;
            add(&mut members, response.events.into_iter().filter_map(|event| event.kv));
        }
        Ok(members)
    }

    /// Returns the registered members and the revision they were read at.
    async fn members(&mut self) -> Result<(Vec<Member>, i64), CallError> {
        let (key, range_end) = self.range();
        let request = pb::RangeRequest { key, range_end, ..Default::default() };
        let response = self.client.call(&request).await?;
        self.failures = 0;
        let mut members = Vec::new();
        add(&mut members, response.kvs);
        Ok((members, response.header.unwrap_or_default().revision))
    }

    fn range(&self) -> (Bytes, Bytes) {
        let key = |end: char| format!("{}/members{end}", self.prefix).into();
        // `0` is the character after `/`.
        (key('/'), key('0'))
    }

    /// Backs off exponentially, starting at 2 s, as etcd does.
    async fn pause(&mut self, step: &str, error: &CallError) {
        self.failures += 1;
        let pause = Duration::from_secs(1 << self.failures.min(BACKOFF_DOUBLINGS_MAX));
        tracing::warn!(reason = step, %error, backoff = ?pause, "retry connecting to discovery service");
        sleep(pause).await;
    }
}

fn size(found: &[KeyValue]) -> Result<usize, Error> {
    let value = &found.first().ok_or(Error::NoSize)?.value;
    let size = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    size.filter(|size| *size > 0).ok_or(Error::BadSize)
}

/// Adds the members in `found`, ordered by registration.
fn add(members: &mut Vec<Member>, found: impl IntoIterator<Item = KeyValue>) {
    for found in found {
        let [key, urls] = [&found.key, &found.value]
            .map(|bytes| String::from_utf8_lossy(bytes).trim().to_owned());
        let is_known = members.iter().any(|member| member.key == key);
        if is_known || !urls.contains('=') {
            tracing::warn!(key, urls, "ignored a key in the discovery service");
            continue;
        }
        tracing::info!(key, urls, "found peer from discovery service");
        members.push(Member { key, urls, created: found.create_revision });
    }
    members.sort_by_key(|member| member.created);
}
