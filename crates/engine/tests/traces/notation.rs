//! The compact notation of the traces. Most messages are shortened from their `Debug` output, so a
//! new message or field appears without any change here.

use std::fmt::{Debug, Display};

use cored_engine::lane::{Cut, LogRecord, RaftMessage, describe};
use cored_engine::order::Order;
use cored_engine::request::{Error, Reply, ReplyBody};
use cored_engine::{CoreMessage, PeerMessage};
use cored_proto::etcdserverpb as pb;
use cored_store::types::LaneId;
use prost::Message as _;

use crate::member::StoredCheckpoint;

/// Fields that are bulky, or the same throughout a script.
const HIDDEN_FIELDS: &str = "allowance checkpoint client data directory_ids dropped header incarnation \
                             layers limits loads op permit replicated session";

/// Types that are too bulky to show.
const HIDDEN_TYPES: &str = "MovedKeys TxnReads";

/// Types that are shown without their name.
const ANONYMOUS: &str = "Claim CommittedEntry Cut Epoch RecordToApply RemoteOrigin Write";

/// Wrappers that are shown as their content.
const TRANSPARENT: &str = "CoreId LaneId LeaseId Ok RequestId Some";

fn is_in(names: &str, name: &str) -> bool {
    names.split(' ').any(|it| it == name)
}

