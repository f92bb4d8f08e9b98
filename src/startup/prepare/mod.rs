//! The first stage: everything that needs no data directory.

pub(super) mod io_methods;
mod probes;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::mpsc::{self, Receiver, Sender};

use cored_api::admission::audit::AuditLog;
use cored_api::auth::tokens::Issuer;
use cored_config::Config;
use cored_engine::memory::MemoryPlan;
use cored_frontend::StartupServer;

use super::auth;
use crate::failure::{Failure, system};
use crate::logging;
use crate::process::exit;
use crate::process::limits::{self, Machine};
use crate::process::signals;
use crate::shared::Event;
use io_methods::IoSetup;

pub(super) struct Prepared {
    pub audit: Option<Arc<AuditLog>>,
    pub issuer: Arc<Issuer>,
    pub plan: MemoryPlan,
    pub probes: StartupServer,
    pub io: IoSetup,
    pub machine: Machine,
    pub events: Events,
    pub config: Config,
}

/// The main thread's channel.
pub(super) struct Events {
    /// Until this is set, a signal exits the process immediately: startup can take arbitrarily long,
    /// and there is nothing to shut down yet.
    pub has_started: Arc<AtomicBool>,
    pub received: Receiver<Event>,
    pub sender: Sender<Event>,
}

pub(super) fn prepare(config: Config) -> Result<Prepared, Failure> {
    crate::tls::check_new_cluster(&config)?;
    let events = receive_signals()?;
    let machine = limits::check(config.cores)?;
    let io = IoSetup::choose(config.io, config.cores)?;
    // Replaying the logs may take minutes, and a port conflict should be reported immediately.
    let probes = probes::serve(&config)?;
    let plan = MemoryPlan::new(cored_os::memory_bytes(), config.cores);
    let issuer = Arc::new(auth::issuer(&config, &plan)?);
    let audit = logging::audit::open(&config).map_err(system("open the audit log"))?;
    Ok(Prepared { audit, issuer, plan, probes, io, machine, events, config })
}

fn receive_signals() -> Result<Events, Failure> {
    let (sender, received) = mpsc::channel();
    let has_started = Arc::new(AtomicBool::new(false));
    let events = sender.clone();
    let started = Arc::clone(&has_started);
    let receive = move |signal| {
        if started.load(SeqCst) {
            // The receiver is only dropped when the process exits.
            let _ = events.send(Event::Signal(signal));
            return;
        }
        tracing::info!(signal, "received signal during startup; exiting immediately");
        exit(0)
    };
    signals::watch(receive).map_err(system("start the signal thread"))?;
    Ok(Events { has_started, received, sender })
}
