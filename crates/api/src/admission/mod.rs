//! Admits every call, whatever its transport. Admission reads the method's [row](crate::methods),
//! and is the only code that has the transport receive a message:
//!
//! ```text
//! wait until users and roles are known ─▶ identify ─▶ authorize the method ─▶ the user's rate
//! ─▶ receive and decompress, up to the largest request of this method and caller ─▶ charge it until
//! the call ends ─▶ proxy, or decode and serve
//! ```

pub mod audit;
mod proxy;
mod repair;
pub(crate) mod unary;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use cored_metrics::waits::Wait;
use cored_proto::sizes;
use cored_proto::{Kind, Method};
use cored_store::auth::{Permit, Store};
use cored_store::standby::State;
use futures_lite::future;

use crate::admission::audit::AuditEntry;
use crate::auth::authorize::Credential;
use crate::call::Call;
use crate::corruption::corrupt_status;
use crate::methods::{Access, Handler, Size, properties};
use crate::shares::Charge;
use crate::shares::memory::UNCHARGED_BYTES;
use crate::status::{Code, Status};
use crate::stream::{self, Responses};
use crate::trace::{self, Trace};
use crate::{Api, Caller};

const NAMES_BYTES: usize = 64 << 10;

/// A call that waits is charged for this many times its request: it derives keys and ranges from it.
const WAITING_COPIES: usize = 6;

/// A stream that requires a leader fails after this many election timeouts without one.
const LEADERLESS_TIMEOUTS: u32 = 3;

const TOO_MANY_STRANGERS: Status =
    Status::fixed(Code::ResourceExhausted, "too many open calls without valid credentials");

/// Unlike `Unavailable`, this code keeps etcdctl from retrying indefinitely.
const NO_QUORUM_FOR_BACKUP: Status =
    Status::fixed(Code::FailedPrecondition, cored_proto::backup::WITHOUT_QUORUM);

fn admit_stranger(call: &Call) -> Result<(), Status> {
    let is_stream = call.method.kind() != Kind::Unary;
    let has_room = call.memory.share().is_none_or(|it| it.admit_stranger(is_stream));
    // Logins have a bound of their own; see `auth::logins`.
    if has_room || call.method == Method::Authenticate {
        return Ok(());
    }
    match call.who {
        // This makes a client with an expired token log in again.
        Credential::Invalid if !is_stream => Err(Status::INVALID_AUTH_TOKEN),
        _ => Err(TOO_MANY_STRANGERS),
    }
}

impl Api {
    /// Serves a streaming call until it completes or the client disconnects, then closes
    /// `responses` with the final status. `receive` is as for [`Api::unary`], and returns `None`
    /// after the last message. A limit of 0 tells it to discard the rest.
    pub async fn stream(
        self: Rc<Api>,
        mut call: Call,
        mut receive: impl AsyncFnMut(usize) -> Result<Option<Bytes>, Status>,
        responses: Responses,
    ) {
        let method = call.method;
        let is_resumed = self.resume(&mut call, &responses);
        let entered = if is_resumed { Ok(()) } else { self.enter(&mut call).await };
        let audit = RefCell::new(self.audit(&call));
        let (input, requests) = stream::pair();
        let end = async {
            entered?;
            if !is_resumed && let Err(rejected) = self.admit(&mut call).await {
                // As in etcd, the first message is rejected, not the stream: a Go client that
                // sends on a closed stream reports "EOF" instead of the status.
                if method.kind() == Kind::BidiStream
                    && ![Status::NO_LEADER, TOO_MANY_STRANGERS].contains(&rejected)
                {
                    let _ = receive(UNCHARGED_BYTES).await;
                }
                return Err(rejected);
            }
            let pump = async {
                let pumped = self.pump(&call, &mut receive, &input, &audit).await;
                input.end(pumped.as_ref().map(drop).map_err(Status::clone));
                if pumped.is_ok() && method.kind() == Kind::ServerStream {
                    let _ = receive(0).await;
                }
                std::future::pending().await
            };
            // The queue wakes nobody, so its reader must be polled after its writer.
            future::or(pump, self.serve_stream(&call, requests, &responses, is_resumed)).await
        };
        let end = end.await.map_err(|status| self.or_fenced(status));
        if let Some(mut audit) = audit.into_inner() {
            audit.finish_stream(&end);
        }
        match responses.handover() {
            Some(handover) if handover.has_begun() && end.is_ok() => handover.suspend(&call),
            _ => responses.end(end),
        }
    }

