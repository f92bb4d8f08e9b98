//! Identifies a call's user and checks their permissions, reporting errors in etcd's order. The
//! rules are in [`cored_store::auth`].
//!
//! A check is valid for one auth revision, which the request carries as a [`Permit`]. The engine
//! rejects the request if users or roles change before it is evaluated.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use cored_engine::request::{ConfirmPermit, Reply, Request, TypedRequest};
use cored_store::auth::{Access, AuthError, ForbiddenKeys, Permit, Principal, Store};
use cored_store::types::LeaseId;
use futures_lite::future;

use crate::auth::tokens::SignedToken;
use crate::shares::Ticket;
use crate::status::Status;
use crate::{Api, Caller};

/// The caller's identity, from its token or certificate.
#[derive(Clone, Debug)]
pub(crate) enum Credential {
    /// No token or certificate was given, or authentication is disabled.
    Anonymous,
    Invalid,
    /// The user may have been deleted since authenticating.
    User(Principal),
}

impl Credential {
    /// Fails with [`Status::INVALID_AUTH_TOKEN`], which takes precedence over permission errors.
    pub(crate) fn principal(&self) -> Result<Option<&Principal>, Status> {
        match self {
            Credential::Anonymous => Ok(None),
            Credential::Invalid => Err(Status::INVALID_AUTH_TOKEN),
            Credential::User(principal) => Ok(Some(principal)),
        }
    }

    pub(crate) fn user(&self) -> Option<&Arc<str>> {
        match self {
            Credential::Anonymous | Credential::Invalid => None,
            Credential::User(principal) => Some(&principal.user),
        }
    }
}

/// A check that needs nothing from the request, such as [`Store::check_admin`].
pub(crate) type Check = fn(&Store, Option<&Principal>) -> Result<(), AuthError>;

impl Api {
    /// Waits until this core knows users and roles, for as long as a request waits for a leader.
    pub(crate) async fn wait_for_auth(&self) -> Result<(), Status> {
        let timeout = Duration::from_millis(self.settings.timeouts().request_ms);
        let is_in_time = async {
            self.queue.auth_known().await;
            true
        };
        let is_late = async {
            (self.settings.sleep)(timeout).await;
            false
        };
        if !future::or(is_in_time, is_late).await {
            return Err(Status::TIMEOUT);
        }
        self.queue.auth()?;
        Ok(())
    }

    /// Identifies the caller. A certificate's common name is used only if there is no token, and
    /// never in the JSON gateway, where in etcd it would be the gateway's own certificate
    /// (CVE-2018-16886, CVE-2020-15136).
    pub(crate) fn identify(&self, caller: &Caller) -> Credential {
        let Ok(auth) = self.queue.auth() else { return Credential::Invalid };
        if !auth.is_enabled() {
            return Credential::Anonymous;
        }
        match (&caller.token, &caller.common_name) {
            (Some(token), _) => {
                let view = self.queue.view();
                let signed = caller.signed.as_ref().and_then(|it| it.principal(&auth, &view));
                let principal = signed.or_else(|| self.tokens.principal(token, &auth, &view));
                principal.map_or(Credential::Invalid, Credential::User)
            }
            (None, Some(name)) if !caller.json => {
                Credential::User(Principal { user: Arc::clone(name), revision: auth.revision() })
            }
            _ => Credential::Anonymous,
        }
    }

    /// Like [`Api::identify`], for a call's first use of its token, whose signature it verifies. An
    /// unknown token may have just been issued by another member, so with `waits`, this waits for it
    /// or for its auth revision to arrive.
    pub(crate) async fn identify_first(&self, caller: &mut Rc<Caller>, waits: bool) -> Credential {
        if let Some(token) = &caller.token
            && !self.queue.is_auth_disabled()
        {
            let signed = match self.tokens.verified(token, self.queue.view().now_ms) {
                Some(signed) => signed,
                None => Box::pin(self.verify(token, caller.client)).await,
            };
            // The result is only valid for this call, so it must not change a shared caller.
            if signed.is_some() || caller.signed.is_some() {
                Rc::make_mut(caller).signed = signed;
            }
        }
        match self.identify(caller) {
            Credential::Invalid if waits && self.queue.view().has_peers => {
                Box::pin(self.identify_later(caller)).await
            }
            who => who,
        }
    }

    async fn verify(&self, token: &str, client: Option<SocketAddr>) -> Option<SignedToken> {
        let issuer = Arc::clone(&self.settings.issuer);
        let now_ms = self.queue.view().now_ms;
        let signed = if issuer.is_slow() {
            // A job that outlives its call does not keep the token.
            let token = Arc::new(token.to_owned());
            let held = Arc::downgrade(&token);
            let verify = move || issuer.verify(&held.upgrade()?, now_ms);
            self.settings.signatures.run(client, verify).await.ok()?
        } else {
            issuer.verify(token, now_ms)
        };
        self.tokens.set_verified(token, signed.clone(), now_ms);
        signed
    }

