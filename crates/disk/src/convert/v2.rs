//! Finds the keys of etcd's v2 API, which are not in its database. The latest Raft snapshot has them as
//! a tree in JSON, and the WAL has the requests since. Their paths start with `/0` for the membership,
//! `/1` for keys, and `/2` for the users and roles of that API.

use std::collections::BTreeSet;

use prost::Message;
use serde_json::Value;

/// `etcdserverpb.Request`. etcd 3.4 also logs a `QGET` for `/health`, and a `SYNC` to expire keys.
#[derive(Message)]
pub(super) struct V2Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(string, tag = "3")]
    path: String,
    #[prost(bool, tag = "5")]
    is_directory: bool,
    #[prost(string, tag = "6")]
    previous_value: String,
    #[prost(uint64, tag = "7")]
    previous_index: u64,
    #[prost(bool, tag = "12")]
    is_recursive: bool,
}

impl V2Request {
    pub(super) fn has_method(&self) -> bool {
        !self.method.is_empty()
    }

    /// Whether it changes nothing but etcd's own client URLs or version.
    pub(super) fn is_internal(&self) -> bool {
        ["QGET", "SYNC"].contains(&self.method.as_str())
            || self.method == "PUT" && is_internal(&self.path)
    }
}

/// The paths that may have a value. The WAL does not say whether a conditional request has succeeded, or
/// whether a key has expired, so a key stays in doubt.
#[derive(Default)]
pub(super) struct V2Keys(BTreeSet<String>);

impl V2Keys {
    /// Returns `None` if `store`, the data of a Raft snapshot, is not a v2 store.
    pub(super) fn of_snapshot(store: &[u8]) -> Option<V2Keys> {
        let mut keys = V2Keys::default();
        if store.is_empty() {
            return Some(keys);
        }
        let store: Value = serde_json::from_slice(store).ok()?;
        let mut nodes = vec![store.get("Root")?];
        while let Some(node) = nodes.pop() {
            match node["Children"].as_object() {
                Some(children) => nodes.extend(children.values()),
                None => keys.insert(node["Path"].as_str()?.to_owned()),
            }
        }
        Some(keys)
    }

    pub(super) fn apply(&mut self, request: V2Request) {
        let is_conditional = !request.previous_value.is_empty() || request.previous_index != 0;
        let below = format!("{}/", request.path.trim_end_matches('/'));
        match request.method.as_str() {
            "PUT" if !request.is_directory => self.insert(request.path),
            // etcd chooses the name of the new key.
            "POST" if !request.is_directory => self.insert(below),
            "DELETE" if !is_conditional => {
                self.0.remove(&request.path);
                if request.is_recursive {
                    self.0.retain(|path| !path.starts_with(&below));
                }
            }
            _ => {}
        }
    }

    /// Describes the keys for an error, unless there are none.
    pub(super) fn describe(&self) -> Option<String> {
        let first = self.0.first()?;
        let shown = first.strip_prefix("/1").unwrap_or(first);
        Some(format!("it has data of the v2 API, such as {shown:?} (keys: {})", self.0.len()))
    }

    fn insert(&mut self, path: String) {
        if !is_internal(&path) {
            self.0.insert(path);
        }
    }
}

fn is_internal(path: &str) -> bool {
    path.starts_with("/0/")
}