pub fn list(items: &[impl Display]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

pub fn key_value(key: &[u8], value: &[u8]) -> String {
    format!("{}={}", key.escape_ascii(), value.escape_ascii())
}

pub fn watermark(order: &Order) -> String {
    format!("W = {}", order.position())
}

pub fn cuts(cuts: &[Cut]) -> String {
    format!("entries [{}]", list(&cuts.iter().map(|cut| cut.index).collect::<Vec<_>>()))
}

pub fn checkpoint(checkpoint: &StoredCheckpoint) -> String {
    let manifest = checkpoint.manifest.as_ref().expect("a checkpoint");
    format!("the checkpoint at {} with cuts at {}", manifest.position(), cuts(&manifest.cuts))
}

pub fn log_writes(records: &[(LaneId, LogRecord)]) -> Vec<String> {
    let mut lines = Vec::new();
    for (lane, record) in records.iter().filter(|(_, record)| record.watermark().is_none()) {
        describe(*lane, record, |_, line| lines.push(format!("logs {line}")));
    }
    lines
}

/// One line for each message, with all of its receivers.
pub fn sent(kind: char, messages: impl IntoIterator<Item = (String, String)>) -> Vec<String> {
    let mut merged: Vec<(Vec<String>, String)> = Vec::new();
    for (to, text) in messages {
        match merged.iter_mut().find(|(all, same)| *same == text && !all.contains(&to)) {
            Some((all, _)) => all.push(to),
            None => merged.push((vec![to], text)),
        }
    }
    merged.iter_mut().for_each(|(to, _)| to.sort());
    merged.iter().map(|(to, text)| format!("→ {kind}{:<5}  {text}", list(to))).collect()
}

pub fn lane_of(message: &PeerMessage) -> Option<LaneId> {
    match message {
        PeerMessage::Raft(lane, _)
        | PeerMessage::FetchEntries { lane, .. }
        | PeerMessage::SendEntries { lane, .. }
        | PeerMessage::NeedsCheckpoint { lane, .. } => Some(*lane),
        _ => None,
    }
}

pub fn core_message(message: &CoreMessage) -> String {
    let debug = format!("{message:?}");
    let (_, message) = debug.split_once("message: ").expect("its only field");
    let (protocol, mut message) = message.split_once('(').expect("a protocol's message");
    format!("{}::{}", protocol.to_lowercase(), parse(&mut message).text)
}

pub fn peer_message(message: &PeerMessage) -> String {
    match message {
        PeerMessage::Raft(lane, message) => format!("lane {} {}", lane.0, raft_message(message)),
        PeerMessage::Reply { requester, reply: result, .. } => {
            format!("Reply to request {}: {}", requester.id.number, reply(result))
        }
        PeerMessage::Forward { requester, request } => {
            format!("Forward request {}: {}", requester.id.number, shorten(request))
        }
        other => shorten(other),
    }
}

fn raft_message(message: &RaftMessage) -> String {
    let kind = format!("{:?}", message.msg_type);
    let mut text = format!("{} term={}", kind.trim_start_matches("Msg"), message.term);
    if !message.entries.is_empty() {
        let indexes: Vec<_> = message.entries.iter().map(|entry| entry.index).collect();
        text += &format!(" entries=[{}]", list(&indexes));
    } else if message.index > 0 {
        text += &format!(" index={}", message.index);
    }
    if message.commit > 0 && !kind.ends_with("Response") {
        text += &format!(" commit={}", message.commit);
    }
    if !message.context.is_empty() && kind.starts_with("MsgHeartbeat") {
        text += " (confirms leadership)";
    }
    if message.reject { text + " rejected" } else { text }
}

pub fn reply(reply: &Result<Reply, Error>) -> String {
    let Reply { revision, body } = match reply {
        Ok(reply) => reply,
        Err(error) => return format!("error: {error}"),
    };
    let body = match body {
        ReplyBody::Range(range) => {
            let found = pb::RangeResponse::decode(&range.kvs[..]).expect("well encoded").kvs;
            let found: Vec<_> = found.iter().map(|kv| key_value(&kv.key, &kv.value)).collect();
            format!("[{}]", found.join(" "))
        }
        ReplyBody::Txn(txn) => format!("Txn(succeeded={})", txn.succeeded),
        other => shorten(other),
    };
    format!("{body} at revision {revision}")
}

/// Shortens `Debug` output: `Put(PutRequest { key: b"a", lease: 0 })` becomes `Put(key="a")`.
fn shorten(value: &impl Debug) -> String {
    parse(&mut format!("{value:?}").as_str()).text
}

struct Value {
    text: String,
    /// The fields of a struct, without its name.
    fields: Option<String>,
    /// Whether it is empty, false, `None` or a plain zero. Such fields are omitted.
    is_default: bool,
}

/// Consumes one value at the start of `rest`.
fn parse(rest: &mut &str) -> Value {
    let atom = match rest.strip_prefix("b\"").or(rest.strip_prefix('"')) {
        Some(text) => {
            let (text, after) = text.split_once('"').expect("a closing quote");
            *rest = after;
            return Value {
                text: format!("\"{text}\""),
                fields: None,
                is_default: text.is_empty(),
            };
        }
        None => &rest[..rest.find(|c| "([{)]},:".contains(c)).unwrap_or(rest.len())],
    };
    *rest = &rest[atom.len()..];
    let name = atom.trim();
    let Some(bracket) = rest.chars().next().filter(|c| "([{".contains(*c)) else {
        let is_default = ["0", "false", "None", ".."].contains(&name);
        return Value { text: name.to_owned(), fields: None, is_default };
    };
    let items = parse_items(rest).into_iter();
    if is_in(HIDDEN_TYPES, name) {
        return Value { text: "…".to_owned(), fields: None, is_default: false };
    }
    if name == "KeyRange" {
        let bounds: Vec<_> = items.map(|(_, bound)| key_of(&bound.text)).collect();
        return Value { text: bounds.join(".."), fields: None, is_default: false };
    }
    if is_in(TRANSPARENT, name) {
        let texts: Vec<_> = items.map(|(_, value)| value.text).collect();
        return Value { text: texts.join(" "), fields: None, is_default: false };
    }
    let shown = items.filter_map(|(field, Value { text, fields, is_default })| match field {
        Some(_) if is_default && !name.is_empty() => None,
        Some(field) => Some(format!("{field}={}", anonymous(text))),
        None if name.is_empty() => Some(anonymous(text)),
        None => Some(fields.unwrap_or(text)),
    });
    let shown = shown.collect::<Vec<_>>().join(if bracket == '[' { "," } else { " " });
    let text = match (name, bracket) {
        ("", '[' | '{') => format!("[{shown}]"),
        _ if shown.is_empty() => name.to_owned(),
        _ => format!("{name}({shown})"),
    };
    let is_default = shown.is_empty() && (name.is_empty() || is_in(ANONYMOUS, name));
    Value { text, fields: (bracket == '{' && !name.is_empty()).then_some(shown), is_default }
}

/// Consumes a list in brackets, and returns its items with their field names, if any.
fn parse_items(rest: &mut &str) -> Vec<(Option<String>, Value)> {
    let mut items = Vec::new();
    *rest = &rest[1..];
    loop {
        *rest = rest.trim_start_matches([',', ' ']);
        if let Some(after) = rest.strip_prefix([')', ']', '}']) {
            *rest = after;
            return items;
        }
        let first = parse(rest);
        let Some(after) = rest.strip_prefix(": ") else {
            items.push((None, first));
            continue;
        };
        *rest = after;
        let value = parse(rest);
        if !is_in(HIDDEN_FIELDS, &first.text) {
            items.push((Some(first.text), value));
        }
    }
}

fn anonymous(text: String) -> String {
    let name_bytes = text.find('(').unwrap_or(0);
    if is_in(ANONYMOUS, &text[..name_bytes]) { text[name_bytes..].to_owned() } else { text }
}

/// Turns a list of bytes such as `[120,0]` into `x\x00`.
fn key_of(list: &str) -> String {
    let bytes = list.trim_matches(['[', ']']).split(',').filter_map(|byte| byte.parse().ok());
    bytes.collect::<Vec<u8>>().escape_ascii().to_string()
}