    async fn identify_later(&self, caller: &Caller) -> Credential {
        let is_ahead =
            |signed: &SignedToken| self.queue.auth().is_ok_and(|it| signed.is_ahead_of(&it));
        if caller.signed.as_ref().is_some_and(is_ahead) {
            let _ = self.queue.read_index().await;
            return self.identify(caller);
        }
        let token = caller.token.as_deref().unwrap_or_default();
        let Some(arrival) = self.settings.issuer.arrival(token) else { return Credential::Invalid };
        let timeout = async {
            let timeout_ms = self.settings.timeouts().token_arrival_ms;
            (self.settings.sleep)(Duration::from_millis(timeout_ms)).await;
            false
        };
        let has_arrived = future::or(arrival, timeout).await;
        match self.identify(caller) {
            Credential::Invalid if has_arrived => {
                // The token has arrived, but this member may not have applied the creation of its
                // user yet. Catch up with the leader and try again.
                let _ = self.queue.read_index().await;
                self.identify(caller)
            }
            who => who,
        }
    }

    /// Validates the token, then runs `check` against this core's view of users and roles.
    pub(crate) fn permit(
        &self,
        who: &Credential,
        check: impl FnOnce(&Store, Option<&Principal>) -> Result<(), AuthError>,
    ) -> Result<Permit, Status> {
        let principal = who.principal()?;
        let auth = self.queue.auth()?;
        check(&auth, principal)?;
        auth.check_credential(principal)?;
        Ok(auth.permit())
    }

    /// Sends a request for a caller who got `permit` by passing `check`. If users or roles have
    /// changed since, checks the caller again and retries, so that an unrelated change fails no call.
    pub(crate) async fn call_checked<R: TypedRequest + Clone>(
        &self,
        caller: &Caller,
        mut permit: Permit,
        check: Check,
        request: R,
    ) -> Result<Reply<R::Reply>, Status> {
        loop {
            let request = request.clone().into_request();
            let ticket = self.queue.costly.enter(&request).await;
            // Each change to users outdates the permits of all that wait behind it.
            if ticket.is_some() && !self.queue.is_current(permit) {
                permit = self.permit(&self.identify(caller), check)?;
            }
            match self.queue.call_with_ticket(permit, request, ticket).await.map_err(Status::from) {
                Ok(reply) => return Ok(reply.typed()),
                Err(status) if self.catch_up_after(&status, permit).await => {}
                Err(status) => return Err(status),
            }
            permit = self.permit(&self.identify(caller), check)?;
        }
    }

    /// Has the leader confirm `permit`, which this member has granted to a root user. If it is
    /// outdated, checks the caller again with the latest users and roles.
    pub(crate) async fn confirm_root(
        &self,
        caller: &Caller,
        mut permit: Permit,
    ) -> Result<Permit, Status> {
        while self.queue.view().has_peers {
            match self.queue.call_any_leader(permit, ConfirmPermit).await.map_err(Status::from) {
                Ok(_) => break,
                Err(status) if self.catch_up_after(&status, permit).await => {}
                Err(status) => return Err(status),
            }
            let who = self.identify_first(&mut Rc::new(caller.clone()), true).await;
            permit = self.permit(&who, Store::check_admin)?;
        }
        Ok(permit)
    }

    /// Returns whether a request has failed with `status` because `permit` was outdated. This core then
    /// has newer users and roles.
    pub(crate) async fn catch_up_after(&self, status: &Status, permit: Permit) -> bool {
        if *status != Status::AUTH_OLD_REVISION && *status != Status::USER_EMPTY {
            return false;
        }
        if self.queue.is_current(permit) {
            let _ = Box::pin(self.queue.read_index()).await;
        }
        !self.queue.is_current(permit)
    }

    /// Like [`Api::permit`], but catches up with the latest users and roles before denying access.
    /// Another member may have just acknowledged a change.
    pub(crate) async fn permit_latest(
        &self,
        who: &Credential,
        check: impl Fn(&Store, Option<&Principal>) -> Result<(), AuthError>,
    ) -> Result<Permit, Status> {
        let can_catch_up = || self.queue.view().has_peers && self.settings.leader.id().is_some();
        match self.permit(who, &check) {
            Err(rejected) if rejected != Status::INVALID_AUTH_TOKEN && can_catch_up() => {
                Box::pin(self.permit_later(who, check, rejected)).await
            }
            permitted => permitted,
        }
    }

