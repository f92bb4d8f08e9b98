//! A simulated member's view of its peers: the server's own [`Greeter`], and the state of the
//! connection to each peer. All cores share one simulated connection per peer.

use std::collections::BTreeMap;

use cored_engine::PeerMessage;
use cored_handshake::Greeter;
use cored_store::cluster::Members;
use cored_store::redo::Configuration;

/// The bounds of the backoff between connection attempts, as in the server.
const RETRY_MIN_MS: u64 = 100;
const RETRY_MAX_MS: u64 = 1000;

/// Belongs to one process.
pub(super) struct Transport {
    pub(super) greeter: Greeter,
    /// Dials for checkpoints. As in the server, it keeps the membership of the startup.
    pub(super) checkpoint_greeter: Greeter,
    /// The members of all memberships since the startup, by ID. No others can be dialed.
    pub(super) links: BTreeMap<u64, Link>,
    /// Whether a peer knows this member with another data directory. The member then exits.
    pub(super) is_rejected: bool,
}

/// The outgoing connection to one peer.
#[derive(Default)]
pub(super) struct Link {
    pub(super) urls: Vec<String>,
    pub(super) is_connected: bool,
    /// Requests and responses that wait for the connection, each with the core that sends it.
    pub(super) waiting: Vec<(usize, PeerMessage)>,
    /// The time of the next attempt.
    pub(super) retry_at_ms: u64,
    backoff_ms: u64,
    /// Whether the peer is no longer a member. It is then not dialed, and its messages are ignored.
    pub(super) is_removed: bool,
    /// When the connections with a removed peer close, until they have.
    pub(super) close_at_ms: Option<u64>,
}

impl Transport {
    pub(super) fn new(members: &Members, lanes: u16, session: u64) -> Transport {
        let greeter = Greeter::new(members, lanes, session);
        let checkpoint_greeter = greeter.clone();
        let mut transport =
            Transport { greeter, checkpoint_greeter, links: BTreeMap::new(), is_rejected: false };
        transport.configure(members.own_id, &members.configuration);
        transport
    }

    pub(super) fn configure(&mut self, own_id: u64, list: &Configuration) {
        self.greeter.set_list(list);
        for member in list.members.iter().filter(|member| member.id != own_id) {
            self.links.entry(member.id).or_default().urls.clone_from(&member.peer_ur_ls);
        }
    }

    /// Marks the peers that the membership omits.
    pub(super) fn remove_former_members(&mut self, close_at_ms: u64) {
        for (peer, link) in &mut self.links {
            let is_member = self.greeter.list().members.iter().any(|member| member.id == *peer);
            if !is_member && !link.is_removed {
                link.is_removed = true;
                link.close_at_ms = Some(close_at_ms);
            }
        }
    }

    pub(super) fn has_removed(&self, peer: u64) -> bool {
        self.links.get(&peer).is_some_and(|link| link.is_removed)
    }

    /// Notes that the connection to `peer` has closed. The first attempt to reconnect is immediate.
    pub(super) fn disconnect(&mut self, peer: u64) {
        if let Some(link) = self.links.get_mut(&peer).filter(|link| link.is_connected) {
            link.is_connected = false;
            link.retry_at_ms = 0;
            link.backoff_ms = 0;
        }
    }
}

impl Link {
    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        !self.is_connected && !self.is_removed && self.retry_at_ms <= now_ms
    }

    pub(super) fn back_off(&mut self, now_ms: u64) {
        self.backoff_ms = (2 * self.backoff_ms).clamp(RETRY_MIN_MS, RETRY_MAX_MS);
        self.retry_at_ms = now_ms + self.backoff_ms;
    }
}
