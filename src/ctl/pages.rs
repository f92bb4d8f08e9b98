//! Reads long ranges in parts, all at the same revision, so that only one part is in memory.

use bytes::Bytes;
use cored_proto::etcdserverpb::RangeRequest;
use cored_proto::mvccpb::KeyValue;

use crate::client::{Client, Error};

/// The gRPC code for a response that is too large.
const RESOURCE_EXHAUSTED: u32 = 8;

/// Keys of a part without values.
const KEYS: i64 = 1000;

/// The keys of a range, in order.
pub struct Pages<'a> {
    client: &'a Client,
    request: RangeRequest,
    has_more: bool,
    /// The rest of the last part, backwards.
    rest: Vec<KeyValue>,
    /// The revision of the whole range. Known after the first part.
    pub revision: i64,
}

impl<'a> Pages<'a> {
    /// Reads the range at this revision; 0 is the newest. With `keys_only` there are no values.
    #[must_use]
    pub fn new(
        client: &'a Client,
        (key, range_end): (Bytes, Bytes),
        revision: i64,
        keys_only: bool,
    ) -> Pages<'a> {
        // Values may have 1.5 MiB each.
        let limit = if keys_only { KEYS } else { KEYS / 10 };
        let request = RangeRequest { key, range_end, revision, limit, keys_only, ..<_>::default() };
        Pages { client, request, has_more: true, rest: Vec::new(), revision }
    }

    /// The next key.
    ///
    /// # Errors
    /// Also if the revision was compacted in the meantime.
    pub async fn next(&mut self) -> Result<Option<KeyValue>, Error> {
        while self.rest.is_empty() && self.has_more {
            let answer = match self.client.call(&self.request).await {
                // With large values, a page can exceed the size of a message or take too long.
                Err(
                    Error::TooLong { .. }
                    | Error::Deadline { last: None }
                    | Error::Status { code: RESOURCE_EXHAUSTED, .. },
                ) if self.request.limit > 1 => {
                    self.request.limit = (self.request.limit / 10).max(1);
                    continue;
                }
                answer => answer?,
            };
            if self.revision == 0 {
                self.revision = answer.header.unwrap_or_default().revision;
                self.request.revision = self.revision;
            }
            self.has_more = answer.more;
            self.rest = answer.kvs;
            if let Some(last) = self.rest.last() {
                // The first key that can follow.
                self.request.key = [&last.key[..], b"\0"].concat().into();
            }
            self.rest.reverse();
        }
        Ok(self.rest.pop())
    }
}
