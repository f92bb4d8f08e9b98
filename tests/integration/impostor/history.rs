//! What the real cluster has acknowledged, and whether a server has exactly that.
//!
//! The test is the only writer, and creates each key once. A retried write is therefore idempotent, and
//! the revision of each is known.

use std::collections::{BTreeMap, BTreeSet};

use cored_proto::etcdserverpb as pb;

use super::host::{PASSWORD, Session};

/// The value of every key that an impostor has of its own.
pub const FOREIGN_VALUE: &str = "value-of-an-impostor";

#[derive(Default)]
pub struct History {
    pub revision: i64,
    pub keys: BTreeMap<String, Key>,
    /// Every state of the users, oldest first.
    pub users: Vec<Users>,
}

pub struct Key {
    pub lease: i64,
    pub created: i64,
    pub deleted: Option<i64>,
}

pub struct Users {
    /// The latest revision when this state was reached.
    pub revision: i64,
    pub names: BTreeSet<String>,
    pub is_enabled: bool,
}

/// No value is a part of another, so a search in files finds only this key's.
pub fn value_of(key: &str) -> String {
    format!("<value of {key}>")
}

/// No lease expires during a round, and neighbors have different TTLs.
pub fn ttl_s(lease: i64) -> i64 {
    86_400 + lease
}

impl History {
    /// Compares the server at `port` with the state at `revision`, and names the first difference.
    pub fn compare(&self, port: u16, revision: i64) -> Result<(), String> {
        if revision > self.revision {
            return Err("it has a revision that the cluster never had".into());
        }
        let mut session = Session::new(port, PASSWORD);
        let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..<_>::default() };
        let range: pb::RangeResponse = session.call("KV/Range", &all);
        if range.kvs.iter().any(|kv| kv.value == FOREIGN_VALUE) {
            return Err("it has keys of another history".into());
        }
        self.compare_users(&mut session, revision)?;

        let is_live =
            |key: &Key| key.created <= revision && key.deleted.is_none_or(|at| at > revision);
        let live: Vec<_> = self.keys.iter().filter(|(_, key)| is_live(key)).collect();
        let is_same = |(kv, (name, key)): (&cored_proto::mvccpb::KeyValue, &(&String, &Key))| {
            kv.key == **name
                && kv.value == value_of(name)
                && (kv.lease, kv.mod_revision) == (key.lease, key.created)
        };
        if range.kvs.len() != live.len() || !range.kvs.iter().zip(&live).all(is_same) {
            return Err(format!("its keys differ\n{} instead of {}", range.kvs.len(), live.len()));
        }
        for id in live.iter().map(|(_, key)| key.lease).filter(|id| *id != 0) {
            let request = pb::LeaseTimeToLiveRequest { id, keys: false };
            let lease: pb::LeaseTimeToLiveResponse =
                session.call("Lease/LeaseTimeToLive", &request);
            if lease.granted_ttl != ttl_s(id) {
                return Err(format!("a lease has another TTL\nlease {id}: {}", lease.granted_ttl));
            }
        }
        Ok(())
    }

    /// Changes of users have no revision, so an archive may restore a later state, but no earlier one.
    fn compare_users(&self, session: &mut Session, revision: i64) -> Result<(), String> {
        let status: pb::AuthStatusResponse =
            session.call("Auth/AuthStatus", &pb::AuthStatusRequest {});
        let list: pb::AuthUserListResponse =
            session.call("Auth/UserList", &pb::AuthUserListRequest {});
        let names = BTreeSet::from_iter(list.users);
        let current = self.users.iter().rposition(|it| it.revision < revision).unwrap_or(0);
        let possible = &self.users[current..];
        if !status.enabled && possible[0].is_enabled {
            return Err("its authentication is disabled".into());
        }
        if !possible.iter().any(|it| it.names == names && it.is_enabled == status.enabled) {
            return Err(format!("its users differ\n{names:?} at revision {revision}"));
        }
        Ok(())
    }
}
