//! While this cluster follows another one, that cluster answers the calls of clients. So clients can move here before it
//! takes over, and notice nothing of that:
//!
//! ```text
//! a write that the source refuses, because this cluster is taking over    waits, and is then carried out here
//! a read, if this cluster has taken over meanwhile                        is repeated here
//! Lock and Campaign, which wait                                           go on here
//! a stream                                                                ends; clients continue it with another one
//! ```
//!
//! What concerns members (`Cluster`, health) is answered here. So are serializable reads and watches, with
//! `--follow-reads local`: then they go on if the other cluster is lost.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use cored_proto::{METHODS, Method, etcdserverpb as pb};
use futures_lite::future::or;
use prost::Message as _;

use super::guard::Who;
use super::status::{Code, Status};
use super::stream::{Requests, Responses};
use super::{Api, Caller, Response};
use crate::auth::Permit;
use crate::follow::Source;
use crate::request::{Error, ReadLimits, Request};
use crate::txn::cost;

/// Time between two attempts of a write that the source refuses.
const AGAIN: Duration = Duration::from_millis(5);

/// After so many attempts the client gets the error. Taking over takes less time.
const ATTEMPTS_MAX: usize = 2400;

impl Api {
    /// The cluster that this one follows now.
    fn followed(&self) -> Option<&Source> {
        self.settings.source.as_deref().filter(|_| self.queue.follows())
    }

    /// The cluster that answers this call, if it is not this one. `request` is empty for a streaming call.
    pub(super) fn source_for(
        &self,
        method: &Method,
        caller: &Caller,
        request: &Bytes,
    ) -> Option<&Source> {
        let source = self.followed()?;
        let is_own = matches!(method.service, "etcdserverpb.Cluster" | "grpc.health.v1.Health")
            || self.settings.follow_reads_locally && self.can_read(method, caller, request);
        (!is_own).then_some(source)
    }

    /// Whether a call only needs data that this member has, even if they are older than those of the source. Most tokens
    /// are only known there.
    fn can_read(&self, method: &Method, caller: &Caller, request: &Bytes) -> bool {
        let request = request.clone();
        let may_be_old = match method.name {
            "Watch" => true,
            "Range" => pb::RangeRequest::decode(request).is_ok_and(|range| range.serializable),
            "Txn" => pb::TxnRequest::decode(request).is_ok_and(|txn| cost::is_serializable(&txn)),
            _ => false,
        };
        let is_known = || matches!(self.identify(caller), Who::User(_));
        may_be_old && (!self.queue.auth().is_enabled() || is_known())
    }

    /// Passes a unary call on. `None` if this cluster must answer it.
    pub(super) async fn pass(
        &self,
        source: &Source,
        method: &'static Method,
        caller: &Caller,
        request: &Bytes,
    ) -> Option<Result<Response, Status>> {
        let bytes = match method.name {
            "Range" | "Txn" | "DeleteRange" => ReadLimits::RANGE.bytes,
            _ => 0,
        };
        let held = caller.memory.hold(bytes, request.len()).await;
        let held = match held {
            Ok(held) => held,
            Err(status) => return Some(Err(status)),
        };
        let waits = matches!(method.name, "Lock" | "Campaign");
        let is_read = only_reads(method, request);
        for _ in 0..ATTEMPTS_MAX {
            let answer = async { Some(source.ask(method, caller, request.clone(), is_read).await) };
            let taken_over = async {
                match waits {
                    true => self.queue.followed().await,
                    false => std::future::pending().await,
                }
                None
            };
            let answer = or(pin!(answer), pin!(taken_over)).await?;
            match answer {
                Err(status) if status.message == Status::CORRUPT.message => {
                    or(self.queue.followed(), (self.settings.sleep)(AGAIN)).await;
                    if !self.queue.follows() {
                        return None;
                    }
                }
                // An operator of a cluster whose source is lost must be able to log in.
                Err(status)
                    if method.name == "Authenticate" && status.code == Code::Unavailable =>
                {
                    return None;
                }
                answer => {
                    // The source does not refuse changes of users while this cluster takes over.
                    let is_unsure = is_read || changes_users(method);
                    if is_unsure && answer.is_ok() {
                        match self.still_follows().await {
                            Ok(true) => {}
                            Ok(false) => return None,
                            Err(status) => return Some(Err(status)),
                        }
                    }
                    return Some(answer.map(|message| Response::whole(message, held)));
                }
            }
        }
        Some(Err(Status::CORRUPT))
    }

    /// Whether this cluster followed when this function was called. Another member may have taken over without this one
    /// knowing it, so the leader must confirm it.
    async fn still_follows(&self) -> Result<bool, Status> {
        while self.queue.follows() && !self.queue.is_alone() {
            match self.queue.ask(Permit::MEMBER, Request::ReadIndex).await {
                // This member has led until now. The next leader knows it.
                Err(Error::LeaderChanged) => {}
                confirmed => {
                    confirmed?;
                    break;
                }
            }
        }
        Ok(self.queue.follows())
    }

