//! The peer transport: TCP connections (TLS for `https://` URLs) that carry engine messages between
//! members.
//!
//! **Invariants.** Messages are exchanged only after a handshake has verified both identities, and
//! every frame has a checksum. A slow peer never blocks a core. Connections end with the membership:
//! see [`Links::configure`].
//!
//! **It must not know** about clients or the data directory.
//!
//! ```text
//! core 0 ─ links ─ outgoing ══ frames ══▶ incoming ─ links ─ core 0
//! core 1 ─ links ─ outgoing ══ frames ══▶ incoming ─ links ─ core 1 …    and the same in the other direction
//!
//! frame                one turn's messages, checksummed
//! socket               socket options, TLS, and the hellos of `cored_handshake`
//! dial                 opens one connection
//! connect, listen      threads that dial and accept connections
//! fallback             connections to a peer that cannot be dialed
//! peer                 what the cores share with the thread that dials a peer
//! connection_limit     limits the connections that occupy a thread
//! join                 fetches the membership when joining a cluster
//! applicant            waits for a place in a cluster, with `--membership auto`
//! invitations          how the leader offers one
//! init                 how `coredctl cluster init` does
//! checkpoint           connections for copying a checkpoint
//! member_list          the membership, shared with these threads
//! events               events from these threads to the cores
//! error                why a connection could not be established
//! links                all connections of a core
//! link                 a core's two connections to one peer, and which message takes which
//! outgoing, incoming   one connection of a core
//! ```
//!
//! Each core has its own connections to each other member, and is the only sender on them. Messages
//! arrive whole and at most once. They keep their order, except that urgent ones overtake a backlog.
//! When a connection closes, every core is notified, because any of them may be waiting for a lost
//! response. Only a rejected redial or a new session tells them that the peer has exited.

#![forbid(unsafe_code)]

mod applicant;
mod checkpoint;
mod connect;
mod connection_limit;
mod dial;
mod error;
mod events;
mod fallback;
mod frame;
mod incoming;
mod init;
mod invitations;
mod join;
mod link;
mod links;
mod listen;
mod member_list;
mod outgoing;
mod peer;
mod recheck;
mod socket;

use std::io;
use std::sync::Arc;

use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_handshake::{Greeter, Kind};
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;
use cored_store::format_version::Release;

use connect::Connector;
use events::{Event, EventQueues};
use listen::{Acceptor, Service};
use member_list::MemberList;

pub use applicant::ApplicantPort;
pub use checkpoint::{CheckpointClient, CheckpointServer, Route};
pub use cored_handshake::{Applicant, ClusterInfo, InitAction, InitError, PeerState};
pub use init::{InitCall, InitData, InitReply, InitRequest};
pub use join::{fetch_cluster_info, fetch_peer_state, has_met_etcd, has_timed_out};
pub use links::{Links, LinksSetup};
pub use listen::Listener;
pub use recheck::recheck_certificates;
pub use socket::Connection;

/// How many cores and lanes this member has.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    pub cores: u16,
    pub lanes: u16,
}

/// Upper bound on the file descriptors this module needs with `others` peers of `cores` cores each:
/// per core and peer, two incoming connections, and two outgoing ones with two descriptors each.
/// Each peer also has a fallback connection in each direction, with two descriptors each.
pub fn files_max(listeners: &[Listener], cores: u16, others: usize) -> usize {
    listen::files_max(listeners) + (6 * usize::from(cores) + 4) * others
}

/// Starts the threads that dial the other members and accept connections on `listeners`. Returns
/// one [`LinksSetup`] per core.
///
/// `session` must be different on every startup, so that peers can detect a restart. `tls` is used
/// for `https://` URLs. Fails if a thread cannot be spawned.
pub fn start(
    members: &Members,
    layout: Layout,
    session: u64,
    listeners: Vec<Listener>,
    tls: &Arc<Tls>,
    timeouts: Timeouts,
    checkpoints: CheckpointServer,
) -> io::Result<Vec<LinksSetup>> {
    let Layout { cores, lanes } = layout;
    let greeter = Greeter::new(members, lanes, session);
    let own = greeter.hello(0, Kind::Core(0));
    let events = Arc::new(EventQueues::new(cores));
    events.push(0, Event::DirectoryId(members.own_id, members.directory_id));
    events.push(0, Event::Release(members.own_id, Release::OWN));
    let list = MemberList::new(greeter, timeouts);
    // The acceptor serves only these.
    members.others().for_each(|member| drop(list.add_peer(member)));
    let service = Service::Member { events: Arc::clone(&events), checkpoints };
    let listening = Acceptor::start(&list, listeners, service)?;
    let connect = |member: &pb::Member| {
        let (peer, connector) = Connector::with_peer(member, tls, &list, &events, &listening);
        Connector::start(&mut vec![connector]).map(|()| peer)
    };
    let peers = members.others().map(connect).collect::<io::Result<Vec<_>>>()?;
    let setup = |core| LinksSetup {
        core,
        own,
        tls: Arc::clone(tls),
        events: Arc::clone(&events),
        listening: Arc::clone(&listening),
        list: Arc::clone(&list),
        peers: peers.clone(),
        entries_bytes_max: outgoing::UNSENT_BYTES_MAX,
        entry_limit: Arc::new(|| usize::MAX),
    };
    Ok((0..cores).map(setup).collect())
}

#[cfg(test)]
mod tests;
