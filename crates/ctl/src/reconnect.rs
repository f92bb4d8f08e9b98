//! How a long-running command outlasts an outage of the cluster that it has met.
//!
//! The client chooses the next endpoint and logs in again, and [`Outage`] sets the pace. This adds the
//! waiting and the warnings. A command that has a deadline drops the future when that has passed.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, sleep};

use crate::client::{Client, Error, Outage, Stream};
use crate::failure::Failure;

/// Concurrent calls can share one, so that an outage is reported once.
pub struct Reconnect {
    pub client: Rc<Client>,
    patience: Patience,
    outage: RefCell<Outage>,
}

enum Patience {
    /// With the beginning of its warnings.
    Endless(&'static str),
    /// With the time of the outage's first failure.
    CommandTimeout(Cell<Option<Instant>>),
}

impl Reconnect {
    /// Never gives up. `problem` begins the warning for each new reason.
    pub fn new(client: &Rc<Client>, problem: &'static str) -> Reconnect {
        let patience = Patience::Endless(problem);
        Reconnect { client: Rc::clone(client), patience, outage: RefCell::default() }
    }

    /// Returns the error once an outage has lasted for `--command-timeout`, and does not warn.
    pub fn within_command_timeout(client: &Rc<Client>) -> Reconnect {
        let patience = Patience::CommandTimeout(Cell::default());
        Reconnect { client: Rc::clone(client), patience, outage: RefCell::default() }
    }

    /// Repeats `attempt`, which must be idempotent, until it succeeds or is rejected.
    pub async fn retry<T>(
        &self,
        mut attempt: impl AsyncFnMut() -> Result<T, Error>,
    ) -> Result<T, Error> {
        loop {
            match attempt().await {
                Ok(done) => {
                    self.note_success();
                    return Ok(done);
                }
                Err(error) => sleep(self.delay_after(error)?).await,
            }
        }
    }

    /// Waits before the next attempt, for a caller that decides by itself what to retry.
    pub async fn pause(&self, failure: &Failure) {
        sleep(self.note_failure(failure)).await;
    }

    pub fn note_success(&self) {
        self.outage.borrow_mut().note_success();
        if let Patience::CommandTimeout(since) = &self.patience {
            since.set(None);
        }
    }

    /// Returns the delay before the next attempt, or `error` if there must be none.
    fn delay_after(&self, error: Error) -> Result<Duration, Error> {
        let client = &self.client;
        // If no server has ever responded, the endpoints are probably wrong.
        if !client.has_met_cluster() || !error.is_outage() && !client.needs_login(&error) {
            return Err(error);
        }
        if let Patience::CommandTimeout(since) = &self.patience {
            let began = since.get().unwrap_or_else(Instant::now);
            since.set(Some(began));
            if began.elapsed() >= client.settings().command_timeout {
                return Err(error);
            }
        }
        Ok(self.note_failure(&error.into()))
    }

    fn note_failure(&self, failure: &Failure) -> Duration {
        let reason = failure.advice().unwrap_or_else(|| failure.to_string());
        let retry = self.outage.borrow_mut().note_failure(&reason);
        if let Patience::Endless(problem) = self.patience
            && retry.is_new
        {
            eprintln!("Warning: {problem}: {}; retrying", reason.trim_end_matches('.'));
        }
        retry.delay
    }
}

/// A streaming call that is opened again after an outage.
pub struct Resumable {
    reconnect: Rc<Reconnect>,
    path: &'static str,
    /// The encoded message with which each call begins, and whether it is the only one.
    first: Vec<u8>,
    is_only: bool,
    stream: Stream,
    /// Opens the successor of `stream`. It is kept here, so that reading is cancel safe.
    reopening: Option<Reopening>,
}

type Reopening = Pin<Box<dyn Future<Output = Result<Stream, Error>>>>;

impl Resumable {
    pub async fn open(
        reconnect: Reconnect,
        path: &'static str,
        first: &impl Message,
        is_only: bool,
    ) -> Result<Resumable, Error> {
        let mut stream = reconnect.retry(async || reconnect.client.open(path).await).await?;
        let first = first.encode_to_vec();
        stream.send_encoded(&first, is_only);
        let reconnect = Rc::new(reconnect);
        Ok(Resumable { reconnect, path, first, is_only, stream, reopening: None })
    }

    /// Returns the next message, or `None` if the server has finished the call. Cancel safe.
    pub async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Error> {
        loop {
            if let Some(reopening) = &mut self.reopening {
                let opened = reopening.await;
                self.reopening = None;
                match opened {
                    Ok(stream) => self.stream = stream,
                    Err(error) => {
                        self.reopen(error)?;
                        continue;
                    }
                }
                self.stream.send_encoded(&self.first, self.is_only);
            }
            match self.stream.next().await {
                Ok(message) => return Ok(message),
                Err(error) => self.reopen(error)?,
            }
        }
    }

    /// Replaces the call, which has failed with `error`. Returns that if a new call would fail too.
    pub fn reopen(&mut self, error: Error) -> Result<(), Error> {
        let client = Rc::clone(&self.reconnect.client);
        client.note_failure(&self.stream, &error);
        let delay = self.reconnect.delay_after(error)?;
        let path = self.path;
        self.reopening = Some(Box::pin(async move {
            sleep(delay).await;
            client.open(path).await
        }));
        Ok(())
    }

    /// Notes that the call works, and that the next one must begin with `first`.
    pub fn resume_with(&mut self, first: &impl Message) {
        self.reconnect.note_success();
        self.first = first.encode_to_vec();
    }

    /// Sends a further message. It is lost if the call fails.
    pub fn send(&mut self, message: &impl Message) {
        if self.reopening.is_none() {
            self.stream.send(message, false);
        }
    }
}
