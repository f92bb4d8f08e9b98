//! The audit log: one line of JSON for each administrative call, login and denied
//! permission, and for each call that names keys under an audited prefix. Only the fields that are
//! picked here are logged, so never a value, password or token.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use cored_proto::etcdserverpb::request_op::Request as Op;
use cored_proto::{CODE_NAMES, Method, etcdserverpb as pb};
use cored_store::types::{KeyRange, prefix_end};
use prost::Message as _;
use serde_json::{Map, Value, json};

use crate::auth::authorize::Credential;
use crate::call::Call;
use crate::methods::{Effect, properties};
use crate::services::key_queue::KeyQueue;
use crate::status::{Code, Status};
use crate::{Api, Caller, Response, validate, wire};

/// A line lists at most this many key ranges, and this many bytes of a key or name.
const RANGES_MAX: usize = 128;
const TEXT_BYTES_MAX: usize = 512;

/// A line lists no further range once its keys take this many bytes.
const KEY_BYTES_MAX: usize = 16 << 10;

/// Where the lines go, and which keys are audited.
pub struct AuditLog {
    pub prefixes: Vec<Vec<u8>>,
    pub write: Box<Writer>,
}

/// Queues a line without blocking. The last argument is the user who has caused it, if it is known.
pub type Writer = dyn Fn(&str, Priority, Option<&Arc<str>>) + Send + Sync;

/// Why a line is logged, which decides whether a flood of others may displace it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Priority {
    /// It needs no permission to cause such a line.
    Denial,
    /// It takes a password hash, so it is not displaced by cheaper denials.
    FailedLogin,
    Access,
    /// A successful call that needs the root role.
    Admin,
}

/// A call's line. It is written on drop, because a cancelled call may still have had its effect.
#[derive(Clone)]
pub(crate) struct AuditEntry {
    log: Arc<AuditLog>,
    method: &'static str,
    user: Option<Arc<str>>,
    client: Option<std::net::SocketAddr>,
    fields: Map<String, Value>,
    /// Whether the caller has no identity, although authentication is enabled.
    is_stranger: bool,
    is_admin: bool,
    has_audited_keys: bool,
    /// The bytes of the keys in `fields`.
    key_bytes: usize,
    stream: StreamPhase,
    /// The error, or `None` for success.
    failure: Option<Status>,
    max_txn_ops: usize,
    users: Option<Arc<cored_store::auth::Store>>,
}

#[derive(Clone, Copy, PartialEq)]
enum StreamPhase {
    None,
    Starting,
    /// Its start is logged, so its end is only if it fails.
    Started,
}

impl Api {
    /// Begins a call's line. Returns `None` without `--audit-log`.
    pub(crate) fn audit(&self, call: &Call) -> Option<Box<AuditEntry>> {
        let is_admin = properties(call.method).effect == Effect::Admin;
        self.audit_action(call.method.name(), call, call.who.user(), is_admin)
    }

    /// Like [`Api::audit`], for an endpoint or for a part of a call.
    pub(crate) fn audit_action(
        &self,
        method: &'static str,
        caller: &Caller,
        user: Option<&Arc<str>>,
        is_admin: bool,
    ) -> Option<Box<AuditEntry>> {
        let log = Arc::clone(self.settings.audit.as_ref()?);
        let user = user.cloned().or_else(|| self.tokens.source_user(caller.token.as_ref()?));
        Some(Box::new(AuditEntry {
            log,
            method,
            is_stranger: user.is_none() && !self.queue.is_auth_disabled(),
            user,
            client: caller.client,
            fields: Map::new(),
            is_admin,
            has_audited_keys: false,
            key_bytes: 0,
            stream: StreamPhase::None,
            failure: Some(Status::fixed(Code::Canceled, "context canceled")),
            max_txn_ops: self.settings.max_txn_ops,
            users: self.queue.view().auth.clone(),
        }))
    }

