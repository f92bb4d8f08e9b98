//! The Limits service, and the rates of users. See [`cored_store::tenants`] for the other limits.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use cored_engine::request::{Error, Request};
use cored_metrics::ClientLimit;
use cored_metrics::waits::Wait;
use cored_proto::{Method, coredpb, etcdserverpb as pb};
use cored_store::auth::{AuthError, Permit};
use cored_store::tenants::{self, Kind, PREFIX_KINDS, Tenant};
use cored_store::txn::{KEPT_BYTES_MAX, TxnError, cost};
use cored_store::types::Revision;
use prost::Message as _;

use crate::Api;
use crate::auth::authorize::Credential;
use crate::call::Call;
use crate::request_queue::Replied;
use crate::shares::Ticket;
use crate::shares::memory::Reservation;
use crate::status::{Code, Status};
use crate::trace;

/// A request waits at most this long for its user's rate, and is otherwise rejected.
const DELAY_MAX: Duration = Duration::from_millis(250);

/// A stream's message may wait longer, so that its user's calls cannot starve it.
const MESSAGE_DELAY_MAX: Duration = Duration::from_secs(1);

/// A user whose requests wait this long for a rate is [throttled](crate::shares::Share::throttle).
const THROTTLED_WAIT_NS: u64 = 10_000_000;

fn now_ns() -> u64 {
    cored_os::monotonic_ns(true) as u64
}

/// Bytes that are charged to a rate on drop. Until they are measured, they are the most that they
/// can be, so that cancelling the call saves nothing.
struct Debt {
    limit: Option<(Tenant, i64)>,
    bytes: u64,
    _turn: Ticket,
}

impl Drop for Debt {
    fn drop(&mut self) {
        if let Some((tenant, max)) = &self.limit
            && self.bytes > 0
        {
            tenant.meters[Kind::WriteBytes].pace(self.bytes, *max, now_ns(), u64::MAX);
        }
    }
}

impl Api {
    pub(crate) async fn limit_set(
        &self,
        call: &Call,
        mut request: coredpb::LimitSetRequest,
    ) -> Result<coredpb::LimitSetResponse, Status> {
        self.queue.read_index().await?;
        self.await_takeover().await?;
        if let Some(source) = self.followed() {
            // A standby copies the limits of a cored, which would undo a change made only here.
            let encoded = request.encode_to_vec().into();
            match source.call(Method::LimitSet, call, encoded, false, None).await {
                Err(status) if status.code == Code::Unimplemented => {}
                Err(status) => return Err(status),
                Ok(_) => {
                    call.has_effect_at_source.set(true);
                    // A takeover that has read the earlier limits would undo the change here.
                    self.confirm_no_takeover().await?;
                    // The limits of a user who has not been copied yet arrive with the next poll.
                    request.limits.retain(|limit| !self.lacks_user(limit));
                }
            }
        }
        if request.limits.iter().any(|limit| self.lacks_user(limit)) {
            return Err(AuthError::UserNotFound.into());
        }
        let without_usage = |limit| coredpb::Limit { used: 0, rejected: 0, ..limit };
        let limits = Request::Limits(request.limits.into_iter().map(without_usage).collect());
        let header = Some(self.queue.header(self.call_as_root(call, limits).await?.revision.0));
        // The limits stand even if this member fails to catch up with them.
        let _ = self.queue.read_index().await;
        Ok(coredpb::LimitSetResponse { header })
    }

    pub(crate) async fn limit_list(
        &self,
        call: &Call,
        _: coredpb::LimitListRequest,
    ) -> Result<coredpb::LimitListResponse, Status> {
        let header = self.catch_up_as_root(call).await?;
        Ok(coredpb::LimitListResponse { header, limits: self.queue.tenants().report() })
    }

    /// Whether `limit` sets a limit for a user who does not exist.
    fn lacks_user(&self, limit: &coredpb::Limit) -> bool {
        let is_for_user =
            Kind::try_from(limit.kind).is_ok_and(|kind| !PREFIX_KINDS.contains(&kind));
        if !is_for_user || limit.max < 0 || limit.subject == tenants::DEFAULT_USER {
            return false;
        }
        let is_user = |name| self.queue.auth().is_ok_and(|auth| auth.user(name).is_some());
        !std::str::from_utf8(&limit.subject).is_ok_and(is_user)
    }

    /// The caller's limit of this kind, if it has one.
    pub(crate) fn limit_of(&self, who: &Credential, kind: Kind) -> Option<(Tenant, i64)> {
        let tenants = self.queue.tenants();
        let tenant = tenants.get(who.user()?.as_bytes())?;
        Some((tenant.clone(), tenant.max(kind)?))
    }

