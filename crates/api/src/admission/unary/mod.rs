//! Unary calls, from their admission to their response.
//!
//! A Put, Range, DeleteRange or Txn normally waits only for the engine. Everything before that
//! completes in the first poll of [`Api::unary`], which returns a [`ParkedCall`]: a few hundred
//! bytes that need no task. Its connection keeps it, and finishes it when the reply has arrived.

pub(crate) mod timing;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;

use bytes::Bytes;
use cored_metrics::waits::Wait;
use cored_proto::{Method, etcdserverpb as pb};
use futures_lite::future;

use super::audit::AuditEntry;
use super::{WAITING_COPIES, or_unidentified, time_authorization};
use crate::call::Call;
use crate::methods::{Handler, properties};
use crate::ranges::large::Response;
use crate::request_queue::{Completions, InFlight};
use crate::services::kv::Step;
use crate::shares::Charge;
use crate::status::Status;
use crate::{Api, decode};
use timing::Timer;

/// The response bytes that count as much work as a small request.
const BYTES_PER_WORK: usize = 16 << 10;

/// How far a unary call has come.
pub enum Progress {
    Done(Response),
    Parked(ParkedCall),
}

/// A call that waits for the engine's reply. Dropping it cancels the call, which may still take
/// effect.
pub struct ParkedCall {
    unary: Box<UnaryCall>,
    in_flight: InFlight,
}

/// What a call keeps until it ends. Dropping it before that logs the call as cancelled.
struct UnaryCall {
    api: Rc<Api>,
    call: Call,
    /// Empty until it has been received.
    request: Bytes,
    /// The charge for `request`.
    request_charge: Option<Charge>,
    /// The charge for the request's decoded form.
    decoded_charge: Option<Charge>,
    audit: Option<Box<AuditEntry>>,
    /// Set while the call is being timed.
    timer: Option<Timer>,
}

impl Api {
    /// Admits and starts a unary call. `receive` must return the encoded request once there is
    /// [memory](crate::shares::memory) for it, or fail if it exceeds the given number of bytes.
    #[inline]
    pub fn unary(
        self: Rc<Api>,
        call: Call,
        receive: impl AsyncFnOnce(usize) -> Result<Bytes, Status>,
    ) -> impl Future<Output = Result<Progress, Status>> {
        // An `async fn` would store the call twice.
        let mut unary = Box::new(UnaryCall {
            api: self,
            call,
            request: Bytes::new(),
            request_charge: None,
            decoded_charge: None,
            audit: None,
            timer: None,
        });
        async move {
            let started = if unary.call.method == Method::Authenticate {
                Box::pin(unary.log_in(receive)).await
            } else {
                unary.start(receive).await
            };
            let served = match started {
                Ok(Step::Submitted(in_flight)) => {
                    return Ok(Progress::Parked(ParkedCall { unary, in_flight }));
                }
                Ok(Step::Done(response)) => Ok(response),
                Err(status) => Err(status),
            };
            unary.finish(served).map(Progress::Done)
        }
    }
}

impl Progress {
    /// Waits for the response.
    pub async fn response(self) -> Result<Response, Status> {
        let mut parked = match self {
            Progress::Done(response) => return Ok(response),
            Progress::Parked(parked) => parked,
        };
        poll_fn(|cx| parked.in_flight.poll_replied(cx)).await;
        if let Some(response) = parked.try_finish() {
            return response;
        }
        let ParkedCall { mut unary, in_flight } = parked;
        let UnaryCall { api, call, request, timer, .. } = &mut *unary;
        let served = async {
            let allowance = in_flight.allowance();
            let served = api.finish_kv(call, request, allowance, in_flight.reply().await).await;
            api.or_elsewhere(call, request, served).await
        };
        let served = Timer::trace(timer, api, Box::pin(served).as_mut()).await;
        unary.finish(served)
    }
}

impl ParkedCall {
    /// Has `token` added to `completions` when the reply has arrived.
    #[inline]
    pub fn notify(&self, completions: &Rc<Completions>, token: u32) {
        self.in_flight.notify(completions, token);
    }

    /// Returns the response, if the engine's reply is all that it takes. Otherwise the call must
    /// continue in [`Progress::response`].
    pub fn try_finish(&mut self) -> Option<Result<Response, Status>> {
        let (reply, held) = self.in_flight.take_success()?;
        if let Some(timer) = &mut self.unary.timer {
            timer.note_reply(self.in_flight.trace(Some(reply.revision)));
        }
        let response = self.unary.api.whole_response(reply, held);
        Some(self.unary.finish(Ok(response)))
    }
}

