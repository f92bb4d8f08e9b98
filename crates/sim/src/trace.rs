//! The human-readable trace of a run: one line per event, with actor and simulated time. Nothing is
//! formatted unless tracing is on, and tracing never changes a run.

use std::fmt::{self, Write as _};

use cored_engine::lane::{Stored, describe};
use cored_engine::request::{Answer, Error, MemberChange, Reply, Request};
use cored_engine::{CoreMessage, PeerMessage};
use cored_proto::etcdserverpb as pb;
use cored_store::types::{KeyRange, LaneId, ShownKey};
use cored_wal::disk::memory::{MemoryDisk, UnderWay};

/// The actor in a trace line.
#[derive(Clone, Copy, Debug)]
pub(super) enum Who {
    Network,
    /// A member, by ID.
    Member(u64),
    /// Member ID and core index.
    Core(u64, usize),
    /// Member ID and disk index.
    Disk(u64, usize),
    Client(usize),
    Watch(u64),
}

impl fmt::Display for Who {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Who::Network => write!(out, "network"),
            Who::Member(member) => write!(out, "member {member}"),
            Who::Core(member, core) => write!(out, "member {member} core {core}"),
            Who::Disk(member, disk) => write!(out, "member {member} disk {disk}"),
            Who::Client(client) => write!(out, "client {client}"),
            Who::Watch(stream) => write!(out, "watch {stream}"),
        }
    }
}

/// The trace sink and the simulated time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trace {
    pub(super) now_ms: u64,
    pub(super) to: Option<fn(&str)>,
}

impl Trace {
    pub(super) fn line(self, who: Who, what: fmt::Arguments<'_>) {
        if let Some(to) = self.to {
            to(&format!("{:>6} ms  {:<15}  {what}", self.now_ms, who.to_string()));
        }
    }

    /// Traces a record that a core appends to its log.
    pub(super) fn stored(self, who: Who, lane: LaneId, stored: &Stored) {
        if self.to.is_some() {
            let record = [&stored.head[..], &stored.body[..]].concat();
            describe(lane, stored.kind as u8, &record, |_, line| {
                self.line(who, format_args!("logs {line}"));
            });
        }
    }

    /// Traces the completion of the disk's in-flight operation `index`.
    pub(super) fn disk_write(self, who: Who, disk: &MemoryDisk, index: usize) {
        if self.to.is_none() {
            return;
        }
        match disk.under_way().get(index) {
            Some(UnderWay::Write { segment, offset_bytes, bytes, .. }) => {
                let place = format_args!("segment {segment} offset {offset_bytes}");
                self.line(who, format_args!("writes {bytes} bytes at {place}"));
            }
            Some(UnderWay::Prepare { segment }) => {
                self.line(who, format_args!("creates segment {segment}"));
            }
            Some(UnderWay::Retire { segment }) => {
                self.line(who, format_args!("removes segment {segment}"));
            }
            None => {}
        }
    }
}

/// Formats a message, request or response briefly.
pub(super) struct Shown<'a, T>(pub(super) &'a T);

/// Prints only the message's topic and name, since its content is private to the engine.
impl fmt::Display for Shown<'_, CoreMessage> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = beginning(self.0);
        let message = text.split_once("message: ").map_or(&text[..], |(_, message)| message);
        let subject = first_word(message);
        out.write_str(subject)?;
        match message[subject.len()..].strip_prefix('(') {
            Some(content) => write!(out, " {}", first_word(content)),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Shown<'_, PeerMessage> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            PeerMessage::Raft(lane, raft) => {
                write!(out, "lane {} {:?} term {}", lane.0, raft.msg_type, raft.term)?;
                write!(out, ", entry {}, commit {}", raft.index, raft.commit)?;
                match raft.entries.len() {
                    0 => {}
                    entries => write!(out, ", {entries} more entries")?,
                }
                out.write_str(if raft.reject { ", rejected" } else { "" })
            }
            PeerMessage::Frontier(frontier) => {
                write!(out, "Frontier of epoch {} at revision {}", frontier.epoch, frontier.at)
            }
            PeerMessage::Forward { asker, request } => {
                write!(out, "Forward of request {}: {}", asker.id.number, Shown(request))
            }
            PeerMessage::Answered { asker, answer } => {
                write!(out, "Answered request {}: {}", asker.id.number, Shown(answer))
            }
            other => out.write_str(first_word(&beginning(other))),
        }
    }
}

/// The start of a value's `Debug` output, without formatting the rest.
fn beginning(value: &impl fmt::Debug) -> String {
    const BYTES: usize = 64;
    struct Limited(String);
    impl fmt::Write for Limited {
        fn write_str(&mut self, part: &str) -> fmt::Result {
            self.0.push_str(part);
            if self.0.len() < BYTES { Ok(()) } else { Err(fmt::Error) }
        }
    }
    let mut text = Limited(String::new());
    // An error means that there is enough text.
    let _ = write!(text, "{value:?}");
    text.0
}

fn first_word(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_alphanumeric()).unwrap_or(text.len());
    &text[..end]
}