    /// Restores the caller of a call that has [moved](crate::handover) to this core. Returns false
    /// for a new call.
    fn resume(&self, call: &mut Call, responses: &Responses) -> bool {
        let Some(caller) = responses.handover().and_then(|it| it.resume(call)) else {
            return false;
        };
        call.caller = Rc::new(caller);
        call.who = self.identify(call);
        true
    }

    /// Identifies the caller, and charges its connection to that user.
    async fn enter(&self, call: &mut Call) -> Result<(), Status> {
        let is_stream = call.method.kind() != Kind::Unary;
        self.metrics.clients.count(call.client_api_version.as_deref(), is_stream);
        if self.queue.is_auth_disabled() {
            return Ok(());
        }
        if self.queue.auth().is_err() && !properties(call.method).is_health_check() {
            self.require_leader(call)?;
            Box::pin(self.wait_for_auth()).await?;
        }
        // Most tokens that a standby sees were issued by its source, and will never arrive.
        let waits = !self.may_proxy(call) && properties(call.method).waits_for_token();
        call.who = self.identify_first(&mut call.caller, waits).await;
        if let (Some(user), Some(share)) = (call.who.user(), call.memory.share()) {
            share.identify(user);
        }
        Ok(())
    }

    async fn admit(&self, call: &mut Call) -> Result<(), Status> {
        // This member's own state counts wherever the call is served.
        self.require_leader(call)?;
        if matches!(call.who, Credential::Invalid) {
            call.is_known_at_source =
                self.may_proxy(call) && Box::pin(self.is_known_at_source(call)).await;
            self.check_late_watch(call)?;
        }
        if call.is_stranger() && !self.queue.is_auth_disabled() {
            admit_stranger(call)?;
        }
        if !self.may_proxy(call) {
            time_authorization(call);
            call.permit = self.authorize(call, &call.who).await?;
        }
        // An administrator can always lift a limit, and diagnose a standby.
        if call.who.user().is_some()
            && !matches!(properties(call.method).access, Access::Root | Access::Diagnosis)
        {
            trace::take();
            self.limit_call(call).await?;
            if let Some(Trace::Blocked(wait)) = trace::take() {
                call.delayed_by = Some(wait);
            }
        }
        Ok(())
    }

    /// Checks the method's [`Access`]. A method that anyone may call needs no permit.
    async fn authorize(&self, call: &Call, who: &Credential) -> Result<Option<Permit>, Status> {
        match properties(call.method).access {
            Access::Anyone => Ok(self.queue.auth().ok().map(|auth| auth.permit())),
            Access::Checked if self.watches_copy(call) => {
                Box::pin(self.authorize_root(call, who)).await.map(Some)
            }
            Access::Checked => Ok(Some(self.queue.auth()?.permit())),
            Access::User => Box::pin(self.authorize_user(call, who)).await.map(Some),
            Access::Root if call.method == Method::Snapshot => {
                Box::pin(self.authorize_backup(call, who)).await.map(Some)
            }
            Access::Root => Box::pin(self.authorize_root(call, who)).await.map(Some),
            Access::Diagnosis => Box::pin(self.authorize_diagnosis(call, who)).await.map(Some),
        }
    }

    async fn authorize_user(&self, call: &Call, who: &Credential) -> Result<Permit, Status> {
        let permitted = self.permit_latest(who, Store::check_authenticated).await;
        if permitted.is_ok() {
            return permitted;
        }
        self.verdict_of_source(call, Method::MemberList).await.unwrap_or(permitted)
    }

