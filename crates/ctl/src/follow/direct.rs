//! Finds the *direct writes*: those that reach a standby's source without passing the standby. Their
//! clients have not moved, and would lose their store in a takeover.
//!
//! Each member remembers the revisions that its proxied writes have created in the last seconds. Any
//! other revision of that time is read from the standby's copy:
//!
//! ```text
//! the source's revisions    41  42  43  44  45  46
//! member a has proxied      41          44
//! member b has proxied          42              46
//! read from the copy                43      45       43 is the expiry of a lease, 45 a direct write
//! ```
//!
//! Two things cannot be seen. One is a client that only reads, watches or renews leases. The other is
//! the deletion of a key with a lease, which looks like that lease's expiry.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use cored_proto::coredpb::ProxiedWrites;
use cored_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use cored_proto::history::ALL;
use cored_proto::mvccpb::Event;
use cored_proto::mvccpb::event::EventType;
use cored_store::standby::{WRITES_WINDOW_MS, lock_hash};
use tokio::time::timeout;

use super::members::Members;
use crate::client::{Client, Error};

/// Reading stops after this many direct writes, which are enough to name their clients.
const WRITES_MAX: u64 = 10_000;

/// Stands in for the prefix of a revision that can no longer be read.
const COMPACTED: &str = "<compacted>";

const SHOWN_PREFIXES: usize = 8;
const PREFIX_BYTES_MAX: usize = 64;

/// What all members have proxied between two revisions.
#[derive(Debug)]
pub(super) struct Window {
    after: i64,
    until: i64,
    duration_ms: u64,
    /// A bit for each revision, in blocks of 64.
    blocks: BTreeMap<i64, u64>,
    locks: BTreeSet<u32>,
}

/// The direct writes of a window.
#[derive(Debug, Default)]
pub(super) struct DirectWrites {
    pub(super) count: u64,
    /// No later revision of the window is one.
    pub(super) last: i64,
    pub(super) window_ms: u64,
    /// How many of them begin with a key that has this prefix.
    pub(super) prefixes: BTreeMap<String, u64>,
}

impl DirectWrites {
    fn add(&mut self, revision: i64, prefix: String) {
        self.last = revision;
        self.count += 1;
        *self.prefixes.entry(prefix).or_default() += 1;
    }
}

impl Window {
    /// `None` if no member has reached the source. The writes of a member that is silent, runs an earlier
    /// release or has restarted since count as direct.
    pub(super) fn of(members: &Members) -> Option<Window> {
        let statuses = || members.reached.iter().map(|member| &member.status);
        let all: Vec<&ProxiedWrites> =
            statuses().flat_map(|it| &it.writes).filter(|it| it.after > 0).collect();
        // Each member has read the source's revision before it has listed its writes.
        let latest = statuses().filter_map(|it| it.report.as_ref()?.source_revision).min()?;
        let mut blocks = BTreeMap::new();
        for block in all.iter().flat_map(|it| &it.blocks) {
            *blocks.entry(block.first).or_default() |= block.bits;
        }
        // A member forgets what precedes a full window. One that has just started must not shorten it.
        let full = all.iter().filter(|it| it.window_ms >= WRITES_WINDOW_MS);
        Some(Window {
            after: full.map(|it| it.after).max().or(all.iter().map(|it| it.after).min())?,
            until: all.iter().filter_map(|it| it.until).fold(latest, i64::min),
            duration_ms: all.iter().map(|it| it.window_ms).max()?,
            blocks,
            locks: all.iter().flat_map(|it| it.locks.iter().copied()).collect(),
        })
    }

    fn is_proxied(&self, revision: i64) -> bool {
        self.blocks.get(&(revision & !63)).is_some_and(|bits| bits >> (revision & 63) & 1 == 1)
    }

