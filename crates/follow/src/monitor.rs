//! Finds out which endpoints of the source are usable.
//!
//! A member that has lost its peers keeps its connections, and its watches just fall silent. Only a
//! linearizable read proves that an endpoint is up to date, so each one is probed with those.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use cored_net::client::{self, Call, revisions};
use cored_proto::etcdserverpb as pb;
use futures_lite::future::or;

use super::{Environment, Error, until};

const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// An endpoint fails if a probe takes this long. The probe goes on, and may still succeed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A failed endpoint is avoided once another has worked for this long. After an election at the
/// source, they do not all recover at the same moment.
const RECOVERY_TIME: Duration = Duration::from_millis(200);

/// The source is lost once all endpoints have been failing for this long, which outlasts an election.
const LOST_AFTER: Duration = Duration::from_secs(2);

/// The source's revision is unknown this long after a quorum has confirmed it.
const CONFIRMATION_LIFETIME: Duration = Duration::from_secs(2);

/// What a member knows about the source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceState {
    /// For each endpoint, whether its connections must be closed in favor of another's.
    pub avoided: Vec<bool>,
    pub is_lost: bool,
    /// The time at which a quorum of the source last confirmed its revision, and that revision.
    pub confirmed: Option<(Duration, i64)>,
    /// The source's latest Raft term, or 0 if it is unknown.
    pub term: u64,
}

impl SourceState {
    /// The source's revision, if a quorum has confirmed it recently.
    pub fn revision(&self, now: Duration) -> Option<i64> {
        self.confirmed
            .filter(|(at, _)| now < *at + CONFIRMATION_LIFETIME)
            .map(|(_, revision)| revision)
    }
}

/// Whether an endpoint works, and since when.
#[derive(Clone, Copy)]
struct Health {
    works: bool,
    since: Duration,
}

/// The source, as the replicator uses it: waiting for it fails as soon as it is lost.
pub(super) struct Source<'a, E> {
    pub(super) environment: &'a E,
    endpoints: &'a [String],
    health: RefCell<Vec<Health>>,
    state: RefCell<SourceState>,
    /// The source's cluster ID, once it has responded.
    pub(super) cluster_id: Cell<Option<u64>>,
}

impl<'a, E: Environment> Source<'a, E> {
    pub(super) fn new(environment: &'a E, endpoints: &'a [String]) -> Source<'a, E> {
        let health =
            vec![Health { works: false, since: environment.now() }; endpoints.len()].into();
        Source {
            environment,
            endpoints,
            health,
            state: RefCell::default(),
            cluster_id: Cell::new(None),
        }
    }

    pub(super) fn state(&self) -> SourceState {
        self.state.borrow().clone()
    }

    pub(super) fn failing_endpoints(&self) -> Vec<&'a String> {
        let health = self.health.borrow();
        self.endpoints
            .iter()
            .zip(&*health)
            .filter(|(_, it)| !it.works)
            .map(|(url, _)| url)
            .collect()
    }

    pub(super) async fn call<C: Call>(&self, request: &C) -> Result<C::Response, Error> {
        self.unless_lost(self.environment.call(request)).await
    }

    pub(super) async fn unless_lost<T>(
        &self,
        work: impl Future<Output = Result<T, impl Into<Error>>>,
    ) -> Result<T, Error> {
        let lost = poll_fn(|_| match self.state.borrow().is_lost {
            true => Poll::Ready(Err(Error::SourceLost)),
            false => Poll::Pending,
        });
        or(lost, async { work.await.map_err(Into::into) }).await
    }

    /// Reads the source's latest revision, linearizably.
    pub(super) async fn revision(&self) -> Result<i64, Error> {
        let began = self.environment.now();
        let header = self.call(&revisions::read_at(0)).await?.header.unwrap_or_default();
        self.confirm(began, &header);
        Ok(header.revision)
    }

    /// Probes all endpoints. Never completes.
    pub(super) async fn monitor(&self) {
        first((0..self.endpoints.len()).map(|index| self.monitor_endpoint(index))).await;
    }

    async fn monitor_endpoint(&self, index: usize) {
        let environment = self.environment;
        loop {
            let (began, request) = (environment.now(), revisions::read_at(0));
            let mut call = pin!(environment.call_at(&self.endpoints[index], &request));
            let mut deadline = began + PROBE_TIMEOUT;
            let response = loop {
                match until(environment, deadline, call.as_mut()).await {
                    Some(response) => break response,
                    None => self.note(index, false),
                }
                deadline = environment.now() + PROBE_INTERVAL;
            };
            if let Ok(pb::RangeResponse { header: Some(header), .. }) = &response {
                self.confirm(began, header);
            }
            // An endpoint that rejects this member's credentials can still serve proxied calls.
            self.note(index, response.as_ref().map_or_else(is_denial, |_| true));
            environment.sleep_until(began + PROBE_INTERVAL).await;
        }
    }

    fn confirm(&self, began: Duration, header: &pb::ResponseHeader) {
        self.cluster_id.set(Some(header.cluster_id));
        let mut state = self.state.borrow_mut();
        state.confirmed = Some((began, header.revision)).max(state.confirmed);
        state.term = header.raft_term.max(state.term);
    }

    fn note(&self, index: usize, works: bool) {
        let (now, mut health) = (self.environment.now(), self.health.borrow_mut());
        if health[index].works != works {
            health[index] = Health { works, since: now };
            if !works {
                tracing::warn!(
                    endpoint = self.endpoints[index],
                    "an endpoint of the source is unreachable or has no quorum"
                );
            }
        }
        let has_better = health.iter().any(|it| it.works && now >= it.since + RECOVERY_TIME);
        let mut state = self.state.borrow_mut();
        state.avoided = health.iter().map(|it| !it.works && has_better).collect();
        state.is_lost = health.iter().all(|it| !it.works && now >= it.since + LOST_AFTER);
        self.environment.publish(&state);
    }

    /// Probes `urls` until `deadline`. Returns the first at which the source may still accept writes.
    pub(super) async fn find_serving<'u>(
        &self,
        urls: &'u [String],
        deadline: Duration,
    ) -> Option<&'u String> {
        let environment = self.environment;
        let is_source = |id: u64| self.cluster_id.get().is_none_or(|source| source == id);
        let serves = async |url: &'u String| loop {
            let began = environment.now();
            match environment.call_at(url, &revisions::read_at(0)).await {
                Ok(response) if is_source(response.header.unwrap_or_default().cluster_id) => {
                    return url;
                }
                Err(error) if is_denial(&error) => return url,
                _ => environment.sleep_until(began + PROBE_INTERVAL).await,
            }
        };
        until(environment, deadline, first(urls.iter().map(&serves))).await
    }
}

/// Whether a running server has rejected the call, which says nothing about its quorum.
fn is_denial(error: &client::Error) -> bool {
    use client::Error::{Authentication, Status};
    /// The gRPC codes for an invalid argument, a denied permission and a missing authentication.
    const DENIALS: [u32; 3] = [3, 7, 16];
    match error {
        Authentication(error) => is_denial(error),
        Status { code, .. } => DENIALS.contains(code),
        _ => false,
    }
}

/// Runs all of `work` concurrently, until one completes.
async fn first<F: Future>(work: impl Iterator<Item = F>) -> F::Output {
    let mut all: Vec<Pin<Box<F>>> = work.map(Box::pin).collect();
    poll_fn(|cx| {
        all.iter_mut().map(|it| it.as_mut().poll(cx)).find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
    .await
}