    /// Charges a call to its user's rate of requests. Waits briefly, or fails.
    pub(crate) async fn limit_call(&self, call: &Call) -> Result<(), Status> {
        // It cleans up after a write that was charged. Rejecting it would leak a lease.
        if call.is_raw && call.method == Method::LeaseRevoke {
            return Ok(());
        }
        let is_exceeded = |tenant: &Tenant| {
            let waits = |kind| tenant.meters[kind].wait_ns(now_ns()) >= THROTTLED_WAIT_NS;
            waits(Kind::Requests) || waits(Kind::WriteBytes)
        };
        if let (Some(user), Some(share)) = (call.who.user(), call.memory.share())
            && self.queue.tenants().get(user.as_bytes()).is_some_and(is_exceeded)
        {
            share.throttle();
        }
        let wait = self.pace_request(&call.who, call.method, DELAY_MAX);
        self.wait_or_reject(&call.who, Kind::Requests, wait, ()).await
    }

    /// Waits briefly for the caller's rate of this kind, or fails if `wait` is `None`. `held` is kept
    /// only by a call that succeeds.
    async fn wait_or_reject<T>(
        &self,
        who: &Credential,
        kind: Kind,
        wait: Option<Duration>,
        held: T,
    ) -> Result<T, Status> {
        let held = wait.map(|_| held);
        // A rejection waits too, or a client that retries immediately would keep the core busy.
        self.delay(wait.unwrap_or(DELAY_MAX)).await;
        held.ok_or_else(|| self.exceeded_by(who, kind))
    }

    /// Long waits end together, so that their responses share a system call.
    async fn delay(&self, wait: Duration) {
        let wait_ns = match wait.as_nanos() as u64 {
            ..1_000_000 => return,
            short @ ..THROTTLED_WAIT_NS => short,
            long => {
                let now_ns = now_ns();
                (now_ns + long).next_multiple_of(THROTTLED_WAIT_NS) - now_ns
            }
        };
        trace::blocked(Wait::Backpressure);
        // No condition asks for how long it lasts, and a guard would enlarge the future of every call.
        drop(ClientLimit::Rate.reach());
        (self.settings.sleep)(Duration::from_nanos(wait_ns)).await;
        // Again for admission, which has no timer yet.
        trace::blocked(Wait::Backpressure);
    }

    /// Delays a stream's message until the caller's rate allows it. Rejecting it would close the
    /// stream, with its watchers or the renewals of its leases.
    pub(crate) async fn delay_message(&self, who: &Credential, method: Method) {
        loop {
            match self.pace_request(who, method, MESSAGE_DELAY_MAX) {
                Some(wait) => return self.delay(wait).await,
                None => self.delay(DELAY_MAX).await,
            }
        }
    }

    /// Like [`Api::pace`], for a call or a stream's message.
    fn pace_request(
        &self,
        who: &Credential,
        method: Method,
        wait_max: Duration,
    ) -> Option<Duration> {
        if method == Method::LeaseKeepAlive
            && let Some((tenant, max)) = self.limit_of(who, Kind::Requests)
        {
            let meter = &tenant.meters[Kind::Requests];
            let wait_ns = meter.pace_renewal(max, now_ns(), wait_max.as_nanos() as u64);
            return wait_ns.map(Duration::from_nanos);
        }
        self.pace(who, Kind::Requests, 1, wait_max)
    }

    /// Returns how long to wait, or `None` if that would exceed `wait_max`.
    fn pace(
        &self,
        who: &Credential,
        kind: Kind,
        amount: u64,
        wait_max: Duration,
    ) -> Option<Duration> {
        let Some((tenant, max)) = self.limit_of(who, kind) else { return Some(Duration::ZERO) };
        let wait_ns_max = wait_max.as_nanos() as u64;
        tenant.meters[kind].pace(amount, max, now_ns(), wait_ns_max).map(Duration::from_nanos)
    }

