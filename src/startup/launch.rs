//! The last stage: connects the member to its peers and clients, and starts the cores.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use cored_disk::logs;
use cored_frontend::Incoming;

use super::assemble::{Assembled, wake_cores};
use super::standby;
use crate::cluster::peers;
use crate::cores::{self, CoreSetup};
use crate::failure::{Failure, system};
use crate::memory::governor::Consumers;
use crate::monitoring::{available_cpu, conditions};
use crate::supervisor::Running;
use crate::supervisor::clients::Clients;

pub(super) fn launch(mut member: Assembled) -> Result<Running, Failure> {
    let shared = member.shared;
    let clock = shared.clock;
    let wake = wake_cores(&member.meshes);
    let mut links = cored_peer::start(
        &shared.members,
        cored_peer::Layout { cores: shared.config.cores, lanes: shared.identity.lanes },
        logs::salt(),
        member.network.peer_listeners,
        &member.network.peer_tls,
        peers::timeouts(&shared.config),
        Box::new(move |mut peer, release| member.uploads.serve(&mut peer, release, clock, &wake)),
    )
    .map_err(system("start the peer connection threads"))?;
    let (clients, mut incoming) =
        Clients::start(&shared, member.probes, member.network.client_tls)?;
    let consumers = Consumers {
        order: Arc::clone(&shared.order),
        clients: incoming.iter().map(Incoming::client_memory).collect(),
        connections: incoming[0].connections_budget(),
    };
    let waker = member.meshes[0].core_waker();
    let started = member.governor.start(consumers, move || waker.wake(0));
    started.map_err(system("start the memory governor"))?;

    member.events.has_started.store(true, SeqCst);
    conditions::start(&shared).map_err(system("start the threads that watch the member"))?;
    available_cpu::start(Arc::clone(&shared.order))
        .map_err(system("start the thread that watches the CPUs"))?;
    if member.logs.recovery.start.control.standby.is_active {
        standby::watch_other_copies(&shared, member.events.sender.clone())
            .map_err(system("start the thread that looks for other copies"))?;
    }
    let end_recorder = member.logs.record_ends(member.data_dir.path(), &shared.identity);
    let end_recorder =
        end_recorder.map_err(system("start the thread that records the WAL's end"))?;
    let mut background = Some(member.background);
    for (engine, log) in member.logs.into_cores(&cores::engine_settings(&shared)) {
        // Each of these lists has one element per core.
        let thread = member.io.cores.remove(0);
        let setup = CoreSetup {
            engine,
            log,
            mesh: member.meshes.remove(0),
            links_setup: links.remove(0),
            incoming: incoming.remove(0),
            background: background.take(),
            engine_requests: member.engine_requests.take(),
            reserve: member.reserve.clone(),
        };
        cores::start(thread, Arc::clone(&shared), setup, member.events.sender.clone());
    }
    let received = member.events.received;
    Ok(Running {
        clients,
        shared,
        end_recorder,
        _data_dir: member.data_dir,
        _log_io: member.io.logs,
        received,
    })
}