    async fn permit_later(
        &self,
        who: &Credential,
        check: impl Fn(&Store, Option<&Principal>) -> Result<(), AuthError>,
        rejected: Status,
    ) -> Result<Permit, Status> {
        let known = self.queue.auth()?.permit();
        let _ = self.queue.read_index().await;
        let auth = self.queue.auth()?;
        match who {
            _ if auth.permit() == known => Err(rejected),
            // Users or roles have changed, but the caller's credential is still valid. Repeat the
            // check as if the caller had been identified at the new auth revision.
            Credential::User(Principal { user, revision })
                if auth.is_token_valid(user, *revision) =>
            {
                let principal = Principal { user: Arc::clone(user), revision: auth.revision() };
                self.permit(&Credential::User(principal), check)
            }
            who => self.permit(who, check),
        }
    }

    /// Authorizes a put, delete or transaction, including the keys attached to its leases. If an
    /// alarm would also reject the request, the alarm takes precedence.
    pub(crate) async fn permit_write(
        &self,
        who: &Credential,
        request: &Request,
    ) -> Result<Permit, Status> {
        let check = |auth: &Store, by: Option<&Principal>| match request {
            Request::Put(put) => auth.check_put(by, put),
            Request::DeleteRange(delete) => auth.check_delete(by, delete),
            // One that names no key needs no permission, but it still takes the engine's time.
            Request::Txn(txn) => auth
                .check_authenticated(by)
                .and_then(|()| auth.check_txn(by, txn))
                .or_else(|denied| if *txn == Default::default() { Ok(()) } else { Err(denied) }),
            other => unreachable!("{other:?} is not a write"),
        };
        let permitted = self.permit_latest(who, check).await;
        match permitted {
            Ok(permit) if matches!(who, Credential::Anonymous) => Ok(permit),
            Ok(permit) if request.attached_leases().is_empty() => Ok(permit),
            permitted => Box::pin(self.permit_leases(who, request, permitted)).await,
        }
    }

    /// The slow path of [`Api::permit_write`]. A user who attaches a key to a lease can also revoke
    /// the lease, deleting all its keys, so they need write access to all of them.
    async fn permit_leases(
        &self,
        who: &Credential,
        request: &Request,
        permitted: Result<Permit, Status>,
    ) -> Result<Permit, Status> {
        let leases = request.attached_leases();
        let permitted = match permitted {
            Ok(permit) if !leases.is_empty() => {
                self.check_lease_keys(who, Access::Write, Some(leases)).await.map(|_| permit)
            }
            permitted => permitted,
        };
        match permitted {
            Err(status) if status != Status::INVALID_AUTH_TOKEN => {
                let rejected = self.alarms().await?.rejection(request);
                Err(rejected.map_or(status, Status::from))
            }
            permitted => permitted,
        }
    }

    /// Checks that the caller has `access` to all keys of `leases` (of all leases if `None`).
    ///
    /// Fails with [`Status::PERMISSION_DENIED`] if a key is forbidden. Other permission errors are
    /// reported only if the leases have keys.
    pub(crate) async fn check_lease_keys(
        &self,
        who: &Credential,
        access: Access,
        leases: Option<Vec<LeaseId>>,
    ) -> Result<Permit, Status> {
        let (_of_user, ticket) = self.wait_to_copy_forbidden(who).await?;
        let permit = self.permit(who, Store::check_authenticated)?;
        let forbidden = self.forbidden(who, access)?;
        if !forbidden.ranges.is_empty() {
            let check = Request::CheckLeaseKeys { leases, forbidden };
            self.queue.call_with_ticket(permit, check, ticket).await?;
            self.queue.auth()?.admit(permit)?;
        }
        Ok(permit)
    }

    /// Waits until a request may carry the result of [`Api::forbidden`]. The call keeps the first
    /// ticket, and the request the second.
    pub(crate) async fn wait_to_copy_forbidden(
        &self,
        who: &Credential,
    ) -> Result<(Ticket, Ticket), Status> {
        let Some(user) = who.user() else { return Ok((None, None)) };
        let bytes = self.queue.auth()?.forbidden_bytes(user);
        Ok(self.queue.costly.enter_forbidden(user, bytes).await)
    }

    /// Returns the key ranges to which the caller does not have `access`.
    pub(crate) fn forbidden(
        &self,
        who: &Credential,
        access: Access,
    ) -> Result<Arc<ForbiddenKeys>, Status> {
        Ok(Arc::new(self.queue.auth()?.forbidden(who.principal()?, access)))
    }
}
