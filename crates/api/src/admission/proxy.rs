//! While this cluster is a standby, it proxies client calls to its source. Clients can therefore
//! switch to the standby before the *takeover*, in which the source stops accepting writes and the
//! standby starts serving them. Calls in progress at that time are handled as follows:
//!
//! ```text
//! write rejected by the source during the takeover    waits, then runs here
//! login, or change of users or alarms                 waits, then runs here
//! read that overlaps the takeover                     is retried here
//! pending Lock or Campaign                            continues here
//! stream                                              closes; the client reopens it
//! ```
//!
//! `Status` and the `Cluster`, `Limits` and health services are served locally.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use cored_conditions::{Finding, Kind};
use cored_engine::request::{Error, ReadLimits};
use cored_proto::{Method, etcdserverpb as pb};
use cored_store::auth::{AuthError, Permit};
use cored_store::standby::State;
use cored_store::txn::cost;
use futures_lite::future::{or, yield_now};
use prost::Message as _;

use crate::call::Call;
use crate::methods::{Effect, Handler, Place, properties};
use crate::shares::memory::UNCHARGED_BYTES;
use crate::status::{Code, FENCED, Status};
use crate::stream::{Requests, Responses};
use crate::upstream::{self, STREAM_MESSAGE_BYTES, STREAM_WINDOW_BYTES, StreamEvent, Upstream};
use crate::{Api, Caller, Response, validate};

/// Delay before retrying a write that the source rejected. During a takeover, an alarm makes the
/// source reject all writes with `Status::CORRUPT`.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Maximum attempts for a write that the source rejects during a takeover, after which the client
/// gets the error. A takeover completes in less time than these attempts take.
const ATTEMPTS_MAX: u32 = 2400;

/// A fence that has rejected a write this often is reported, unless it is this cluster's own.
const REPORTED_ATTEMPTS: u32 = 200;

/// For how long after a takeover a client may still arrive with a token that it has just got.
const LATE_TOKEN_MS: u64 = 10_000;

/// What a stream can hold while its client does not read: the window, and a message in each of the
/// two queues and the task between them.
const STALLED_STREAM_BYTES: usize = STREAM_WINDOW_BYTES as usize + 3 * STREAM_MESSAGE_BYTES;

const UNREAD: Status = Status::fixed(Code::Unavailable, "the client is not reading its streams");

/// The source would also revoke a replaced lease to which another client has attached a key.
const NO_TTL: Status =
    Status::fixed(Code::Unimplemented, "a standby does not support ?ttl=; use ?lease= instead");

fn is_fenced(status: &Status) -> bool {
    status.message == FENCED.message || status.message == Status::CORRUPT.message
}

const SOURCE_LOST: Status = Status::fixed(Code::Unavailable, "the source has no quorum");

/// Waits for a call whose purpose is to identify an operator, who must not wait for a lost source.
async fn unless_lost(
    source: &dyn Upstream,
    call: impl Future<Output = Result<Bytes, Status>>,
) -> Result<Bytes, Status> {
    let lost = async {
        source.lost().await;
        Err(SOURCE_LOST)
    };
    or(lost, call).await
}

impl Api {
    /// The source, if this cluster is still a standby.
    pub(crate) fn followed(&self) -> Option<&dyn Upstream> {
        let source = self.settings.source.as_deref()?;
        if self.queue.view().follows { Some(source) } else { None }
    }

    /// Replaces the error of a call that a fence has rejected.
    pub(crate) fn or_fenced(&self, status: Status) -> Status {
        if status == Status::CORRUPT && self.queue.view().is_fenced { FENCED } else { status }
    }

    pub(super) fn standby_state(&self) -> State {
        let view = self.queue.view();
        view.source_record.state(view.follows, cored_os::unix_ms())
    }

    /// Fails if this is a standby without the latest data of its source.
    pub(crate) fn check_standby(&self) -> Result<(), Status> {
        if self.settings.source.is_some() || self.queue.view().follows {
            // Until the member has replayed its log, it does not know its record either.
            self.queue.auth()?;
        }
        let state = self.standby_state();
        if state.is_healthy() {
            return Ok(());
        }
        Err(Status { code: Code::Unavailable, message: state.name().into() })
    }

