//! Reads a large range page by page at a single revision, holding only one page in memory.

use bytes::Bytes;
use cored_proto::etcdserverpb::RangeRequest;
use cored_proto::mvccpb::KeyValue;

use crate::client::{Client, Error};

/// The gRPC code for an oversized response.
const RESOURCE_EXHAUSTED: u32 = 8;

/// Page size for keys-only reads.
const KEYS: i64 = 1000;

/// Iterates over a range's keys in order.
pub struct Pages<'a> {
    client: &'a Client,
    request: RangeRequest,
    has_more: bool,
    /// The rest of the current page, reversed.
    rest: Vec<KeyValue>,
    /// The revision being read. Known after the first page.
    pub revision: i64,
}

impl<'a> Pages<'a> {
    /// Reads the range at `revision`, where 0 means the latest.
    pub fn new(
        client: &'a Client,
        (key, range_end): (Bytes, Bytes),
        revision: i64,
        keys_only: bool,
    ) -> Pages<'a> {
        // Use smaller pages with values, which can be 1.5 MiB each.
        let limit = if keys_only { KEYS } else { KEYS / 10 };
        let request = RangeRequest { key, range_end, revision, limit, keys_only, ..<_>::default() };
        Pages { client, request, has_more: true, rest: Vec::new(), revision }
    }

    /// Returns the next key. Fails if the revision has been compacted in the meantime.
    pub async fn next(&mut self) -> Result<Option<KeyValue>, Error> {
        self.peek().await?;
        Ok(self.rest.pop())
    }

    async fn peek(&mut self) -> Result<Option<&KeyValue>, Error> {
        while self.rest.is_empty() && self.has_more {
            let response = match self.client.call(&self.request).await {
                // With large values, a page can exceed the message size limit or time out.
                Err(
                    Error::TooLarge { .. }
                    | Error::Deadline { last: None }
                    | Error::Status { code: RESOURCE_EXHAUSTED, .. },
                ) if self.request.limit > 1 => {
                    self.request.limit = (self.request.limit / 10).max(1);
                    continue;
                }
                response => response?,
            };
            if self.revision == 0 {
                self.revision = response.header.unwrap_or_default().revision;
                self.request.revision = self.revision;
            }
            self.has_more = response.more;
            self.rest = response.kvs;
            if let Some(last) = self.rest.last() {
                // Continue just after the last key.
                self.request.key = [&last.key[..], b"\0"].concat().into();
            }
            self.rest.reverse();
        }
        Ok(self.rest.last())
    }
}

/// Iterates over the keys that were written between two revisions of a range, in order.
pub struct Differences<'a> {
    pub olds: Pages<'a>,
    pub news: Pages<'a>,
}

/// A key at both revisions. It exists in at least one.
pub struct Difference {
    pub key: Bytes,
    pub old: Option<KeyValue>,
    pub new: Option<KeyValue>,
}

impl Differences<'_> {
    pub async fn next(&mut self) -> Result<Option<Difference>, Error> {
        loop {
            let heads = [self.olds.peek().await?, self.news.peek().await?];
            let Some(key) = heads.into_iter().flatten().map(|kv| kv.key.clone()).min() else {
                return Ok(None);
            };
            let old = self.olds.rest.pop_if(|kv| kv.key == key);
            let new = self.news.rest.pop_if(|kv| kv.key == key);
            let revision = |kv: &Option<KeyValue>| kv.as_ref().map(|kv| kv.mod_revision);
            if revision(&old) != revision(&new) {
                return Ok(Some(Difference { key, old, new }));
            }
        }
    }
}