    fn is_direct(&self, event: &Event) -> bool {
        let Some(kv) = &event.kv else { return false };
        if self.is_proxied(kv.mod_revision) {
            return false;
        }
        if event.r#type() == EventType::Delete {
            return event.prev_kv.as_ref().is_none_or(|previous| previous.lease == 0);
        }
        // This is how the source names the key of a lock or a candidate.
        let name = kv.key.strip_suffix(format!("/{:x}", kv.lease).as_bytes());
        !name.is_some_and(|name| self.locks.contains(&lock_hash(name)))
    }

    /// Reads the revisions that nobody has proxied from the copy of `member`. If that takes longer than
    /// its timeout, returns the direct writes so far, and fails if there are none.
    pub(super) async fn direct_writes(&self, member: &Client) -> Result<DirectWrites, Error> {
        let mut found = DirectWrites { window_ms: self.duration_ms, ..DirectWrites::default() };
        let read = timeout(member.settings().command_timeout, self.read(member, &mut found)).await;
        match read.unwrap_or(Err(Error::Deadline { last: None })) {
            Err(error) if found.count == 0 => return Err(error),
            Ok(()) if found.count < WRITES_MAX => {}
            _ => found.last = self.until,
        }
        Ok(found)
    }

    async fn read(&self, member: &Client, found: &mut DirectWrites) -> Result<(), Error> {
        let mut unknown = (self.after + 1..=self.until).filter(|it| !self.is_proxied(*it));
        let Some(mut first) = unknown.next() else { return Ok(()) };
        let last = unknown.next_back().unwrap_or(first);
        let watch = |start_revision| WatchCreateRequest {
            key: ALL.into(),
            range_end: ALL.into(),
            start_revision,
            prev_kv: true,
            fragment: true,
            ..WatchCreateRequest::default()
        };
        let mut stream = member.watch_copy(watch(first)).await?;
        while first <= last && found.count < WRITES_MAX {
            let response: Option<WatchResponse> = stream.next().await?;
            let response = response.ok_or_else(|| Error::Broken("the watch was closed".into()))?;
            if response.compact_revision > first {
                // Unknown writes are not harmless ones.
                let compacted = first..response.compact_revision.min(last + 1);
                compacted
                    .filter(|it| !self.is_proxied(*it))
                    .for_each(|it| found.add(it, COMPACTED.into()));
                first = response.compact_revision;
                stream = member.watch_copy(watch(first)).await?;
            } else if response.canceled {
                return Err(Error::Broken(response.cancel_reason));
            }
            for event in &response.events {
                let Some(kv) = event.kv.as_ref().filter(|kv| kv.mod_revision <= last) else {
                    return Ok(());
                };
                first = kv.mod_revision + i64::from(!response.fragment);
                if kv.mod_revision > found.last && self.is_direct(event) {
                    found.add(kv.mod_revision, prefix(&kv.key));
                }
            }
        }
        Ok(())
    }
}

/// The first two directories of a key, as in `/registry/leases/`. A key without any has its first word.
fn prefix(key: &[u8]) -> String {
    let key = &key[..key.len().min(PREFIX_BYTES_MAX)];
    let slashes = (1..key.len()).filter(|index| key[*index] == b'/');
    let len = match slashes.take(2).last() {
        Some(slash) => slash + 1,
        None => key.iter().skip(1).take_while(|byte| byte.is_ascii_alphabetic()).count() + 1,
    };
    key[..len.min(key.len())].escape_ascii().to_string()
}

/// For example `12 writes in the last 15 s did not pass this cluster: /service/db/ (9), /jobs/ (3)`.
impl fmt::Display for DirectWrites {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DirectWrites { count, window_ms, .. } = self;
        let writes = if *count == 1 { "write" } else { "writes" };
        let at_least = if *count >= WRITES_MAX { "at least " } else { "" };
        let seconds = (window_ms + 500) / 1000;
        write!(
            out,
            "{at_least}{count} {writes} in the last {seconds} s did not pass this cluster:"
        )?;
        let mut prefixes = Vec::from_iter(&self.prefixes);
        prefixes.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
        for (index, (prefix, count)) in prefixes.iter().take(SHOWN_PREFIXES).enumerate() {
            write!(out, "{} {prefix} ({count})", if index == 0 { "" } else { "," })?;
        }
        if prefixes.len() > SHOWN_PREFIXES {
            write!(out, ", and {} other prefixes", prefixes.len() - SHOWN_PREFIXES)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_names_the_application_and_not_the_key() {
        for (key, expected) in [
            ("/registry/leases/kube-system/x", "/registry/leases/"),
            ("/jobs/7", "/jobs/"),
            ("/top", "/top"),
            ("user17", "user"),
            ("a\nb/c", "a\\nb/"),
        ] {
            assert_eq!(prefix(key.as_bytes()), expected);
        }
    }
}