    /// Fails a watch stream whose token the source may have issued just before the takeover. etcd's Go
    /// client logs in again after this error, whereas it ends a watcher whose token is rejected.
    pub(super) fn check_late_watch(&self, call: &Call) -> Result<(), Status> {
        let view = self.queue.view();
        let is_late = view.followed_ms.is_some_and(|ms| view.now_ms < ms + LATE_TOKEN_MS);
        let is_watch = call.method == Method::Watch && !call.json;
        if is_late && is_watch && !view.follows { Err(Status::STOPPED) } else { Ok(()) }
    }

    /// Whether an administrator watches a standby's own copy.
    pub(super) fn watches_copy(&self, call: &Call) -> bool {
        call.asks_standby && call.method == Method::Watch && self.followed().is_some()
    }

    /// Whether this cluster is a standby that normally leaves the call to its source.
    pub(super) fn may_proxy(&self, call: &Call) -> bool {
        self.followed().is_some()
            && properties(call.method).place != Place::Local
            && !self.watches_copy(call)
    }

    /// Returns the source if this call must be proxied.
    pub(crate) fn source_for(&self, call: &Call) -> Option<&dyn Upstream> {
        let source = self.followed()?;
        // The source has the better backup, unless this cluster may have the only copy of some data.
        let is_only_copy = || source.is_lost() || self.standby_state() == State::Diverged;
        let is_own = !self.may_proxy(call) || call.method == Method::Snapshot && is_only_copy();
        if is_own { None } else { Some(source) }
    }

    /// Proxies a unary call. Returns `None` if the call must be served locally instead, e.g.
    /// because this cluster has taken over in the meantime.
    pub(crate) async fn proxy_unary(
        &self,
        source: &dyn Upstream,
        caller: &Call,
        request: &Bytes,
    ) -> Result<Option<Response>, Status> {
        let method = caller.method;
        self.queue.check_open()?;
        if caller.is_raw && matches!(method, Method::LeaseGrant | Method::LeaseRevoke) {
            return Err(NO_TTL);
        }
        let row = properties(caller.method);
        let bytes = match row.handler {
            Handler::Kv | Handler::Keys(_) if method != Method::Put => ReadLimits::RANGE.bytes,
            Handler::Unary(bytes, _) => bytes,
            _ => 0,
        };
        let waits = matches!(row.handler, Handler::Waits(_)) && method != Method::Authenticate;
        // A large request is copied on its way to the source, and what it writes on the way back.
        let copies_bytes = if waits { 0 } else { cost::write_reservation(request.len()) };
        let held = caller.memory.reserve(bytes + copies_bytes).await;
        let is_read_txn = method == Method::Txn && self.is_read_only_txn(request);
        let is_read = row.effect == Effect::Read || is_read_txn;
        let is_login = method == Method::Authenticate;
        // An administrator must get in to see why a standby has no quorum, or is stuck in a takeover.
        let is_administrator = is_login && caller.asks_standby;
        let is_held = row.place == Place::Held && !is_administrator;
        for attempt in 0..ATTEMPTS_MAX {
            if is_held {
                self.await_takeover().await?;
            }
            if !self.queue.view().follows {
                return Ok(None);
            }
            let header = Some(self.queue.header(0));
            let call = source.call(method, caller, request.clone(), is_read, header);
            let response =
                async { Some(if is_login { unless_lost(source, call).await } else { call.await }) };
            let taken_over = async {
                if waits {
                    self.queue.taken_over().await;
                } else {
                    std::future::pending::<()>().await;
                }
                None
            };
            let Some(response) = or(pin!(response), pin!(taken_over)).await else {
                return Ok(None);
            };
            let message = match response {
                Ok(message) => message,
                Err(status) if is_fenced(&status) => {
                    if attempt >= REPORTED_ATTEMPTS && self.standby_state() != State::TakingOver {
                        self.note_rejected_write(&status);
                    }
                    or(self.queue.taken_over(), (self.settings.sleep)(RETRY_DELAY)).await;
                    continue;
                }
                Err(status) if is_administrator && self.logs_in_here(&status) => return Ok(None),
                Err(status) => {
                    if status.message == Status::NO_SPACE.message {
                        self.note_rejected_write(&status);
                    }
                    return Err(status);
                }
            };
            // After a takeover, the source still serves reads and accepts user changes. Such a
            // response is valid only if this cluster is still a standby.
            let is_valid = if is_held {
                caller.has_effect_at_source.set(!is_login);
                self.confirm_no_takeover().await?
            } else {
                !(is_read_txn || row.place == Place::Confirmed) || self.confirm_standby().await?
            };
            if !is_valid {
                return Ok(None);
            }
            if is_login {
                self.note_proxied_login(request, &message);
                self.adopt_token(caller, request, &message).await?;
            }
            return Ok(Some(Response::whole(message, held)));
        }
        Err(Status::CORRUPT)
    }

