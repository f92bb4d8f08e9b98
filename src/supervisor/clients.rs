//! Decides when the client listeners pass from the probes to the cores.

use std::sync::Arc;

use cored_frontend::{Acceptor, Incoming, StartupServer};
use cored_net::tls::Server;

use crate::failure::{Failure, system};
use crate::monitoring::conditions::startup::set_startup_step;
use crate::shared::Shared;

/// The threads that accept client connections.
pub(crate) struct Clients {
    acceptor: Acceptor,
    /// Has the listeners until the initial corruption check has passed.
    probes: Option<StartupServer>,
}

impl Clients {
    pub(crate) fn start(
        shared: &Shared,
        probes: StartupServer,
        tls: Option<Server>,
    ) -> Result<(Clients, Vec<Incoming>), Failure> {
        let cores = usize::from(shared.config.cores);
        let in_use = Arc::clone(&shared.order.activity().cores_in_use);
        let (acceptor, incoming) = Acceptor::start(tls, cores, in_use, &shared.limits)
            .map_err(system("start the threads for TLS handshakes"))?;
        let mut clients = Clients { acceptor, probes: Some(probes) };
        if shared.has_initial_corrupt_check {
            set_startup_step("comparing its data with that of the other members");
        } else {
            clients.accept()?;
        }
        Ok((clients, incoming))
    }

    /// Passes the listeners to the cores, unless the member is stopping.
    pub(super) fn accept(&mut self) -> Result<(), Failure> {
        let listeners = self.probes.take().map(StartupServer::finish).unwrap_or_default();
        let accepts = self.acceptor.accept_from(listeners);
        accepts.map_err(system("start a thread that accepts connections"))
    }

    pub(super) fn stop(&mut self) {
        self.probes = None;
        self.acceptor.stop();
    }
}