    /// Checks that the caller has the root role **now**. This member may have missed `auth enable`,
    /// a revoked role or a changed password, so its own verdict is not enough (R13).
    pub(crate) async fn authorize_root(
        &self,
        caller: &Caller,
        who: &Credential,
    ) -> Result<Permit, Status> {
        self.confirm_root(caller, self.permit_root(caller, who).await?).await
    }

    /// The part of [`Api::authorize_root`] that needs no leader.
    async fn permit_root(&self, caller: &Caller, who: &Credential) -> Result<Permit, Status> {
        // The source has the later users, so it can veto. It grants nothing: whoever has replaced it
        // must not get the data that only the standby still has. A certificate is not passed on to
        // it, so its denial counts only while the copy of the users may be arbitrarily old.
        if let Some(Err(denied)) = self.verdict_of_source(caller, Method::UserList).await
            && (!has_certificate(caller, who) || self.standby_state() == State::Stalled)
        {
            return Err(denied);
        }
        self.permit_latest(who, Store::check_admin).await
    }

    /// Like [`Api::authorize_root`], but tells a survivor's operator how to get a backup.
    ///
    /// A member without users needs no leader. It may have missed `auth enable`, but its backup then
    /// has nothing that its serializable reads would not return.
    async fn authorize_backup(&self, call: &Call, who: &Credential) -> Result<Permit, Status> {
        if self.queue.view().has_no_users() {
            return self.permit_root(call, who).await;
        }
        let is_alone = || self.settings.leader.id().is_none() && self.queue.view().has_peers;
        let give_up = async {
            let _ = self.fail_when_leaderless(call.method).await;
            if is_alone() { Err(Status::TIMEOUT) } else { std::future::pending().await }
        };
        match future::or(self.authorize_root(call, who), give_up).await {
            Err(status) if status.code == Code::Unavailable && is_alone() => {
                Err(NO_QUORUM_FOR_BACKUP)
            }
            permitted => permitted,
        }
    }

    /// Like [`Api::authorize_root`], for a standby's status. That changes nothing, and shows little
    /// that the source's own users cannot see. So the source may grant it, which needs no quorum here.
    async fn authorize_diagnosis(&self, call: &Call, who: &Credential) -> Result<Permit, Status> {
        match self.verdict_of_source(call, Method::UserList).await {
            Some(Err(_)) if has_certificate(call, who) => self.permit(who, Store::check_admin),
            Some(verdict) => verdict,
            None => {
                self.confirm_root(call, self.permit_latest(who, Store::check_admin).await?).await
            }
        }
    }

    /// The largest message in bytes. If only the lack of an identity limits it, also returns the
    /// error that says so.
    fn largest_request(&self, call: &Call, who: &Credential) -> (usize, Option<Status>) {
        let bytes_max = match properties(call.method).size {
            Size::Small => return (UNCHARGED_BYTES, None),
            Size::Names => NAMES_BYTES,
            Size::Keys => sizes::message_bytes(self.settings.max_request_bytes),
        };
        match self.permit(who, Store::check_authenticated) {
            Err(unidentified) if !call.is_known_at_source => (UNCHARGED_BYTES, Some(unidentified)),
            _ => (bytes_max, None),
        }
    }

    /// Passes a stream's messages to its handler, with backpressure. Returns the charge for the
    /// request of a server stream, which the handler keeps.
    async fn pump(
        &self,
        call: &Call,
        receive: &mut impl AsyncFnMut(usize) -> Result<Option<Bytes>, Status>,
        input: &Responses,
        audit: &RefCell<Option<Box<AuditEntry>>>,
    ) -> Result<Option<Charge>, Status> {
        loop {
            let who = self.identify(call);
            let (bytes_max, unidentified) = self.largest_request(call, &who);
            let message = receive(bytes_max).await;
            let message = message.map_err(|status| or_unidentified(status, unidentified))?;
            let Some(message) = message else { return Ok(None) };
            if call.method.kind() == Kind::ServerStream {
                let held = call.memory.hold_request(WAITING_COPIES * message.len())?;
                if let Some(entry) = &mut *audit.borrow_mut() {
                    entry.describe(call, &message)?;
                }
                if self.source_for(call).is_none() {
                    self.authorize(call, &self.identify(call)).await?;
                }
                if let Some(entry) = &mut *audit.borrow_mut() {
                    entry.start_stream();
                }
                input.push(message);
                return Ok(held);
            }
            // What waits in the queue is small, or charged.
            let held = call.memory.hold_stream_input(message.len() + input.queued_bytes())?;
            self.delay_message(&who, call.method).await;
            input.push(message);
            if held.is_some() {
                input.drained().await;
            }
        }
    }