    /// Audits a read that a stream starts or rejects while it stays open.
    pub(crate) fn audit_keys(
        &self,
        method: &'static str,
        caller: &Caller,
        who: &Credential,
        key: &[u8],
        range_end: &[u8],
        result: &Result<(), Status>,
    ) {
        if let Some(mut entry) = self.audit_action(method, caller, who.user(), false) {
            entry.add_keys(key, range_end);
            entry.finish_stream(result);
        }
    }

    /// Audits a message that a standby passes to its source, if it creates a watcher. Only the
    /// source knows whether that is permitted.
    pub(crate) fn audit_proxied_watch(&self, call: &Call, request: &Bytes) {
        if call.method == Method::Watch
            && self.settings.audit.is_some()
            && let Ok(pb::WatchRequest { request_union }) =
                pb::WatchRequest::decode(request.clone())
            && let Some(pb::watch_request::RequestUnion::CreateRequest(create)) = request_union
            && let Some(mut entry) = self.audit(call)
        {
            entry.is_stranger &= call.is_stranger();
            entry.add_keys(
                if create.key.is_empty() { b"\0" } else { &create.key },
                &create.range_end,
            );
            entry.stream = StreamPhase::Starting;
            entry.failure = None;
        }
    }

    /// Remembers to whom a standby's source has issued a token, for the lines of later calls.
    pub(crate) fn note_proxied_login(&self, request: &[u8], response: &[u8]) {
        let [user, token] = [(request, 1), (response, 2)]
            .map(|(message, number)| std::str::from_utf8(wire::last_bytes(message, number)));
        if self.settings.audit.is_some()
            && let Ok(user) = user
            && let Ok(token) = token
        {
            self.tokens.set_source_user(token, user);
        }
    }
}

impl AuditEntry {
    /// Adds what the request is about. It is decoded as its handler will decode it, so that no
    /// encoding can hide a key. Fails only for a transaction that is too large to decode.
    pub(crate) fn describe(&mut self, call: &Call, request: &Bytes) -> Result<(), Status> {
        let bytes = |number| wire::last_bytes(request, number);
        self.is_stranger &= call.is_stranger();
        match call.method {
            Method::Range | Method::RangeStream | Method::DeleteRange => {
                self.add_keys(bytes(1), bytes(2))
            }
            Method::Put | Method::Unlock => self.add_keys(bytes(1), b""),
            Method::Txn => {
                validate::encoded_txn(request, self.max_txn_ops)?;
                if let Ok(txn) = pb::TxnRequest::decode(request.clone()) {
                    self.add_txn(&txn);
                }
            }
            Method::Lock | Method::Campaign | Method::Leader | Method::Observe => {
                let (key, range_end) = KeyQueue::new(bytes(1)).range();
                self.add_keys(&key, &range_end);
            }
            Method::Proclaim | Method::Resign => {
                let request = cored_proto::v3electionpb::ResignRequest::decode(request.clone());
                if let Ok(request) = request
                    && let Some(leader) = request.leader
                {
                    self.add_keys(&leader.key, b"");
                }
            }
            // A raw write revokes only a lease without keys.
            Method::LeaseRevoke if !call.is_raw => {
                let revoke = pb::LeaseRevokeRequest::decode(request.clone());
                self.add_lease(revoke.unwrap_or_default().id);
            }
            Method::LeaseTimeToLive => {
                let query = pb::LeaseTimeToLiveRequest::decode(request.clone()).unwrap_or_default();
                if query.keys {
                    self.add_lease(query.id);
                }
            }
            // An unknown name could be a password that was typed into the wrong field.
            Method::Authenticate => {
                let name = std::str::from_utf8(bytes(1)).ok();
                let exists =
                    |name: &str| self.users.as_ref().is_some_and(|it| it.user(name).is_some());
                self.user = name.filter(|name| exists(name)).map(Arc::from);
            }
            Method::Alarm => {
                let alarm = pb::AlarmRequest::decode(request.clone());
                self.is_admin = !alarm.is_ok_and(|alarm| alarm.action == 0);
            }
            method => self.add_targets(method, request),
        }
        Ok(())
    }