    /// Passes the messages of a streaming call on, until this cluster takes over.
    pub(super) async fn pass_stream(
        &self,
        source: &Source,
        method: &'static Method,
        caller: &Caller,
        mut requests: Requests,
        responses: &Responses,
    ) -> Result<(), Status> {
        let (input, mut output) = source.stream(method, caller);
        // The source goes on to renew leases that have ended here.
        let is_unsure = matches!(method.name, "LeaseKeepAlive" | "RangeStream");
        let ask = async {
            while let Some(request) = requests.next().await {
                if input.send(request?).await.is_err() {
                    break;
                }
            }
            drop(input);
            std::future::pending::<Result<(), Status>>().await
        };
        let answer = async {
            while let Some(message) = output.recv().await {
                let message = message?;
                if is_unsure && !self.still_follows().await? {
                    return Err(Status::STOPPED);
                }
                responses.push(message);
                if !responses.ready().await {
                    break;
                }
            }
            Ok(())
        };
        let taken_over = async {
            self.queue.followed().await;
            Err(Status::STOPPED)
        };
        let gone = async {
            responses.closed().await;
            Ok(())
        };
        or(or(gone, taken_over), or(answer, ask)).await
    }

    /// Reads, as a client would, if another cluster answers. Without a token, that may be refused.
    pub(super) async fn read_at_source(
        &self,
        range: &pb::RangeRequest,
    ) -> Option<Result<(), Status>> {
        let method = method("etcdserverpb.KV", "Range");
        let source = self.followed()?;
        let read = source.ask(method, &Caller::default(), range.encode_to_vec().into(), true).await;
        Some(match read {
            Err(status) if status.message == Status::USER_EMPTY.message => Ok(()),
            read => read.map(drop),
        })
    }

    /// Accepts a caller whom this cluster refuses, if the followed one permits it this method, which has an empty
    /// request. Tokens are those of that cluster. With `must_ask`, that one also decides about callers who are permitted
    /// here, unless it is lost.
    pub(super) async fn or_permitted_there(
        &self,
        caller: &Caller,
        (service, name): (&str, &str),
        permitted: Result<Permit, Status>,
        must_ask: bool,
    ) -> Result<(), Status> {
        let permitted = permitted.map(drop);
        let asks = permitted.is_err() || must_ask;
        let Some(source) = self.followed().filter(|_| asks) else { return permitted };
        match source.ask(method(service, name), caller, Bytes::new(), false).await {
            Err(status) if status.code == Code::Unavailable => permitted,
            answer => answer.map(drop),
        }
    }

    /// [`Api::or_permitted_there`] for the role root, which alone may list all users. If authentication is disabled here,
    /// the source decides: it may have enabled authentication since its users were copied.
    pub(super) async fn check_root_there(
        &self,
        caller: &Caller,
        permitted: Result<Permit, Status>,
    ) -> Result<(), Status> {
        let must_ask = !self.queue.auth().is_enabled();
        self.or_permitted_there(caller, ("etcdserverpb.Auth", "UserList"), permitted, must_ask)
            .await
    }
}

fn method(service: &str, name: &str) -> &'static Method {
    &METHODS[cored_proto::index(service, name).expect("a method of the API")]
}

/// Whether a call changes users or roles.
fn changes_users(method: &Method) -> bool {
    method.service == "etcdserverpb.Auth" && method.name != "Authenticate"
}

/// Whether a call changes no keys, so that it can be repeated.
fn only_reads(method: &Method, request: &Bytes) -> bool {
    match method.name {
        "Range" | "LeaseTimeToLive" | "LeaseLeases" | "Leader" => true,
        "Txn" => pb::TxnRequest::decode(request.clone()).is_ok_and(|txn| cost::only_reads(&txn)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::api::tests::double::World;

    /// Another member has taken over while this one, which led, was paused.
    #[test]
    fn a_replaced_leader_does_not_believe_that_it_follows() {
        let World { api, queue, .. } = World::new();
        queue.set_alone(false);
        queue.set_follows(true);
        let mut cx = Context::from_waker(Waker::noop());
        let mut answer = |error, follows| {
            let mut asked = pin!(api.still_follows());
            assert!(asked.as_mut().poll(&mut cx).is_pending());
            for (id, _) in queue.take().requests {
                queue.deliver(id, Err(error));
            }
            queue.set_follows(follows);
            asked.as_mut().poll(&mut cx)
        };
        assert_eq!(answer(Error::LeaderChanged, true), Poll::Pending, "it asks the next leader");
        assert_eq!(answer(Error::Timeout, true), Poll::Ready(Err(Status::TIMEOUT)));
        assert_eq!(answer(Error::LeaderChanged, false), Poll::Ready(Ok(false)));
    }
}
