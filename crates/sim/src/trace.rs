//! The human-readable trace of a run: one line per event, with actor and simulated time. Nothing is
//! formatted unless tracing is on, and tracing never changes a run.

use std::fmt::{self, Write as _};

use cored_engine::lane::{LogRecord, describe};
use cored_engine::request::{
    Error, HashReply, MemberChange, Reply, ReplyBody, Request, TimeToLiveReply,
};
use cored_engine::{CoreMessage, PeerMessage};
use cored_proto::etcdserverpb as pb;
use cored_store::types::{DisplayKey, KeyRange, LaneId};
use cored_store::watch::WatchInput;
use cored_wal::testing::{InFlight, MemoryDisk};
use pb::watch_request::RequestUnion;

#[derive(Clone, Copy, Debug)]
pub(super) enum Actor {
    Seed,
    Network,
    Member(u64),
    /// Member ID and core index.
    Core(u64, usize),
    /// Member ID and disk index.
    Disk(u64, usize),
    Client(usize),
    Watch(u64),
}

impl fmt::Display for Actor {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Actor::Seed => write!(out, "seed"),
            Actor::Network => write!(out, "network"),
            Actor::Member(member) => write!(out, "member {member}"),
            Actor::Core(member, core) => write!(out, "member {member} core {core}"),
            Actor::Disk(member, disk) => write!(out, "member {member} disk {disk}"),
            Actor::Client(client) => write!(out, "client {client}"),
            Actor::Watch(stream) => write!(out, "watch {stream}"),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Trace {
    pub(super) now_ms: u64,
    pub(super) to: Option<fn(&str)>,
}

impl Trace {
    pub(super) fn line(self, who: Actor, what: fmt::Arguments<'_>) {
        if let Some(to) = self.to {
            to(&format!("{:>6} ms  {:<15}  {what}", self.now_ms, who.to_string()));
        }
    }

    pub(super) fn stored(self, who: Actor, lane: LaneId, stored: &LogRecord) {
        if self.to.is_some() {
            describe(lane, stored, |_, line| {
                self.line(who, format_args!("logs {line}"));
            });
        }
    }

    /// Traces the completion of the disk's in-flight operation `index`.
    pub(super) fn disk_write(self, who: Actor, disk: &MemoryDisk, index: usize) {
        if self.to.is_none() {
            return;
        }
        match disk.in_flight().get(index) {
            Some(InFlight::Write { segment, offset_bytes, bytes, .. }) => {
                let place = format_args!("segment {segment} offset {offset_bytes}");
                self.line(who, format_args!("writes {bytes} bytes at {place}"));
            }
            Some(InFlight::Prepare { segment }) => {
                self.line(who, format_args!("creates segment {segment}"));
            }
            Some(InFlight::Retire { segment }) => {
                self.line(who, format_args!("removes segment {segment}"));
            }
            None => {}
        }
    }
}

pub(super) struct Brief<'a, T>(pub(super) &'a T);

/// Prints only the message's topic and name, since its content is private to the engine.
impl fmt::Display for Brief<'_, CoreMessage> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = debug_prefix(self.0);
        let message = text.split_once("message: ").map_or(&text[..], |(_, message)| message);
        let subject = first_word(message);
        out.write_str(subject)?;
        match message[subject.len()..].strip_prefix('(') {
            Some(content) => write!(out, " {}", first_word(content)),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Brief<'_, PeerMessage> {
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
            PeerMessage::Forward { requester, request } => {
                write!(out, "Forward of #{}: {}", requester.id.number, Brief(request))
            }
            PeerMessage::Reply { requester, reply, .. } => {
                write!(out, "Reply to #{}: {}", requester.id.number, Brief(reply))
            }
            other => out.write_str(first_word(&debug_prefix(other))),
        }
    }
}

/// The start of a value's `Debug` output, without formatting the rest.
fn debug_prefix(value: &impl fmt::Debug) -> String {
    const BYTES: usize = 64;
    struct LimitedString(String);
    impl fmt::Write for LimitedString {
        fn write_str(&mut self, part: &str) -> fmt::Result {
            self.0.push_str(part);
            if self.0.len() < BYTES { Ok(()) } else { Err(fmt::Error) }
        }
    }
    let mut text = LimitedString(String::new());
    // An error means that there is enough text.
    let _ = write!(text, "{value:?}");
    text.0
}

fn first_word(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_alphanumeric()).unwrap_or(text.len());
    &text[..end]
}

impl fmt::Display for Brief<'_, KeyRange> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KeyRange { start, end } = self.0;
        match (self.0.as_single(), end) {
            (Some(key), _) => DisplayKey(key).fmt(out),
            (None, Some(end)) => write!(out, "{}..{}", DisplayKey(start), DisplayKey(end)),
            (None, None) => write!(out, "{}..", DisplayKey(start)),
        }
    }
}

fn keys(key: &[u8], range_end: &[u8]) -> String {
    Brief(&KeyRange::from_request(key, range_end)).to_string()
}

impl fmt::Display for Brief<'_, Request> {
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
            Request::LeaseGrant { id, ttl_s, .. } => {
                write!(out, "grant lease {} for {ttl_s} s", id.0)
            }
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
            Request::Members(MemberChange::Update(it)) => write!(out, "move member {}", it.id),
            Request::Members(MemberChange::Promote(id)) => write!(out, "promote member {id}"),
            Request::Members(MemberChange::Apply(roster)) => {
                write!(out, "apply roster {:?}", Vec::from_iter(roster.iter().map(|it| &it.name)))
            }
            other => out.write_str(first_word(&debug_prefix(other))),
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
    write!(out, "put {} ({} bytes", DisplayKey(&put.key), put.value.len())?;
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

impl fmt::Display for Brief<'_, Result<Reply, Error>> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Reply { revision, body } = match self.0 {
            Ok(reply) => reply,
            Err(error) => return write!(out, "error: {error}"),
        };
        write!(out, "at revision {revision}: ")?;
        match body {
            ReplyBody::Range(range) => write!(out, "{} keys", range.count),
            ReplyBody::DeleteRange(response) => write!(out, "{} deleted", response.deleted),
            ReplyBody::Txn(response) if response.succeeded => write!(out, "succeeded"),
            ReplyBody::Txn(_) => write!(out, "failed"),
            ReplyBody::Put(_) | ReplyBody::Done => write!(out, "done"),
            ReplyBody::Ttl(ttl_s) | ReplyBody::TimeToLive(TimeToLiveReply { ttl_s, .. }) => {
                write!(out, "{ttl_s} s")
            }
            ReplyBody::Ttls(ttls_s) => write!(out, "{ttls_s:?} s"),
            ReplyBody::Hash(HashReply { hash, .. }) => write!(out, "hash {hash:08x}"),
            other => out.write_str(first_word(&debug_prefix(other))),
        }
    }
}

impl fmt::Display for Brief<'_, pb::WatchCreateRequest> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", keys(&self.0.key, &self.0.range_end))?;
        match self.0.start_revision {
            0 => Ok(()),
            start => write!(out, " from revision {start}"),
        }
    }
}

impl fmt::Display for Brief<'_, pb::WatchResponse> {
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

impl fmt::Display for Brief<'_, WatchInput> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            WatchInput::Request(request) => match &request.request_union {
                Some(RequestUnion::CreateRequest(create)) => write!(out, "{}", Brief(create)),
                other => write!(out, "{other:?}"),
            },
            WatchInput::Resume { state, .. } => write!(out, "Resume {} watchers", state.watchers()),
            other => write!(out, "{other:?}"),
        }
    }
}