    /// Adds the users, roles, members or limits that an administrative request names.
    fn add_targets(&mut self, method: Method, request: &Bytes) {
        let bytes = |number| wire::last_bytes(request, number);
        let targets = match method {
            Method::UserGrantRole | Method::UserRevokeRole => vec![text(bytes(1)), text(bytes(2))],
            Method::RoleGrantPermission => {
                let grant = pb::AuthRoleGrantPermissionRequest::decode(request.clone());
                if let Ok(grant) = grant
                    && let Some(permission) = grant.perm
                {
                    self.add_range(&permission.key, &permission.range_end);
                }
                vec![text(bytes(1))]
            }
            Method::RoleRevokePermission => {
                self.add_range(bytes(2), bytes(3));
                vec![text(bytes(1))]
            }
            Method::UserAdd
            | Method::UserGet
            | Method::UserDelete
            | Method::UserChangePassword
            | Method::RoleAdd
            | Method::RoleGet
            | Method::RoleDelete
            | Method::MemberAdd => vec![text(bytes(1))],
            Method::MemberRemove
            | Method::MemberUpdate
            | Method::MemberPromote
            | Method::MemberReplace
            | Method::MoveLeader => {
                let member = pb::MemberRemoveRequest::decode(request.clone()).unwrap_or_default();
                vec![format!("{:x}", member.id)]
            }
            Method::RosterApply => {
                let apply = cored_proto::coredpb::RosterApplyRequest::decode(request.clone());
                let entries = apply.unwrap_or_default().entries.into_iter().take(RANGES_MAX);
                entries.map(|it| text(it.peer_urls.join(",").as_bytes())).collect()
            }
            Method::LimitSet => {
                let set = cored_proto::coredpb::LimitSetRequest::decode(request.clone());
                let show = |it: &cored_store::tenants::Limit| {
                    format!(
                        "{} {}={}",
                        text(&it.subject),
                        cored_store::tenants::name(it.kind()),
                        it.max
                    )
                };
                set.unwrap_or_default().limits.iter().take(RANGES_MAX).map(show).collect()
            }
            _ => return,
        };
        self.fields.insert("targets".into(), targets.into());
    }

    /// Adds a key or range as given in a request. Audited ranges displace the others.
    fn add_keys(&mut self, key: &[u8], range_end: &[u8]) {
        let keys = KeyRange::from_request(key, range_end);
        let overlaps =
            |prefix: &Vec<u8>| KeyRange::from_request(prefix, &prefix_end(prefix)).overlaps(&keys);
        let is_audited = self.log.prefixes.iter().any(overlaps);
        if is_audited && !std::mem::replace(&mut self.has_audited_keys, true) {
            self.key_bytes = 0;
            if self.fields.remove("keys").is_some() {
                self.note_omission();
            }
        }
        if is_audited || !self.has_audited_keys {
            self.add_range(key, range_end);
        } else {
            self.note_omission();
        }
    }

    /// Adds a lease whose keys the call deletes or lists. Any of them may be audited, and only the
    /// leader's shards know them.
    fn add_lease(&mut self, id: i64) {
        self.has_audited_keys = !self.log.prefixes.is_empty();
        self.fields.insert("targets".into(), json!([format!("{id:016x}")]));
    }

    fn note_omission(&mut self) {
        self.fields.insert("more_keys".into(), true.into());
    }

    fn add_range(&mut self, key: &[u8], range_end: &[u8]) {
        let Value::Array(ranges) = self.fields.entry("keys").or_insert(json!([])) else { return };
        if ranges.len() >= RANGES_MAX || self.key_bytes >= KEY_BYTES_MAX {
            return self.note_omission();
        }
        let range = match range_end {
            [] => json!({ "key": text(key) }),
            end => json!({ "key": text(key), "range_end": text(end) }),
        };
        if ranges.last() != Some(&range) {
            self.key_bytes += range.to_string().len();
            ranges.push(range);
        }
    }

