//! `history` and `diff`: show earlier versions of keys, back to the last compaction.

use std::ffi::OsString;
use std::iter::Peekable;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use cored_proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchResponse};
use cored_proto::mvccpb::event::EventType;
use cored_proto::mvccpb::{Event, KeyValue};
use tokio::time::timeout;

use crate::client::{Client, Error, Response as _};
use crate::event::is_delete;
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::paging::{Difference, Differences, Pages};
use crate::print::{Format, Outcome, Printer, event};
use crate::watch::Feed;
use crate::{kv, readable};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// Shows all versions of a key since the last compaction, oldest first.
#[derive(Args, Debug)]
pub struct History {
    /// The key.
    #[arg(value_name = "KEY")]
    word: OsString,
    /// Show all keys with the prefix KEY. The versions that the compaction has kept come first, by key.
    #[arg(long)]
    prefix: bool,
}

impl History {
    pub async fn run(self, context: Context) -> Outcome {
        let client = Rc::new(context.client()?);
        let span = kv::key_or_prefix(&self.word, self.prefix);
        let mut past = HistoryReader::open(&client, span.clone(), false).await?;
        if past.compacted > 0 {
            // A compaction keeps the version that was current at its revision.
            let mut kept = Pages::new(&client, span, past.compacted, false);
            while let Some(kv) = kept.next().await? {
                self.print(&context.out, &Event { kv: Some(kv), ..<_>::default() })?;
            }
        }
        while let Some(event) = past.next().await? {
            self.print(&context.out, &event)?;
        }
        Ok(())
    }

    fn print(&self, out: &Printer, event: &Event) -> Outcome {
        show(out, event, || {
            let pair = event.kv.clone().unwrap_or_default();
            let revision = pair.mod_revision;
            let key = if self.prefix { readable::key(&pair.key) + " " } else { String::new() };
            if is_delete(event) {
                return format!("revision {revision}: {key}deleted\n");
            }
            let version = pair.version;
            let value = readable::indented(&readable::readable(&pair.value));
            format!("revision {revision}: {key}version {version}\n{value}")
        })
    }
}

/// Shows which keys differ between two revisions.
#[derive(Args, Debug)]
pub struct Diff {
    /// The older revision.
    #[arg(value_name = "REVISION1")]
    old: i64,
    /// The newer revision.
    #[arg(value_name = "REVISION2")]
    new: i64,
    /// Compare only keys with this prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: OsString,
}