impl UnaryCall {
    async fn start(
        &mut self,
        receive: impl AsyncFnOnce(usize) -> Result<Bytes, Status>,
    ) -> Result<Step, Status> {
        let UnaryCall { api, call, request, request_charge, decoded_charge, audit, timer } = self;
        let entered = api.enter(call).await;
        *audit = api.audit(call);
        entered?;
        let has_arrived = call.arrived.is_some();
        api.admit(call).await?;
        let (bytes_max, unidentified) = api.largest_request(call, &call.who);
        let mut receive = pin!(receive(bytes_max));
        let received = match future::poll_once(&mut receive).await {
            Some(received) => received,
            None => {
                // The client decides how long this takes, so its admission may be outdated.
                call.permit = None;
                // If the request has arrived, it waits for memory. Otherwise it is not timed yet.
                if has_arrived {
                    call.delayed_by = Some(Wait::Memory);
                } else {
                    call.arrived = None;
                    call.delayed_by = None;
                }
                receive.await
            }
        };
        *request = received.map_err(|status| or_unidentified(status, unidentified))?;
        let handler = properties(call.method).handler;
        let waits = matches!(handler, Handler::Waits(_));
        *request_charge = if waits {
            call.memory.hold_request(WAITING_COPIES * request.len())?
        } else {
            call.memory.charge_request(request.len())
        };
        if let Some(audit) = audit {
            audit.describe(call, request)?;
        }
        if let Some(source) = api.source_for(call)
            && let Some(response) = Box::pin(api.proxy_unary(source, call, request)).await?
        {
            return Ok(Step::Done(response));
        }
        api.admit_again(call).await?;
        // Locks and elections block by design, so they are not timed.
        if !waits || call.method == Method::Authenticate {
            *timer = Some(Timer::start(call));
        }
        let served = match handler {
            Handler::Kv => {
                let started = pin!(api.start_kv(call, request, None, decoded_charge));
                match Timer::trace(timer, api, started).await {
                    Err(status) => Err(status),
                    started => return started,
                }
            }
            _ => {
                let mut served = Box::pin(api.run_handler(call, request.clone()));
                Timer::trace(timer, api, Pin::as_mut(&mut served)).await
            }
        };
        Box::pin(api.or_elsewhere(call, request, served)).await.map(Step::Done)
    }

    /// Like [`UnaryCall::start`], within the bound on logins.
    async fn log_in(
        &mut self,
        receive: impl AsyncFnOnce(usize) -> Result<Bytes, Status>,
    ) -> Result<Step, Status> {
        let api = Rc::clone(&self.api);
        api.settings.logins.run(self.call.client, self.start(receive)).await
    }

    /// Records the call's end in the metrics, the slow log and the audit log.
    #[inline]
    fn finish(&mut self, served: Result<Response, Status>) -> Result<Response, Status> {
        let served = match served {
            Err(_) if self.call.has_effect_at_source.get() => Err(Status::TIMEOUT),
            served => served.map_err(|status| self.api.or_fenced(status)),
        };
        let served = self.stop_timer(served);
        if let Some(mut audit) = self.audit.take() {
            audit.finish(served.as_ref());
        }
        served
    }
}

impl Api {
    async fn run_handler(
        self: &Rc<Api>,
        call: &mut Call,
        request: Bytes,
    ) -> Result<Response, Status> {
        match properties(call.method).handler {
            Handler::Keys(serve) => serve(self, call, request).await,
            Handler::Waits(serve) => serve(self, call, request).await.map(Response::from),
            Handler::Unary(bytes, serve) => {
                let is_local = is_local(call.method, &request);
                let mut held = call.memory.reserve_for(is_local, bytes).await;
                loop {
                    let ticket = held.enter(|| 1 + bytes / BYTES_PER_WORK).await;
                    self.admit_again(call).await?;
                    let response = serve(self, call, request.clone()).await?;
                    let needed_bytes = response.len();
                    if bytes == 0 || held.try_grow_to(needed_bytes) {
                        return Ok(Response::whole(response, held));
                    }
                    // A listing changes nothing, so it can be built again once there is memory.
                    drop((response, ticket));
                    held.grow_to(needed_bytes).await;
                }
            }
            Handler::Kv | Handler::Stream(_) => Err(Status::unimplemented(call.method.name())),
        }
    }

    /// Repeats the admission if it is outdated, or was left to the source.
    async fn admit_again(&self, call: &mut Call) -> Result<(), Status> {
        if !call.permit.is_some_and(|permit| self.queue.is_current(permit)) {
            self.require_leader(call)?;
            let waits = properties(call.method).waits_for_token();
            call.who = Box::pin(self.identify_first(&mut call.caller, waits)).await;
            time_authorization(call);
            call.permit = self.authorize(call, &call.who).await?;
        }
        Ok(())
    }
}

/// Whether a call that reads no keys needs no quorum.
fn is_local(method: Method, request: &Bytes) -> bool {
    match method {
        Method::Status | Method::HealthCheck | Method::HealthList => true,
        Method::MemberList => {
            decode::<pb::MemberListRequest>(request.clone()).is_ok_and(|list| !list.linearizable)
        }
        _ => false,
    }
}