    fn note_rejected_write(&self, status: &Status) {
        let conditions = &self.settings.conditions;
        let cause =
            format!("the source rejects {}'s writes: {}", conditions.member(), status.message);
        conditions.note(Finding::new(Kind::SourceRejectsWrites, cause));
    }

    /// Whether an administrator's login is checked here after it has failed at the source: if that is
    /// down, has lost its users, or has been replaced. No other client may get such a token, because
    /// the source would reject it later, and etcd's Go client then ends its watchers.
    fn logs_in_here(&self, status: &Status) -> bool {
        let has_no_auth = status.message == Status::AUTH_NOT_ENABLED.message;
        let has_other_users = has_no_auth || self.standby_state() == State::Diverged;
        status.code == Code::Unavailable || has_other_users && !self.queue.is_auth_disabled()
    }

    fn is_read_only_txn(&self, request: &Bytes) -> bool {
        validate::encoded_txn(request, self.settings.max_txn_ops).is_ok()
            && pb::TxnRequest::decode(request.clone()).is_ok_and(|txn| cost::is_read_only(&txn))
    }

    /// Whether the source accepts the caller's token, which this member does not know.
    pub(crate) async fn is_known_at_source(&self, caller: &Caller) -> bool {
        let (Some(source), Some(token)) = (self.followed(), &caller.token) else { return false };
        if self.tokens.is_known_at_source(token, self.queue.view().now_ms) {
            return true;
        }
        let range = pb::RangeRequest {
            key: Bytes::from_static(b"\0"),
            serializable: true,
            count_only: true,
            ..Default::default()
        };
        let range = range.encode_to_vec().into();
        let is_known = match source.call(Method::Range, caller, range, true, None).await {
            Ok(_) => true,
            Err(status) => status.code == Code::PermissionDenied,
        };
        if is_known {
            self.tokens.set_known_at_source(token, self.queue.view().now_ms);
        }
        is_known
    }

    /// Whether this cluster is still a standby. Another member may have completed a takeover
    /// without this one knowing, so this first catches up with the leader.
    pub(super) async fn confirm_standby(&self) -> Result<bool, Status> {
        while self.queue.view().follows && self.queue.view().has_peers {
            match self.queue.read_index().await {
                // This member just lost leadership. Retry with the next leader.
                Err(Error::LeaderChanged) => {}
                confirmed => {
                    confirmed?;
                    break;
                }
            }
        }
        Ok(self.queue.view().follows)
    }

    /// Waits while this member knows of a takeover in progress.
    pub(crate) async fn await_takeover(&self) -> Result<(), Status> {
        or(self.queue.takeover_ended(), (self.settings.sleep)(RETRY_DELAY * ATTEMPTS_MAX)).await;
        if self.queue.view().is_taking_over() { Err(Status::TIMEOUT) } else { Ok(()) }
    }

    /// Like [`Api::confirm_standby`], but waits for the end of a takeover in progress. If this cluster
    /// is then still a standby, any later takeover sees what the source had done before this call.
    pub(crate) async fn confirm_no_takeover(&self) -> Result<bool, Status> {
        self.confirm_standby().await?;
        self.await_takeover().await?;
        Ok(self.queue.view().follows)
    }