    fn add_txn(&mut self, txn: &pb::TxnRequest) {
        for compare in &txn.compare {
            self.add_keys(&compare.key, &compare.range_end);
        }
        for op in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
            match op {
                Op::RequestRange(range) => self.add_keys(&range.key, &range.range_end),
                Op::RequestPut(put) => self.add_keys(&put.key, b""),
                Op::RequestDeleteRange(delete) => self.add_keys(&delete.key, &delete.range_end),
                Op::RequestTxn(nested) => self.add_txn(nested),
            }
        }
    }

    pub(crate) fn finish(&mut self, response: Result<&Response, &Status>) {
        if let Ok(Response::Whole(message, _)) = response
            && let Some(revision @ 1..) =
                wire::bytes(message, 1).map(|header| wire::number(header, 3))
        {
            self.fields.insert("revision".into(), revision.into());
        }
        self.failure = response.err().cloned();
    }

    /// Logs that a server stream has been admitted, because it may never end.
    pub(crate) fn start_stream(&mut self) {
        let mut start = self.clone();
        start.stream = StreamPhase::Starting;
        start.failure = None;
        self.stream = StreamPhase::Started;
    }

    pub(crate) fn finish_stream(&mut self, end: &Result<(), Status>) {
        self.failure = end.clone().err();
    }
}

impl Drop for AuditEntry {
    fn drop(&mut self) {
        let is_denied = self.failure.as_ref().is_some_and(is_denial);
        let is_logged = self.stream == StreamPhase::Started && self.failure.is_none();
        let is_login = self.method == Method::Authenticate.name();
        let has_logged_in = is_login && self.failure.is_none();
        if is_logged || !(self.is_admin || has_logged_in || self.has_audited_keys || is_denied) {
            return;
        }
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut line = std::mem::take(&mut self.fields);
        let code = self.failure.as_ref().map_or(Code::Ok, |status| status.code);
        let is_start = self.stream == StreamPhase::Starting;
        let result = if is_start { "Started" } else { CODE_NAMES[code as usize] };
        line.extend([
            ("time".into(), cored_os::timestamp(now.as_micros() as u64).into()),
            ("user".into(), self.user.as_ref().map(|user| text(user.as_bytes())).into()),
            ("address".into(), self.client.map_or("unix".into(), |it| it.to_string()).into()),
            ("method".into(), self.method.into()),
            ("result".into(), result.into()),
        ]);
        // Only fixed messages, because the others can quote the request.
        if let Some(Status { message: std::borrow::Cow::Borrowed(message), .. }) = self.failure {
            line.insert("error".into(), message.into());
        }
        // Any user may read their own user and roles.
        let is_own = [Method::UserGet, Method::RoleGet].iter().any(|it| it.name() == self.method);
        // A failed login names a user, but anyone can cause it.
        let is_stranger = if is_login { !has_logged_in } else { self.is_stranger };
        let priority = match code {
            _ if self.failure == Some(Status::AUTH_FAILED) => Priority::FailedLogin,
            _ if is_denied || is_own || is_stranger => Priority::Denial,
            Code::Ok if self.is_admin => Priority::Admin,
            // Only these calls may have had an effect.
            Code::Ok | Code::Canceled | Code::DeadlineExceeded | Code::Unavailable => {
                Priority::Access
            }
            _ => Priority::Denial,
        };
        let owner = if is_stranger { None } else { self.user.as_ref() };
        (self.log.write)(&format!("{}\n", Value::Object(line)), priority, owner);
    }
}

/// Compares messages, because the lock and election services replace the codes.
fn is_denial(status: &Status) -> bool {
    let denials = [
        Status::PERMISSION_DENIED,
        Status::USER_EMPTY,
        Status::INVALID_AUTH_TOKEN,
        Status::AUTH_FAILED,
        Status::NO_PASSWORD_USER,
    ];
    status.code == Code::PermissionDenied || denials.iter().any(|it| it.message == status.message)
}

/// Escapes all but printable ASCII, and marks a truncation with `…`.
fn text(bytes: &[u8]) -> String {
    let rest = if bytes.len() > TEXT_BYTES_MAX { "…" } else { "" };
    format!("{}{rest}", bytes[..bytes.len().min(TEXT_BYTES_MAX)].escape_ascii())
}
