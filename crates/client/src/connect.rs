//! Chooses an endpoint. One that accepts a connection may be a member that is still starting, a
//! process that is paused, or another cluster. It therefore counts as ready only once it has
//! responded as the client's cluster, and has accepted its credentials.
//!
//! The endpoints are tried in order, but an attempt does not end when the next one begins, so a slow
//! link is never abandoned (as in RFC 8305):
//!
//! ```text
//! a   dial ─▶ greet ───────────── no response ─────────────▶
//! b                  a's share of dial_timeout is over ─▶ dial ─▶ greet ─▶ log in ─▶ ready
//! ```

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::task::Poll;

use cored_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse, StatusRequest};
use cored_proto::grpc::health::v1::HealthCheckRequest;
use futures_lite::future::or;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::connection::{ASKS_STANDBY, Connection};
use super::transport::{Dialer, until_avoided};
use super::{Call as _, Client, Credentials, Error, RETRY_DELAY, unary};

/// Needs no credentials and no quorum, in cored as in etcd.
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";

/// A connection that is ready for calls.
#[derive(Clone)]
pub(super) struct Login {
    pub(super) connection: Connection,
    pub(super) token: Option<String>,
}

/// What the attempts of one [`Client::connect_any`] know about each other.
struct Race {
    /// How many endpoints have failed at least once, or have no leader.
    passed: watch::Sender<usize>,
    /// The last error of each endpoint, in the order in which they are tried.
    errors: RefCell<Vec<Option<Error>>>,
    /// Whether the cluster was known before. A rejection then need not come from it.
    was_pinned: bool,
}

impl Client {
    /// Returns the first endpoint that is ready, and makes it the current one.
    pub(super) async fn connect_any(&self, deadline: Instant) -> Result<Login, Error> {
        let count = self.settings.endpoints.len();
        let first = self.next.get();
        let mut order: Vec<usize> = (first..first + count).map(|index| index % count).collect();
        order.sort_by_key(|index| self.is_avoided(*index));
        let race = Race {
            passed: watch::Sender::new(0),
            errors: RefCell::new(order.iter().map(|_| None).collect()),
            was_pinned: self.has_met_cluster(),
        };
        let start = |(place, index): (usize, &usize)| Box::pin(self.attempt(&race, place, *index));
        let mut attempts: Vec<_> = order.iter().enumerate().map(start).collect();
        let first_result = poll_fn(|cx| {
            for attempt in &mut attempts {
                if let Poll::Ready(result) = attempt.as_mut().poll(cx) {
                    return Poll::Ready(result);
                }
            }
            Poll::Pending
        });
        if let Ok(result) = timeout_at(deadline, first_result).await {
            return result;
        }
        let mut last = None;
        for (index, error) in order.iter().zip(race.errors.take()) {
            if let Some(error) = error {
                last = Some((self.settings.endpoints[*index].clone(), Box::new(error)));
            }
        }
        Err(Error::Deadline { last })
    }

    /// Connects to the endpoint `index` until it is ready, because its member may still be starting.
    /// `place` endpoints come before it. Fails if no attempt can succeed.
    async fn attempt(&self, race: &Race, place: usize, index: usize) -> Result<Login, Error> {
        let settings = &self.settings;
        let count = settings.endpoints.len();
        let share = settings.dial_timeout.min(settings.command_timeout) / count as u32;
        let mut passed = race.passed.subscribe();
        let _ = timeout(share * place as u32, passed.wait_for(|passed| *passed >= place)).await;
        let mut has_passed = false;
        let mut pass = || {
            if !std::mem::replace(&mut has_passed, true) {
                race.passed.send_modify(|passed| *passed += 1);
            }
        };
        loop {
            let avoided = async {
                until_avoided(self.avoided.clone(), index).await;
                Err(Error::Silent)
            };
            let connected = async {
                let mut connection = self.dial(index).await?;
                let greeted = timeout(settings.command_timeout, greet(&mut connection)).await;
                if !greeted.map_err(|_| Error::Silent)?? {
                    // A member without a leader serves only some calls, so it is the last choice.
                    pass();
                    let all_passed = passed.wait_for(|passed| *passed >= count);
                    let _ = timeout(settings.dial_timeout, all_passed).await;
                }
                self.log_in(connection).await
            };
            let error = match or(avoided, connected).await {
                Ok(login) => {
                    self.next.set(index);
                    return Ok(login);
                }
                Err(error) => error,
            };
            {
                let mut errors = race.errors.borrow_mut();
                errors[place] = None;
                let is_rejection =
                    |it: &&Option<Error>| it.as_ref().is_some_and(|error| !error.is_outage());
                let have_others_rejected = errors.iter().filter(is_rejection).count() + 1 == count;
                let is_of_cluster =
                    !race.was_pinned && !matches!(error, Error::OtherCluster { .. });
                if !error.is_outage() && (have_others_rejected || is_of_cluster) {
                    return Err(error);
                }
                errors[place] = Some(error);
                if settings.fails_if_closed && !race.was_pinned && errors.iter().all(is_closed) {
                    let text = format!("connection refused at {}", settings.endpoints.join(", "));
                    return Err(io::Error::new(io::ErrorKind::ConnectionRefused, text).into());
                }
            }
            pass();
            sleep(RETRY_DELAY).await;
        }
    }