    /// Serves a stream here or at a standby's source, for as long as this member's state allows it.
    async fn serve_stream(
        &self,
        call: &Call,
        requests: stream::Requests,
        responses: &Responses,
        is_resumed: bool,
    ) -> Result<(), Status> {
        let served = async {
            match self.source_for(call) {
                Some(source) if !is_resumed => {
                    Box::pin(self.proxy_stream(source, call, requests, responses)).await
                }
                _ => self.serve_stream_here(call, requests, responses, is_resumed).await,
            }
        };
        let disconnected = async {
            responses.closed().await;
            Ok(())
        };
        let served = future::or(served, disconnected);
        if call.requires_leader {
            future::or(served, self.fail_when_leaderless(call.method)).await
        } else {
            served.await
        }
    }

    async fn serve_stream_here(
        &self,
        call: &Call,
        mut requests: stream::Requests,
        responses: &Responses,
        is_resumed: bool,
    ) -> Result<(), Status> {
        let Handler::Stream(serve) = properties(call.method).handler else {
            return Err(Status::unimplemented(call.method.name()));
        };
        // A standby has left the call to its source, but serves it itself after all.
        let mut readmitted = None;
        if call.permit.is_none() && !is_resumed {
            let permit = self.authorize(call, &self.identify(call)).await?;
            readmitted = Some(Box::new(Call { permit, ..call.clone() }));
        }
        let call = readmitted.as_deref().unwrap_or(call);
        match serve(self, call, &mut requests, responses).await {
            Err(status) if status == Status::CORRUPT => {
                Err(Box::pin(corrupt_status(&self.queue)).await)
            }
            end => end,
        }
    }

    fn require_leader(&self, call: &Call) -> Result<(), Status> {
        if call.requires_leader && !self.has_leader_for(call.method) {
            return Err(Status::NO_LEADER);
        }
        Ok(())
    }

    /// A member that does not follow its leader's log can still pass on renewals.
    fn has_leader_for(&self, method: Method) -> bool {
        let leader = &self.settings.leader;
        leader.id().is_some() && (!leader.is_behind() || method == Method::LeaseKeepAlive)
    }

    /// Fails after [`LEADERLESS_TIMEOUTS`] without a leader, so that the client can try another
    /// member.
    async fn fail_when_leaderless(&self, method: Method) -> Result<(), Status> {
        let mut timeouts = 0;
        while timeouts < LEADERLESS_TIMEOUTS {
            (self.settings.sleep)(self.settings.election).await;
            timeouts = if self.has_leader_for(method) { 0 } else { timeouts + 1 };
        }
        Err(Status::NO_LEADER)
    }
}

/// Call before a call is authorized. Confirming the root role takes a quorum, and that wait counts
/// toward the call's time.
#[inline]
fn time_authorization(call: &mut Call) {
    if matches!(properties(call.method).access, Access::Root | Access::Diagnosis) {
        call.arrived.get_or_insert_with(Instant::now);
        call.delayed_by.get_or_insert(Wait::Quorum);
    }
}

/// Whether the caller is a user because of its certificate, and not because of a token.
fn has_certificate(caller: &Caller, who: &Credential) -> bool {
    caller.token.is_none() && who.user().is_some()
}

/// Tells a client whose request is too large for its lack of an identity to authenticate.
fn or_unidentified(status: Status, unidentified: Option<Status>) -> Status {
    match unidentified {
        Some(unidentified) if status.code == Code::ResourceExhausted => unidentified,
        _ => status,
    }
}