    /// Proxies a streaming call until this cluster takes over.
    pub(crate) async fn proxy_stream(
        &self,
        source: &dyn Upstream,
        caller: &Call,
        mut requests: Requests,
        responses: &Responses,
    ) -> Result<(), Status> {
        self.queue.check_open()?;
        // Another member may have taken over, and issued this token. The source would reject it, and
        // etcd's Go client would end its watchers.
        if caller.method == Method::Watch
            && caller.token.is_some()
            && !self.confirm_standby().await?
        {
            return Err(Status::STOPPED);
        }
        let (input, mut output) = source.stream(caller.method, caller);
        // After a takeover, the source would still serve ranges and renew leases that have expired
        // here. So check before each such response that this cluster is still a standby.
        let needs_confirmation = properties(caller.method).place == Place::Confirmed;
        let call = async {
            let mut _sending = None;
            while let Some(request) = requests.next().await {
                // The channel has one place, which is freed once the previous message was sent. So a
                // message stays charged while it waits there, and while it is being sent.
                let request = request?;
                let held = caller.memory.hold_request(request.len())?;
                self.audit_proxied_watch(caller, &request);
                if input.send(request).await.is_err() || input.reserve().await.is_err() {
                    break;
                }
                _sending = held;
            }
            drop(input);
            std::future::pending::<Result<(), Status>>().await
        };
        let response = async {
            let stalled = || caller.memory.hold_request(STALLED_STREAM_BYTES).map_err(|_| UNREAD);
            let mut held = None;
            while let Some(event) = output.recv().await {
                let message = match event {
                    StreamEvent::Message(message) => message,
                    StreamEvent::Large { len_bytes, reserved } => {
                        let _waiting = stalled()?;
                        held = Some(
                            caller.memory.reserve(len_bytes.min(ReadLimits::RANGE.bytes)).await,
                        );
                        // This fails only if the call has been canceled.
                        let _ = reserved.send(());
                        continue;
                    }
                    // The client reopens its stream here, and by then this cluster usually serves.
                    StreamEvent::Failed(status) if status.message == FENCED.message => {
                        return Err(Status::STOPPED);
                    }
                    StreamEvent::Failed(status) => return Err(status),
                };
                if needs_confirmation && !self.confirm_standby().await? {
                    return Err(Status::STOPPED);
                }
                let message = upstream::with_header(caller.method, message, self.queue.header(0));
                let _sending = held.take().map(|held| held.start_sending(message.len()));
                responses.push(message);
                if responses.queued_bytes() > UNCHARGED_BYTES {
                    // The frontend resumes this task once it has sent the queue.
                    let _waiting = stalled()?;
                    yield_now().await;
                }
            }
            Ok(())
        };
        let taken_over = async {
            self.queue.taken_over().await;
            Err(Status::STOPPED)
        };
        or(taken_over, or(response, call)).await
    }

    /// Probes the source with a read, if this cluster is a standby. A rejection for lack of a token
    /// counts as success.
    pub(crate) async fn read_at_source(
        &self,
        range: &pb::RangeRequest,
    ) -> Option<Result<(), Status>> {
        let source = self.followed()?;
        let read = source
            .call(Method::Range, &Caller::default(), range.encode_to_vec().into(), true, None)
            .await;
        Some(match read {
            Err(status) if status.message == Status::USER_EMPTY.message => Ok(()),
            read => read.map(drop),
        })
    }