impl Diff {
    /// Merges the key lists of both revisions, and fetches values only for keys that differ.
    pub async fn run(self, context: Context) -> Outcome {
        if self.old <= 0 || self.new <= 0 {
            return Err(Failure::bad_args("revisions must be positive"));
        }
        let client = context.client()?;
        let span = kv::prefix(kv::bytes(&self.prefix));
        let olds = Pages::new(&client, span.clone(), self.old, true);
        let news = Pages::new(&client, span, self.new, true);
        let mut differences = Differences { olds, news };
        while let Some(Difference { old, new, .. }) = differences.next().await? {
            let before = with_value(&client, old, self.old).await?;
            let after = with_value(&client, new, self.new).await?;
            let kind = if after.is_some() { EventType::Put } else { EventType::Delete };
            let gone =
                || before.as_ref().map(|kv| KeyValue { key: kv.key.clone(), ..<_>::default() });
            let kv = after.clone().or_else(gone);
            let event = Event { r#type: kind.into(), kv, prev_kv: before.clone() };
            show(&context.out, &event, || {
                let key = readable::key(&event.kv.clone().unwrap_or_default().key);
                let value = |kv: &Option<KeyValue>| kv.as_ref().map(|kv| kv.value.clone());
                let before = value(&before);
                let after = value(&after);
                format!("{key}\n{}", readable::compared(before.as_deref(), after.as_deref()))
            })?;
        }
        Ok(())
    }
}

async fn with_value(
    client: &Client,
    kv: Option<KeyValue>,
    revision: i64,
) -> Result<Option<KeyValue>, Error> {
    let Some(KeyValue { key, .. }) = kv else { return Ok(None) };
    let response = client.call(&RangeRequest { key, revision, ..<_>::default() }).await?;
    Ok(response.kvs.into_iter().next())
}

/// Prints a change as text or as one line of JSON.
fn show(out: &Printer, change: &Event, text: impl FnOnce() -> String) -> Outcome {
    match out.format() {
        Format::Simple => out.bytes(text().as_bytes()),
        Format::Json => out.json(&event(change)),
        _ => Err(out.unsupported()),
    }
}

/// Reads the changes to a range in order, up to a revision.
pub struct HistoryReader {
    feed: Feed,
    /// Later changes are not returned. It can be raised, to read on.
    pub end: i64,
    /// All changes up to this revision have been received.
    reached: i64,
    /// The revision of the last compaction, or 0.
    pub compacted: i64,
    changes: Peekable<std::vec::IntoIter<Event>>,
}

impl HistoryReader {
    /// Reads from the last compaction up to now. With `has_old`, each change includes the key's
    /// previous version.
    pub async fn open(
        client: &Rc<Client>,
        (key, range_end): (Bytes, Bytes),
        has_old: bool,
    ) -> Result<HistoryReader, Failure> {
        let end = latest_revision(client, &key).await?;
        let mut request = WatchCreateRequest {
            key,
            range_end,
            start_revision: 1,
            prev_kv: has_old,
            ..<_>::default()
        };
        let mut compacted = 0;
        loop {
            let mut feed = Feed::open(Rc::clone(client), request.clone()).await?;
            let response = first(&mut feed).await?;
            if response.compact_revision <= 0 {
                let mut reader = HistoryReader::new(feed, compacted, end, compacted);
                reader.accept(response)?;
                return Ok(reader);
            }
            compacted = response.compact_revision;
            // A watch from a future revision reports no progress until the next write.
            if compacted >= end {
                return Ok(HistoryReader::new(feed, compacted, end, compacted));
            }
            request.start_revision = compacted + 1;
        }
    }

    /// Reads the changes after `revision`, once [`HistoryReader::end`] is raised. Reading fails if
    /// any of them has been compacted.
    pub async fn after(
        client: &Rc<Client>,
        (key, range_end): (Bytes, Bytes),
        revision: i64,
    ) -> Result<HistoryReader, Error> {
        let start_revision = revision + 1;
        let request = WatchCreateRequest { key, range_end, start_revision, ..<_>::default() };
        let feed = Feed::open(Rc::clone(client), request).await?;
        Ok(HistoryReader::new(feed, revision, revision, 0))
    }

    fn new(feed: Feed, reached: i64, end: i64, compacted: i64) -> HistoryReader {
        HistoryReader { feed, end, reached, compacted, changes: Vec::new().into_iter().peekable() }
    }

    pub async fn next(&mut self) -> Result<Option<Event>, Failure> {
        while self.changes.peek().is_none() && self.reached < self.end {
            let response = first(&mut self.feed).await?;
            self.accept(response)?;
        }
        Ok(self.changes.next_if(|event| revision_of(event) <= self.end))
    }

    /// Queues a response's changes. One without changes shows how far the watch has come.
    fn accept(&mut self, response: WatchResponse) -> Outcome {
        if response.compact_revision > 0 {
            let revision = response.compact_revision;
            let text = format!("the history before revision {revision} has just been compacted");
            return Err(Failure::new(Code::Error, text));
        }
        if response.canceled {
            return Err(Failure::new(Code::Error, response.cancel_reason));
        }
        // A response has all changes of its revisions.
        let reached = response.events.last().map_or(response.header().revision, revision_of);
        self.reached = self.reached.max(reached);
        self.changes = response.events.into_iter().peekable();
        Ok(())
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// The store's revision, for a client that may read `key`.
pub async fn latest_revision(client: &Client, key: &Bytes) -> Result<i64, Error> {
    let now = RangeRequest { key: key.clone(), count_only: true, ..<_>::default() };
    Ok(client.call(&now).await?.header().revision)
}

/// Returns the watch's next response. The server does not signal when a watch has caught up, so
/// this sends progress requests while it waits.
async fn first(feed: &mut Feed) -> Result<WatchResponse, Error> {
    loop {
        match timeout(PROGRESS_INTERVAL, feed.next()).await {
            Ok(response) => return response,
            Err(_) => feed.request_progress(),
        }
    }
}
