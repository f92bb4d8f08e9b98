//! A call, with what admission has found out about its caller.

use std::cell::Cell;
use std::ops::Deref;
use std::rc::Rc;
use std::time::Instant;

use cored_engine::request::{Reply, TypedRequest};
use cored_metrics::waits::Wait;
use cored_proto::Method;
use cored_store::auth::{Permit, Store};

use crate::auth::authorize::Credential;
use crate::status::Status;
use crate::{Api, Caller};

#[derive(Clone, Debug)]
pub struct Call {
    pub method: Method,
    /// When its request arrived. Defaults to the time at which admission receives it.
    pub arrived: Option<Instant>,
    /// Whether it is a step of a request for a raw value. A `Txn` then returns the lease that its
    /// write replaces, and a `LeaseRevoke` fails if the lease has a key.
    pub is_raw: bool,
    /// What it has waited for during its admission.
    pub(crate) delayed_by: Option<Wait>,
    /// Shared by the calls that have the same metadata.
    pub(crate) caller: Rc<Caller>,
    /// As of its admission. A call that lasts must identify its caller again.
    pub(crate) who: Credential,
    /// For which users and roles the method's access was checked. `None` before that, and if that
    /// is left to a standby's source.
    pub(crate) permit: Option<Permit>,
    /// Whether a standby's source knows the caller's token.
    pub(crate) is_known_at_source: bool,
    /// Whether a standby's source has executed the call, and may have changed something. The standby
    /// copies that change, so no later error may tell the client that nothing has changed.
    pub(crate) has_effect_at_source: Cell<bool>,
}

impl Deref for Call {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}

impl Call {
    #[inline]
    pub fn new(method: Method, caller: impl Into<Rc<Caller>>) -> Call {
        Call {
            method,
            arrived: None,
            is_raw: false,
            delayed_by: None,
            caller: caller.into(),
            who: Credential::Anonymous,
            permit: None,
            is_known_at_source: false,
            has_effect_at_source: Cell::new(false),
        }
    }

    /// Whether the caller has no identity, here or at a standby's source.
    pub(crate) fn is_stranger(&self) -> bool {
        self.who.user().is_none() && !self.is_known_at_source
    }

    /// The permit of a call that needs a user or the root role.
    fn permit(&self) -> Permit {
        self.permit.expect("a handler runs after the authorization")
    }
}

impl Api {
    /// Sends a request for a call that was admitted because its caller has the root role.
    pub(crate) async fn call_as_root<R: TypedRequest + Clone>(
        &self,
        call: &Call,
        request: R,
    ) -> Result<Reply<R::Reply>, Status> {
        self.call_checked(call, call.permit(), Store::check_admin, request).await
    }

    /// The same for a call that any user may make.
    pub(crate) async fn call_as_user<R: TypedRequest + Clone>(
        &self,
        call: &Call,
        request: R,
    ) -> Result<Reply<R::Reply>, Status> {
        self.call_checked(call, call.permit(), Store::check_authenticated, request).await
    }
}
