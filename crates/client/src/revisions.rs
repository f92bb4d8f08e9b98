//! Streams every change of a cored or etcd cluster, one complete revision at a time, in order and
//! without gaps.
//!
//! This relies on two API guarantees. Every revision has at least one event, so a lost revision
//! shows up as a skipped number. A watch response contains only complete revisions unless
//! `fragment` is set, in which case the next response continues it.
//!
//! A watch starts at the last known revision, and not after it. Compacting at revision 8 removes only
//! some of that revision's events. A watch from 8 would silently start with the remaining ones,
//! whereas a watch from 7 is rejected.
//!
//! It does not reconnect, because another server may have another history. That is up to the feed.

use std::collections::VecDeque;
use std::mem;
use std::rc::Rc;
use std::time::Duration;

use cored_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
pub use cored_proto::history::{ALL, Changes, Error, read_at};
use cored_proto::mvccpb::Event;
use cored_proto::sizes::TOO_LARGE;
use prost::Message as _;
use tokio::time::timeout;

use super::fields::{Fields, Piece};
use super::{Client, Error as CallError, Stream};

/// How long `compacted` waits for the server to cancel its watch from revision 1.
const COMPACTED_WAIT: Duration = Duration::from_secs(1);

/// What a reader may hold, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct MemoryLimit {
    /// The memory of one revision's events.
    pub revision_bytes: usize,
    /// The encoded size of one event.
    pub event_bytes: usize,
}

/// Reads a source's revisions. It holds one revision at a time, however many a response has.
pub struct Revisions {
    client: Rc<Client>,
    /// The last revision that was returned.
    last: i64,
    stream: Option<(Stream, Fields)>,
    /// The fields of the response that is arriving, except for its events.
    response: WatchResponse,
    /// Events received but not yet returned.
    arrived: VecDeque<Event>,
    /// The memory of those that belong to the same revision as the last one.
    arrived_bytes: usize,
    limit: Option<MemoryLimit>,
    /// Whether the response that is arriving has had an event.
    has_events: bool,
    /// Whether the last event in `arrived` completes its revision.
    is_complete: bool,
    /// `Some` while fragments are requested: the last revision read before a response was too large for
    /// the source. They are a last resort, because etcd takes quadratic time to build them: minutes for
    /// a deletion of about 100,000 keys.
    fragments_after: Option<i64>,
}

impl Revisions {
    /// Starts watching the revisions after `last`. The source must not have compacted beyond `last`.
    /// `client` must be a [session](Client::session).
    pub async fn after(client: Rc<Client>, last: i64) -> Result<Revisions, CallError> {
        let mut revisions = Revisions {
            client,
            last,
            stream: None,
            response: WatchResponse::default(),
            arrived: VecDeque::new(),
            arrived_bytes: 0,
            limit: None,
            has_events: false,
            is_complete: false,
            fragments_after: None,
        };
        revisions.open().await?;
        Ok(revisions)
    }

    /// From now on, a revision that exceeds `limit` fails with [`Error::TooLarge`], before more than
    /// that has arrived. An event that is too large is not decoded, so it can also fail the revision
    /// before its own, if both are in one response.
    pub fn set_limit(&mut self, limit: MemoryLimit) {
        self.limit = Some(limit);
    }

    /// Waits for the next revision. Cancel safe. It must not be called again after an error.
    pub async fn next(&mut self) -> Result<Changes, Error> {
        loop {
            let expected = self.last + 1;
            if let Some(changes) = self.complete() {
                if changes.revision != expected {
                    return Err(Error::Gap { expected, found: changes.revision });
                }
                self.last = expected;
                return Ok(changes);
            }
            if self.limit.is_some_and(|limit| self.arrived_bytes > limit.revision_bytes) {
                return Err(Error::TooLarge { next: expected });
            }
            if let Some(after) = self.fragments_after
                && self.arrived.is_empty()
                && self.last > after
            {
                // The oversized revision has arrived, so watch without fragments again.
                self.fragments_after = None;
                self.stream = None;
            }
            let Some((stream, fields)) = &mut self.stream else {
                self.open().await?;
                continue;
            };
            fields.field_bytes_max = self.limit.map(|limit| limit.event_bytes);
            let next = stream.next_piece(fields).await;
            if self.fragments_after.is_none() && is_too_large(&next) {
                self.stream = None;
                self.fragments_after = Some(self.last);
                continue;
            }
            let piece = next?.ok_or_else(|| CallError::Broken("the watch was closed".into()))?;
            self.receive(piece)?;
        }
    }