    /// Asks the source whether the caller may call `method`, by calling it with an empty request.
    /// Returns `None` if this cluster is no standby or has diverged, or if the source is down or
    /// approves everyone.
    pub(super) async fn verdict_of_source(
        &self,
        caller: &Caller,
        method: Method,
    ) -> Option<Result<Permit, Status>> {
        let source = self.followed()?;
        if self.standby_state() == State::Diverged {
            return None;
        }
        let ask = |method, caller: &Caller| {
            unless_lost(source, source.call(method, caller, Bytes::new(), false, None))
        };
        match ask(method, caller).await {
            Ok(_) => {}
            Err(status) if status.code == Code::Unavailable => return None,
            Err(status) => return Some(Err(status)),
        }
        if !self.queue.is_auth_disabled() {
            // The source may have lost its users with its disk.
            let stranger = ask(Method::UserList, &Caller::default()).await;
            // Early releases of etcd 3.4 look up the empty name.
            let denials =
                [Status::USER_EMPTY.message, Status::from(AuthError::UserNotFound).message];
            if !stranger.is_err_and(|status| denials.contains(&status.message)) {
                return None;
            }
        }
        Some(self.queue.auth().map(|auth| auth.permit()).map_err(Status::from))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::{Context, Poll, Waker};

    use cored_proto::coredpb::{ProxiedWrites, StandbyReport};
    use tokio::sync::mpsc;

    use super::*;
    use crate::tests::double::{World, settings};
    use crate::upstream::Command;
    use crate::{BoxFuture, Settings};

    /// A source that accepts every call, and has no users.
    #[derive(Debug)]
    struct Source;

    impl Upstream for Source {
        fn call(
            &self,
            _: Method,
            _: &Caller,
            _: Bytes,
            _: bool,
            _: Option<pb::ResponseHeader>,
        ) -> BoxFuture<'static, Result<Bytes, Status>> {
            Box::pin(async { Ok(Bytes::new()) })
        }

        fn stream(
            &self,
            _: Method,
            _: &Caller,
        ) -> (mpsc::Sender<Bytes>, mpsc::Receiver<StreamEvent>) {
            unreachable!("there are no streams")
        }

        fn lost(&self) -> BoxFuture<'static, ()> {
            Box::pin(std::future::pending())
        }

        fn is_lost(&self) -> bool {
            false
        }

        fn proxied_writes(&self) -> ProxiedWrites {
            unreachable!("there is no operator")
        }

        fn command(&self, _: Command) -> BoxFuture<'_, Option<StandbyReport>> {
            unreachable!("there is no operator")
        }
    }

    #[test]
    fn a_change_that_the_source_has_made_is_not_rejected() {
        let mut world = World::with(Settings { source: Some(Arc::new(Source)), ..settings() });
        world.queue.publish(|view| {
            view.has_peers = true;
            view.follows = true;
        });
        world.model.rejects = Some(Error::NoLeader);
        let add = pb::AuthRoleAddRequest { name: "role".into() };
        let added = world.call::<pb::AuthRoleAddResponse>("etcdserverpb.Auth/RoleAdd", &add);
        assert_eq!(added, Err(Status::TIMEOUT));
        let get = pb::RangeRequest { key: "a".into(), ..Default::default() };
        let read = world.call::<pb::RangeResponse>("etcdserverpb.KV/Range", &get);
        assert_eq!(read, Err(Status::NO_LEADER));
    }

    #[test]
    fn limits_that_the_source_has_set_are_not_rejected() {
        let mut world = World::with(Settings { source: Some(Arc::new(Source)), ..settings() });
        world.queue.publish(|view| view.follows = true);
        world.model.rejects = Some(Error::NoLeader);
        // The standby's first request comes before its call to the source, and the second after it.
        for (accepts, expected) in [(0, Status::NO_LEADER), (1, Status::TIMEOUT)] {
            world.model.accepts = accepts;
            let set = world.call_bytes("coredpb.Limits/LimitSet", Bytes::new());
            assert_eq!(set, Err(expected));
        }
    }

    /// Another member completed a takeover while this one, the leader, was paused.
    #[test]
    fn a_deposed_leader_does_not_assume_it_is_still_a_standby() {
        let World { api, queue, .. } = World::new();
        queue.publish(|view| (view.has_peers, view.follows) = (true, true));
        let mut cx = Context::from_waker(Waker::noop());
        let mut confirm_after = |error, follows| {
            let mut confirmation = pin!(api.confirm_standby());
            assert!(confirmation.as_mut().poll(&mut cx).is_pending());
            for (id, _) in queue.take(true).requests {
                queue.deliver(id, Err(error));
            }
            queue.publish(|view| view.follows = follows);
            confirmation.as_mut().poll(&mut cx)
        };
        assert_eq!(
            confirm_after(Error::LeaderChanged, true),
            Poll::Pending,
            "retries with the next leader"
        );
        assert_eq!(confirm_after(Error::Timeout, true), Poll::Ready(Err(Status::TIMEOUT)));
        assert_eq!(confirm_after(Error::LeaderChanged, false), Poll::Ready(Ok(false)));
    }
}