impl fmt::Display for Shown<'_, KeyRange> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KeyRange { start, end } = self.0;
        match (self.0.as_single(), end) {
            (Some(key), _) => ShownKey(key).fmt(out),
            (None, Some(end)) => write!(out, "{}..{}", ShownKey(start), ShownKey(end)),
            (None, None) => write!(out, "{}..", ShownKey(start)),
        }
    }
}

fn keys(key: &[u8], range_end: &[u8]) -> String {
    Shown(&KeyRange::from_request(key, range_end)).to_string()
}

impl fmt::Display for Shown<'_, Request> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Request::Range(range) => show_range(out, range),
            Request::Put(put) => show_put(out, put),
            Request::DeleteRange(delete) => {
                write!(out, "delete {}", keys(&delete.key, &delete.range_end))
            }
            Request::Txn(txn) => {
                write!(out, "txn if {} compares", txn.compare.len())?;
                for (word, branch) in [("then", &txn.success), ("else", &txn.failure)] {
                    write!(out, " {word} [")?;
                    for (number, operation) in branch.iter().enumerate() {
                        out.write_str(if number == 0 { "" } else { ", " })?;
                        show_operation(out, operation)?;
                    }
                    out.write_str("]")?;
                }
                Ok(())
            }
            Request::Compact { revision, .. } => write!(out, "compact below {revision}"),
            Request::LeaseGrant { id, ttl_s } => write!(out, "grant lease {} for {ttl_s} s", id.0),
            Request::LeaseRevoke { id, .. } => write!(out, "revoke lease {}", id.0),
            Request::LeaseKeepAlive { ids } => {
                let ids: Vec<_> = ids.iter().map(|id| id.0).collect();
                write!(out, "keep leases {ids:?} alive")
            }
            Request::LeaseTimeToLive { id, .. } => write!(out, "time to live of lease {}", id.0),
            Request::HashKv { revision: 0 } => write!(out, "hash"),
            Request::HashKv { revision } => write!(out, "hash at {revision}"),
            Request::Members(MemberChange::Add(member)) => {
                let learner = if member.is_learner { " as a learner" } else { "" };
                write!(out, "add member {}{learner}", member.id)
            }
            Request::Members(MemberChange::Remove(member)) => write!(out, "remove member {member}"),
            Request::Members(MemberChange::Promote(id)) => write!(out, "promote member {id}"),
            other => out.write_str(first_word(&beginning(other))),
        }
    }
}

fn show_range(out: &mut fmt::Formatter<'_>, range: &pb::RangeRequest) -> fmt::Result {
    write!(out, "get {}", keys(&range.key, &range.range_end))?;
    match range.revision {
        0 => Ok(()),
        revision => write!(out, " at {revision}"),
    }
}

fn show_put(out: &mut fmt::Formatter<'_>, put: &pb::PutRequest) -> fmt::Result {
    write!(out, "put {} ({} bytes", ShownKey(&put.key), put.value.len())?;
    match put.lease {
        0 => out.write_str(")"),
        lease => write!(out, ", lease {lease})"),
    }
}

fn show_operation(out: &mut fmt::Formatter<'_>, operation: &pb::RequestOp) -> fmt::Result {
    use pb::request_op::Request as Op;
    match &operation.request {
        Some(Op::RequestRange(range)) => show_range(out, range),
        Some(Op::RequestPut(put)) => show_put(out, put),
        Some(Op::RequestDeleteRange(delete)) => {
            write!(out, "delete {}", keys(&delete.key, &delete.range_end))
        }
        Some(Op::RequestTxn(_)) => write!(out, "txn"),
        None => write!(out, "nothing"),
    }
}

impl fmt::Display for Shown<'_, Result<Answer, Error>> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Answer { revision, reply } = match self.0 {
            Ok(answer) => answer,
            Err(error) => return write!(out, "error: {error}"),
        };
        write!(out, "at revision {revision}: ")?;
        match reply {
            Reply::Range(range) => write!(out, "{} keys", range.count),
            Reply::DeleteRange(response) => write!(out, "{} deleted", response.deleted),
            Reply::Txn(response) if response.succeeded => write!(out, "succeeded"),
            Reply::Txn(_) => write!(out, "failed"),
            Reply::Put(_) | Reply::Done => write!(out, "done"),
            Reply::Ttl(ttl_s) | Reply::TimeToLive { ttl_s, .. } => write!(out, "{ttl_s} s"),
            Reply::Ttls(ttls_s) => write!(out, "{ttls_s:?} s"),
            Reply::Hash { hash, .. } => write!(out, "hash {hash:08x}"),
            other => out.write_str(first_word(&beginning(other))),
        }
    }
}

impl fmt::Display for Shown<'_, pb::WatchCreateRequest> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", keys(&self.0.key, &self.0.range_end))?;
        match self.0.start_revision {
            0 => Ok(()),
            start => write!(out, " from revision {start}"),
        }
    }
}

impl fmt::Display for Shown<'_, pb::WatchResponse> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pb::WatchResponse { header, created, canceled, events, .. } = self.0;
        let revision = header.as_ref().map_or(0, |header| header.revision);
        match (created, canceled, events.len()) {
            (true, ..) => write!(out, "created at revision {revision}"),
            (_, true, _) => write!(out, "canceled at revision {revision}"),
            (.., events) => write!(out, "{events} events, complete up to revision {revision}"),
        }
    }
}
