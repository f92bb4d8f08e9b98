//! Limits how many clients of one thread connect at the same time.
//!
//! Handshakes that run together share the thread's CPU. With enough of them, all exceed their timeout
//! and start again, and none ever completes.

use std::rc::Rc;

use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::connect::Login;
use super::{Client, Error};

/// Shared by the clients that take turns, in the order of their arrival.
#[derive(Clone)]
pub struct Turns(Rc<Semaphore>);

impl Turns {
    pub fn new(count: usize) -> Turns {
        Turns(Rc::new(Semaphore::new(count)))
    }
}

impl Client {
    /// Connects only while it has one of `turns`.
    pub fn taking(self, turns: &Turns) -> Client {
        Client { turns: Some(turns.clone()), ..self }
    }

    pub(super) async fn connect_in_turn(&self, deadline: Instant) -> Result<Login, Error> {
        let Some(Turns(turns)) = &self.turns else { return self.connect_any(deadline).await };
        let turn = timeout_at(deadline, turns.acquire()).await;
        let _turn = turn.map_err(|_| Error::Deadline { last: None })?;
        // In a long queue, every turn would otherwise begin too late to succeed.
        self.connect_any(deadline.max(Instant::now() + self.settings.dial_timeout)).await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_lite::future::poll_once;
    use tokio::net::TcpListener;
    use tokio::task::spawn_local;

    use super::*;
    use crate::Settings;

    #[test]
    fn a_client_dials_only_once_another_has_ended_its_turn() {
        crate::runtime().expect("a runtime").block_on(async {
            let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let settings = Settings {
                endpoints: vec![silent.local_addr().expect("an address").to_string()],
                dial_timeout: Duration::from_secs(3600),
                command_timeout: Duration::from_secs(3600),
                ..Settings::default()
            };
            let turns = Turns::new(2);
            let start = |_| {
                let client = Client::new(settings.clone()).taking(&turns);
                spawn_local(async move { client.open("/a").await.is_ok() })
            };
            let calls = [0, 1, 2].map(start);
            let _accepted = [silent.accept().await, silent.accept().await];
            assert!(poll_once(silent.accept()).await.is_none());
            calls[0].abort();
            silent.accept().await.expect("the third client");
        });
    }
}
