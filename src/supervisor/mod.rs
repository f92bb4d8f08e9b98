//! The main thread after startup: it waits for signals and for the cores' events, announces that the
//! member is ready, and shuts it down.

mod banner;
pub(crate) mod clients;

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use cored_config::Url;
use cored_disk::data_dir::DataDirectory;
use cored_disk::logs::EndRecorder;
use cored_engine::STOP_MS;
use cored_wal::disk::direct::IoBackend;

use crate::failure::{Failure, system};
use crate::logging;
use crate::monitoring::conditions::startup::end_startup;
use crate::process::restart::restart_process;
use crate::process::systemd;
use crate::shared::{Event, Shared};
use clients::Clients;

/// How long in-flight calls may continue during shutdown.
pub(crate) const GRACE: Duration = Duration::from_secs(5);

/// How long the cores have to drain and close their logs after `GRACE`: twice the time allowed for
/// the final checkpoint.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(2 * STOP_MS);

/// A member whose cores run.
pub(crate) struct Running {
    pub clients: Clients,
    pub shared: Arc<Shared>,
    pub end_recorder: EndRecorder,
    /// Locked until the member has stopped.
    pub _data_dir: DataDirectory,
    pub _log_io: IoBackend,
    pub received: Receiver<Event>,
}

/// Waits for the member to stop. A signal starts a graceful shutdown; a core's failure is returned
/// immediately.
pub(crate) fn supervise(mut member: Running) -> Result<(), Failure> {
    let Running { clients, shared, end_recorder, received, .. } = &mut member;
    let mut serving = 0;
    let mut keys = 0;
    let mut running = shared.config.cores;
    // Readiness needs one event per core, plus one for the initial corruption check.
    let expected = running + u16::from(shared.has_initial_corrupt_check);
    let mut deadline = StopDeadline::Never;
    let mut restarts = false;
    while running > 0 {
        let is_starting = serving < expected && !shared.shutdown.is_requested();
        match deadline.next(received) {
            Ok(Event::Rejected(by)) => {
                return Err(Failure::Replaced { by, path: shared.config.member_dir() });
            }
            Ok(Event::Removed) if was_removed_before(shared, is_starting) => {
                return Err(cored_disk::Error::Removed { path: shared.config.member_dir() }.into());
            }
            Ok(Event::Failed(failure) | Event::Compared(Err(failure))) => return Err(failure),
            Ok(event @ (Event::Serves { .. } | Event::Compared(Ok(())))) => {
                if let Event::Serves { keys: more } = event {
                    keys += more;
                } else {
                    clients.accept()?;
                    end_startup();
                }
                serving += 1;
                if serving == expected {
                    announce_readiness(shared, keys);
                }
            }
            Ok(event @ (Event::Signal(_) | Event::Removed | Event::Replaced))
                if !shared.shutdown.is_requested() =>
            {
                restarts = matches!(event, Event::Replaced);
                deadline = StopDeadline::Until(Instant::now() + GRACE + DRAIN_TIMEOUT);
                clients.stop();
                begin_shutdown(shared, &event);
            }
            Ok(Event::Removed | Event::Replaced) => {}
            Ok(Event::Signal(signal)) => {
                restarts = false;
                tracing::warn!(signal, "received another signal; stopping immediately");
                deadline = StopDeadline::Last(Instant::now() + DRAIN_TIMEOUT);
                shared.shutdown.force();
            }
            Ok(Event::Ended(core, Ok(()))) => {
                tracing::debug!(core = core.0, "a core has stopped");
                running -= 1;
            }
            Ok(Event::Ended(_, Err(failure))) => return Err(failure),
            Err(RecvTimeoutError::Timeout) if matches!(deadline, StopDeadline::Last(_)) => {
                return Err(system("stop the cores")(io::ErrorKind::TimedOut.into()));
            }
            Err(RecvTimeoutError::Timeout) => {
                tracing::warn!("the cores did not drain in time; stopping immediately");
                deadline = StopDeadline::Last(Instant::now() + DRAIN_TIMEOUT);
                shared.shutdown.force();
            }
            // Every core sends `Ended` before it drops its sender.
            Err(RecvTimeoutError::Disconnected) => unreachable!("{running} cores sent no `Ended`"),
        }
    }
    end_recorder.finish();
    tracing::info!(data_dir = %shared.config.data_dir.display(), "closed the member");
    if restarts {
        return Err(restart_process(None));
    }
    Ok(())
}

/// Whether its log already had the removal, or it was removed while it was down and whoever has started
/// it wants it back.
fn was_removed_before(shared: &Shared, is_starting: bool) -> bool {
    shared.members.own().is_none() && !shared.shutdown.is_requested()
        || is_starting && shared.config.has_auto_membership
}

/// Also prints the banner on a terminal, and warns about client URLs that are open to the network.
fn announce_readiness(shared: &Shared, keys: usize) {
    let Shared { config, io, order, .. } = shared;
    tracing::info!(revision = order.watermark().0, keys, "serving the data");
    if logging::is_human_readable(&config.log) {
        logging::print_stderr(&banner::text(config, *io));
    }
    let is_open = |url: &&Url| {
        !config.client_tls.guards(url)
            && url.address().is_some_and(|address| !address.ip().is_loopback())
    };
    for url in
        config.listen_client_urls.iter().chain(&config.listen_client_http_urls).filter(is_open)
    {
        tracing::warn!(%url, "anyone who can reach this address can read and write everything, unless authentication is enabled");
    }
    tracing::info!("ready to serve client requests");
    systemd::notify("READY=1");
}

/// Starts a graceful shutdown in response to `event`.
fn begin_shutdown(shared: &Shared, event: &Event) {
    match event {
        Event::Signal(signal) => tracing::info!(signal, "received signal; shutting down"),
        Event::Replaced => tracing::info!("the checkpoint was replaced; restarting"),
        // etcd's message, for which Bitnami's start script waits.
        _ => tracing::warn!(
            "the member has been permanently removed from the cluster; shutting down"
        ),
    }
    if !matches!(event, Event::Replaced) {
        systemd::notify("STOPPING=1");
    }
    // Transfer leadership before stopping.
    shared.order.leader().hand_to(None);
    if matches!(event, Event::Replaced) {
        // This member lacks log entries, so requests that wait for later revisions would never
        // finish.
        shared.shutdown.fail_in_flight();
    }
    shared.shutdown.request();
}

enum StopDeadline {
    Never,
    /// When to force the cores to stop.
    Until(Instant),
    /// When to give up and exit with an error.
    Last(Instant),
}

impl StopDeadline {
    fn next(&self, received: &Receiver<Event>) -> Result<Event, RecvTimeoutError> {
        match self {
            StopDeadline::Never => received.recv().map_err(|_| RecvTimeoutError::Disconnected),
            StopDeadline::Until(end) | StopDeadline::Last(end) => {
                received.recv_timeout(end.saturating_duration_since(Instant::now()))
            }
        }
    }
}
