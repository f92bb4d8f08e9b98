//! Finds out which endpoints of the source are usable.
//!
//! A member that has lost its peers keeps its connections, and its watches just fall silent. Only a
//! linearizable read proves that an endpoint is up to date, so each one is probed with those.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use cored_proto::call;
use cored_proto::call::{Call, ClusterIdentity, Down, Reason};
use futures_lite::future::or;

use super::{Environment, Error, Remote, all, until};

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
    /// For each endpoint, whether its connections must be closed, because another is better or it
    /// belongs to another cluster.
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

/// What the probes of one endpoint have found.
#[derive(Clone, Default)]
struct Health {
    works: bool,
    since: Duration,
    /// Why the last completed probe failed.
    problem: Option<String>,
    /// The other cluster that responds there.
    foreign: Option<ClusterIdentity>,
}

/// The source, as the replicator uses it: waiting for it fails as soon as it is lost.
pub(super) struct Source<'a, E> {
    pub(super) environment: &'a E,
    endpoints: &'a [String],
    health: RefCell<Vec<Health>>,
    state: RefCell<SourceState>,
}

impl<E: Environment> Remote for Source<'_, E> {
    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, Error> {
        self.unless_lost(self.environment.call(request)).await
    }
}

impl<'a, E: Environment> Source<'a, E> {
    pub(super) fn new(environment: &'a E, endpoints: &'a [String]) -> Source<'a, E> {
        let health = Health { since: environment.now(), ..Health::default() };
        let health = vec![health; endpoints.len()].into();
        Source { environment, endpoints, health, state: RefCell::default() }
    }

    pub(super) fn state(&self) -> SourceState {
        self.state.borrow().clone()
    }

    /// One line for each endpoint that fails.
    pub(super) fn problems(&self) -> Vec<String> {
        let line = |(url, health): (&String, &Health)| match &health.problem {
            None if health.works => None,
            problem => {
                Some(format!("{url} {}", problem.as_deref().unwrap_or("is slow to respond")))
            }
        };
        self.endpoints.iter().zip(&*self.health.borrow()).filter_map(line).collect()
    }

    pub(super) async fn unless_lost<T>(
        &self,
        work: impl Future<Output = Result<T, impl Into<Error>>>,
    ) -> Result<T, Error> {
        let lost = poll_fn(|_| {
            if self.state.borrow().is_lost { Poll::Ready(Err(self.loss())) } else { Poll::Pending }
        });
        or(lost, async { work.await.map_err(Into::into) }).await
    }

    fn loss(&self) -> Error {
        let health = self.health.borrow();
        // While any endpoint is silent, the source may come back there.
        let are_all_foreign = health.iter().all(|endpoint| endpoint.foreign.is_some());
        match health[0].foreign {
            Some(found) if are_all_foreign => Error::Diverged(format!(
                "{}; was it restored or replaced?",
                call::Error::OtherCluster { expected: self.environment.pinned(), found }
            )),
            _ => Error::SourceLost(self.problems().join("; ")),
        }
    }

    /// Probes all endpoints. Never completes.
    pub(super) async fn monitor(&self) {
        all((0..self.endpoints.len()).map(|index| self.monitor_endpoint(index))).await;
    }

    async fn monitor_endpoint(&self, index: usize) {
        let environment = self.environment;
        loop {
            let began = environment.now();
            let mut probe = pin!(environment.identify(&self.endpoints[index]));
            let mut deadline = began + PROBE_TIMEOUT;
            let (found, outcome) = loop {
                match until(environment, deadline, probe.as_mut()).await {
                    Some(outcome) => break outcome,
                    None => self.note(index, false),
                }
                deadline = environment.now() + PROBE_INTERVAL;
            };
            let expected = environment.pinned();
            let found = found.or(expected.unstated(0));
            let (works, foreign, problem) = match outcome {
                _ if expected.contradicts(found) => {
                    (false, Some(found), Some(format!("belongs to another cluster, {found}")))
                }
                Ok(_) | Err(Down::Rejected(Reason::Credentials, _)) if !expected.admits(found) => {
                    (false, None, Some("does not state an incarnation ID".to_owned()))
                }
                Ok(header) => {
                    self.confirm(began, header.revision);
                    let mut state = self.state.borrow_mut();
                    state.term = header.raft_term.max(state.term);
                    (true, None, None)
                }
                // An endpoint that rejects this member's credentials can still serve proxied calls.
                Err(down) => {
                    let works = matches!(down, Down::Rejected(Reason::Credentials, _));
                    (works, None, Some(down.to_string()))
                }
            };
            {
                let health = &mut self.health.borrow_mut()[index];
                if problem != health.problem
                    && let Some(problem) = &problem
                {
                    tracing::warn!(
                        endpoint = self.endpoints[index],
                        problem,
                        "an endpoint of the source fails"
                    );
                }
                health.foreign = foreign;
                health.problem = problem;
            }
            self.note(index, works);
            environment.sleep_until(began + PROBE_INTERVAL).await;
        }
    }

    /// Notes that a linearizable read, which `began` then, has returned `revision`.
    pub(super) fn confirm(&self, began: Duration, revision: i64) {
        let mut state = self.state.borrow_mut();
        state.confirmed = Some((began, revision)).max(state.confirmed);
    }

    fn note(&self, index: usize, works: bool) {
        let now = self.environment.now();
        let mut health = self.health.borrow_mut();
        if health[index].works != works {
            health[index].works = works;
            health[index].since = now;
        }
        let has_better = health.iter().any(|it| it.works && now >= it.since + RECOVERY_TIME);
        let mut state = self.state.borrow_mut();
        state.avoided =
            health.iter().map(|it| it.foreign.is_some() || !it.works && has_better).collect();
        state.is_lost = health.iter().all(|it| !it.works && now >= it.since + LOST_AFTER);
        self.environment.publish(&state);
    }
}