    fn receive(&mut self, piece: Piece) -> Result<(), Error> {
        if piece == Piece::TooLarge {
            return Err(Error::TooLarge { next: self.last + 1 });
        }
        if let Piece::Field(field) = piece {
            // An event shares the buffer in which it has arrived. That buffer and the queue can both
            // be half empty.
            let bytes = 2 * (field.len() + size_of::<Event>());
            self.response.merge(field).map_err(|error| CallError::NotGrpc(error.to_string()))?;
            let Some(event) = self.response.events.pop() else { return Ok(()) };
            if event.kv.is_none() {
                return Err(Error::Ended("an event has no key".to_owned()));
            }
            // The watch begins with a revision that the caller already has, whatever its size.
            if revision(&event) != self.last {
                if self.arrived.back().map(revision) != Some(revision(&event)) {
                    self.arrived_bytes = 0;
                }
                self.arrived_bytes += bytes;
                self.arrived.push_back(event);
            }
            self.has_events = true;
            self.is_complete = false;
            return Ok(());
        }
        let response = mem::take(&mut self.response);
        if response.canceled {
            return Err(match response.compact_revision {
                0 => Error::Ended(response.cancel_reason),
                compacted => Error::Compacted { next: self.last + 1, compacted },
            });
        }
        if mem::take(&mut self.has_events) {
            self.is_complete = !response.fragment;
        }
        Ok(())
    }

    /// Pops the first buffered revision if all its events have arrived.
    fn complete(&mut self) -> Option<Changes> {
        let revision = revision(self.arrived.front()?);
        if !self.is_complete && revision == self.arrived.back().map_or(0, self::revision) {
            return None;
        }
        let count = self.arrived.partition_point(|event| self::revision(event) <= revision);
        // The events keep their allocation, because a large revision may not fit twice.
        let later = self.arrived.split_off(count);
        if later.is_empty() {
            self.arrived_bytes = 0;
        }
        Some(Changes { revision, events: mem::replace(&mut self.arrived, later).into() })
    }

    async fn open(&mut self) -> Result<(), CallError> {
        let create = WatchCreateRequest {
            range_end: ALL.into(),
            fragment: self.fragments_after.is_some(),
            ..watch_from(self.last)
        };
        self.stream = Some((self.client.watch(create).await?, Fields::default()));
        Ok(())
    }
}

/// A watch of the key [`ALL`] alone, unless the caller sets a range end.
fn watch_from(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { key: ALL.into(), start_revision, ..<_>::default() }
}

/// Whether the watch failed because a response was too large for the source.
fn is_too_large(next: &Result<Option<Piece>, CallError>) -> bool {
    match next {
        Err(CallError::Status { message, .. }) => {
            ["message larger than max", TOO_LARGE].iter().any(|it| message.contains(it))
        }
        _ => false,
    }
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Returns a cluster's latest revision and ID, using a linearizable read.
pub async fn latest_revision(client: &Client) -> Result<ResponseHeader, CallError> {
    Ok(client.call(&read_at(0)).await?.header.unwrap_or_default())
}

/// Returns a cluster's compacted revision, or 0 if it was never compacted or is very slow to
/// respond.
pub async fn compacted(client: &Client) -> Result<i64, CallError> {
    // The server immediately cancels a watch from a compacted revision, and reports the compacted
    // revision.
    let mut stream = client.watch(watch_from(1)).await?;
    let ended = async {
        while let Some(response) = stream.next::<WatchResponse>().await? {
            if response.canceled {
                return Ok(response.compact_revision);
            }
        }
        Ok(0)
    };
    timeout(COMPACTED_WAIT, ended).await.unwrap_or(Ok(0))
}
