//! Reaches a member that cannot be dialed, for example because its address has changed, or because of
//! a firewall. It is enough that it can dial this one.
//!
//! Each member keeps one *fallback connection* open to each peer. A peer whose own dial fails takes
//! that connection instead, and runs its usual handshake on it. The member then opens the next.
//!
//! ```text
//! b   dials a, as a fallback ─▶ waits ───────────────────▶ accepts ─▶ dials the next fallback
//! a             keeps it          its dial of b fails ─▶ sends its hello on the fallback
//! ```

use std::time::Instant;

use cored_handshake::Hello;
use parking_lot::{Condvar, Mutex};

use super::error::Error;
use super::socket::Connection;

/// The fallback connection from one peer.
#[derive(Debug, Default)]
pub(super) struct Fallback {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    connection: Option<Connection>,
    /// Set while the peer is replacing a fallback that was taken.
    expected_until: Option<Instant>,
    /// Whether the latest connection to the peer was made on a fallback. Each dial might take a timeout
    /// to fail, so fallbacks then come first.
    is_relied_on: bool,
}

impl Fallback {
    /// Keeps a connection whose hellos are verified, in place of any earlier one.
    pub(super) fn keep(&self, connection: Connection) {
        self.state.lock().connection = Some(connection);
        self.changed.notify_all();
    }

    /// Notes that a dial of the peer has succeeded.
    pub(super) fn note_dialed(&self) {
        self.state.lock().is_relied_on = false;
    }

    /// Whether the peer could not be dialed when it was last known to run.
    pub(super) fn is_relied_on(&self) -> bool {
        self.state.lock().is_relied_on
    }

    /// Exchanges hellos with the peer, by `dial` or on a fallback. If both fail, the error is that of `dial`.
    pub(super) fn connect_or(
        &self,
        own: &Hello,
        dial: impl FnOnce() -> Result<(Connection, Hello), Error>,
    ) -> Result<(Connection, Hello), Error> {
        if self.is_relied_on()
            && let Some(opened) = self.connect(own)
        {
            return Ok(opened);
        }
        dial().inspect(|_| self.note_dialed()).or_else(|error| self.connect(own).ok_or(error))
    }

    fn connect(&self, own: &Hello) -> Option<(Connection, Hello)> {
        let mut connection = self.take()?;
        if let Ok(theirs) = connection.exchange_hellos(own) {
            self.state.lock().is_relied_on = true;
            return Some((connection, theirs));
        }
        // The peer has probably exited, and nobody must wait before reporting that.
        self.state.lock().expected_until = None;
        self.changed.notify_all();
        None
    }

    /// Waits only for the successor of a fallback that was just taken.
    fn take(&self) -> Option<Connection> {
        let mut state = self.state.lock();
        loop {
            if let Some(mut connection) = state.connection.take() {
                state.expected_until = Some(connection.expect_hello());
                return Some(connection);
            }
            let left = state.expected_until?.checked_duration_since(Instant::now())?;
            self.changed.wait_for(&mut state, left);
        }
    }
}