    /// Connects to the first endpoint, once.
    pub(super) async fn connect_first(&self) -> Result<Login, Error> {
        let mut connection = self.dial(0).await?;
        greet(&mut connection).await?;
        self.log_in(connection).await
    }

    pub(super) async fn dial(&self, index: usize) -> Result<Connection, Error> {
        let dialer = Dialer {
            endpoint: self.endpoint(&self.settings.endpoints[index])?,
            settings: self.settings.clone(),
            window_bytes: self.window_bytes,
            avoided: self.avoided.clone(),
            index,
        };
        Connection::open(dialer, &self.pin).await
    }

    /// Gets a token, and checks the cluster ID of a server that has not stated its identity.
    pub(super) async fn log_in(&self, mut connection: Connection) -> Result<Login, Error> {
        let token = self.authenticate(&connection).await?;
        if !connection.states_identity {
            let mut stream = connection.start(StatusRequest::PATH, token.as_deref()).await?;
            match unary(&mut stream, &StatusRequest {}, usize::MAX).await {
                Ok(status) => {
                    let cluster_id = status.header.unwrap_or_default().cluster_id;
                    self.pin.check(self.pin.get().unstated(cluster_id))?;
                }
                // This user may not ask, so the first response has to tell.
                Err(error @ Error::Status { .. }) if !error.is_proxy_failure() => {}
                Err(error) => return Err(error),
            }
            connection.checks_headers = true;
        }
        Ok(Login { connection, token })
    }

    async fn authenticate(&self, connection: &Connection) -> Result<Option<String>, Error> {
        let settings = &self.settings;
        let Some(Credentials { name, password }) = settings.credentials.clone() else {
            return Ok(settings.token.clone());
        };
        let metadata = settings.logs_in_at_standby.then_some(ASKS_STANDBY).into_iter();
        let mut stream = connection.start_with(AuthenticateRequest::PATH, metadata).await?;
        let request = AuthenticateRequest { name, password };
        match unary(&mut stream, &request, settings.send_bytes_max).await {
            Ok(AuthenticateResponse { token, .. }) => Ok(Some(token)),
            // The cluster has authentication disabled, so no token is needed.
            Err(Error::Status { message, .. })
                if message == "etcdserver: authentication is not enabled" =>
            {
                Ok(None)
            }
            Err(error @ Error::Status { .. }) => Err(Error::Authentication(Box::new(error))),
            Err(error) => Err(error),
        }
    }
}

fn is_closed(error: &Option<Error>) -> bool {
    matches!(error, Some(Error::Connect(cause)) if cause.kind() == io::ErrorKind::ConnectionRefused)
}

/// Makes the first call of a connection, to which any status of a member is a response. It comes before the
/// login, so that another cored gets no password. Returns whether the member has a leader.
async fn greet(connection: &mut Connection) -> Result<bool, Error> {
    let metadata = [("hasleader", "true")].into_iter();
    let mut stream = connection.start_with(HEALTH_CHECK, metadata).await?;
    let request = HealthCheckRequest::default().encode_to_vec();
    let response = stream.only_encoded(&request, 1 << 10).await;
    connection.states_identity = stream.has_stated_identity();
    match response {
        Ok(_) => Ok(true),
        Err(error @ Error::Status { .. }) if !error.is_proxy_failure() => Ok(!error.is_transient()),
        Err(error) => Err(error),
    }
}
