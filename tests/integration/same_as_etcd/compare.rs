//! Normalizes responses by removing what may legitimately differ between two servers. Everything
//! else must be equal.

use cored_proto::etcdserverpb as pb;
use pb::range_request::SortTarget;
use pb::request_op::Request;
use prost::Message;
use serde_json::{Value, json};

/// Normalizes the response to `request`, a call of the method `name`.
pub fn comparable(name: &str, request: &[u8], mut response: Value) -> Value {
    without_identity(&mut response);
    if has_keys_only(name, request) {
        without_leases_of_keys_only(&mut response);
    }
    let Some(messages) = response.get_mut("messages").and_then(Value::as_array_mut) else {
        return response;
    };
    match name {
        // In a large response, cored writes the count before the keys.
        "KV/Range" => messages.iter_mut().for_each(|message| {
            let Value::Object(fields) = message else { return };
            let mut found = std::mem::take(fields);
            for name in ["header", "kvs", "more", "count"] {
                fields.extend(found.remove(name).map(|value| (name.to_owned(), value)));
            }
            fields.extend(found);
        }),
        "KV/RangeStream" => {
            *messages = merged(messages);
            let range = pb::RangeRequest::decode(request).expect("just encoded");
            // etcd starts each chunk at the previous chunk's last key. With any other sort target
            // than the key, it therefore duplicates or misses keys, and its count is meaningless.
            if range.sort_target() != SortTarget::Key {
                messages.iter_mut().for_each(|message| remove(message, "count"));
            }
        }
        // The remaining TTL depends on timing, and so does etcd's order of leases. etcd returns a
        // lease's keys in random Go map order.
        "Lease/LeaseTimeToLive" => messages.iter_mut().for_each(|message| {
            if message["TTL"] != "-1" {
                remove(message, "TTL");
            }
            sort(&mut message["keys"]);
        }),
        "Lease/LeaseLeases" => messages.iter_mut().for_each(|message| sort(&mut message["leases"])),
        _ => {}
    }
    response
}

/// Removes the cluster ID, member ID and Raft term from all headers.
pub fn without_identity(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            if let Some(Value::Object(header)) = fields.get_mut("header") {
                header.retain(|name, _| name == "revision");
            }
            fields.values_mut().for_each(without_identity);
        }
        Value::Array(list) => list.iter_mut().for_each(without_identity),
        _ => {}
    }
}

/// Whether the request has a range with `keys_only`.
fn has_keys_only(name: &str, request: &[u8]) -> bool {
    fn is_in(txn: &pb::TxnRequest) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
            Some(Request::RequestRange(range)) => range.keys_only,
            Some(Request::RequestTxn(nested)) => is_in(nested),
            _ => false,
        })
    }
    match name {
        "KV/Range" | "KV/RangeStream" => {
            pb::RangeRequest::decode(request).is_ok_and(|range| range.keys_only)
        }
        "KV/Txn" => pb::TxnRequest::decode(request).is_ok_and(|txn| is_in(&txn)),
        _ => false,
    }
}

/// Removes the leases of keys without values. With `keys_only`, etcd leaves out both.
fn without_leases_of_keys_only(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            if fields.contains_key("mod_revision") && !fields.contains_key("value") {
                fields.remove("lease");
            }
            fields.values_mut().for_each(without_leases_of_keys_only);
        }
        Value::Array(list) => list.iter_mut().for_each(without_leases_of_keys_only),
        _ => {}
    }
}

/// Merges the chunks of a streamed range.
fn merged(chunks: &[Value]) -> Vec<Value> {
    let Some(last) = chunks.last() else { return Vec::new() };
    let mut whole = last["range_response"].clone();
    let kvs = chunks.iter().filter_map(|chunk| chunk["range_response"]["kvs"].as_array());
    let kvs: Vec<Value> = kvs.flatten().cloned().collect();
    if !kvs.is_empty() {
        whole["kvs"] = json!(kvs);
    }
    vec![whole]
}

fn remove(message: &mut Value, field: &str) {
    message.as_object_mut().expect("a message").remove(field);
}

fn sort(list: &mut Value) {
    // A missing list is null here, in both responses alike, and needs no sorting.
    if let Value::Array(list) = list {
        list.sort_by_key(ToString::to_string);
    }
}