    /// Runs a write of a user with a rate of bytes. The keys and values in the request are charged
    /// before its first attempt. The size of those that `ignore_value` keeps is known only afterwards,
    /// so an owner's writes of that kind run one at a time on each core.
    pub(crate) async fn call_limited(
        &self,
        who: &Credential,
        permit: Permit,
        write: Request,
        held: Reservation,
        is_retry: bool,
    ) -> Result<Replied, Status> {
        let (bytes, kept) = match &write {
            Request::Put(put) if put.ignore_value => (cost::put_bytes(put), vec![put]),
            Request::Put(put) => (cost::put_bytes(put), Vec::new()),
            Request::Txn(txn) => (cost::txn_bytes(txn), cost::kept_puts(txn)),
            _ => (0, Vec::new()),
        };
        // A key is written once, however many branches put it.
        let kept = BTreeSet::from_iter(kept.into_iter().map(|put| put.key.clone()));
        let mut turn = None;
        if let Some(share) = held.account().share()
            && !kept.is_empty()
        {
            turn = share.keep_values().await;
        }
        if bytes > 0 && !is_retry {
            let wait = self.pace(who, Kind::WriteBytes, bytes, DELAY_MAX);
            turn = self.wait_or_reject(who, Kind::WriteBytes, wait, turn).await?;
        }
        let largest = self.settings.max_request_bytes;
        let bytes = kept.len().saturating_mul(largest).min(KEPT_BYTES_MAX + largest) as u64;
        let mut debt = Debt { limit: self.limit_of(who, Kind::WriteBytes), bytes, _turn: turn };
        let replied = self.queue.call_with_reservation(permit, write, held).await;
        match &replied {
            Ok((reply, _)) => {
                debt.bytes = self.stored(permit, kept, reply.revision).await.unwrap_or(bytes);
            }
            Err(Error::Timeout | Error::LeaderChanged) => {}
            Err(_) => debt.bytes = 0,
        }
        Ok(replied)
    }

    /// The size of the values that the write at revision `at` has stored under `keys`.
    async fn stored(
        &self,
        permit: Permit,
        keys: BTreeSet<Bytes>,
        at: Revision,
    ) -> Result<u64, Status> {
        let mut bytes = 0;
        for key in keys {
            // The filter avoids reading the values of a branch that did not run.
            let range = pb::RangeRequest {
                key,
                revision: at.0,
                min_mod_revision: at.0,
                serializable: true,
                ..Default::default()
            };
            let rows = self.call_range(permit, range).await?.1.kvs;
            let found = pb::RangeResponse::decode(rows).expect("a valid message");
            bytes += found.kvs.first().map_or(0, |kv| kv.value.len() as u64);
        }
        Ok(bytes)
    }

    /// Converts the engine's error for a write. It names and counts an exceeded limit, and raises
    /// the alarm for an exceeded quota.
    pub(crate) async fn write_error(&self, error: Error) -> Status {
        match error {
            Error::Rejected(TxnError::OverQuota) => {
                // The engine has just accepted the write's permit.
                if let Ok(permit) = self.queue.auth().map(|auth| auth.permit()) {
                    Box::pin(self.raise_no_space(permit)).await;
                }
            }
            Error::Rejected(TxnError::PrefixFull { crc, of_keys }) => {
                if let Some((prefix, tenant)) = self.queue.tenants().prefix_by_crc(crc) {
                    return exceeded(PREFIX_KINDS[usize::from(of_keys)], prefix, tenant);
                }
            }
            _ => {}
        }
        error.into()
    }

    /// Counts a rejection by a limit of the caller, and returns its error.
    pub(crate) fn exceeded_by(&self, who: &Credential, kind: Kind) -> Status {
        match (who.user(), self.limit_of(who, kind)) {
            (Some(user), Some((tenant, _))) => exceeded(kind, user.as_bytes(), &tenant),
            _ => TxnError::TooManyLeases.into(),
        }
    }
}

fn exceeded(kind: Kind, subject: &[u8], tenant: &Tenant) -> Status {
    tenant.meters[kind].count_rejection();
    let message = tenants::rejection(kind, subject, tenant.max(kind).unwrap_or(0));
    Status { code: Code::ResourceExhausted, message: message.into() }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::tests::double::World;

    #[test]
    fn only_the_values_that_a_write_has_stored_are_read_to_charge_it() {
        let mut world = World::new();
        for (key, bytes) in [("old", 1 << 20), ("new", 10)] {
            let value = vec![0; bytes].into();
            let put = pb::PutRequest { key: key.into(), value, ..Default::default() };
            world.call::<pb::PutResponse>("etcdserverpb.KV/Put", &put).expect("puts");
        }
        let api = world.api.clone();
        let keys = BTreeSet::from(["old".into(), "new".into()]);
        let mut stored = pin!(api.stored(Permit::MEMBER, keys, Revision(3)));
        let bytes = loop {
            match stored.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(bytes) => break bytes,
                Poll::Pending => world.run(),
            }
        };
        assert_eq!(bytes, Ok(10));
        assert!(!world.model.requests.iter().any(|sent| matches!(sent, Request::Slice(_))));
    }
}
