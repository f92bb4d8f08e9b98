//! Per-core metrics for the connections to each peer.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};

use super::Number;
use super::histogram::{self, Histogram};
use super::page::Page;
use super::text::Type;

/// One core's metrics for one peer.
#[derive(Debug)]
pub struct Peer {
    pub member: u64,
    /// 1, or 0 if the peer was removed from the cluster.
    pub is_known: Number,
    /// 1 if the core can send to the peer, otherwise 0.
    pub is_connected: Number,
    /// How often the outgoing connection was lost.
    pub disconnected: Number,
    pub sent_bytes: Number,
    /// Messages dropped because the peer was disconnected or slow.
    pub sent_failures: Number,
    pub received_bytes: Number,
    /// Connections closed because of corrupt or unknown messages.
    pub received_failures: Number,
    pub round_trip: Histogram,
    /// Core 0 only: the lowest of the latest round-trip times, or 0 before the first.
    pub round_trip_us: Number,
    /// Core 0 only: the time since the peer's last ping or pong, or else since startup.
    pub silent_ms: Number,
    /// Core 0 only: 1 while the peer copies this member's checkpoint.
    pub is_copying_checkpoint: Number,
    /// For how long data has waited longer than a tick for the link or the peer.
    pub saturated_ms: Number,
    /// For how long large packets did not arrive.
    pub stalled_ms: Number,
    /// TCP segments with data, and those of them that were sent again.
    pub sent_segments: Number,
    pub retransmitted_segments: Number,
}

impl Peer {
    pub fn new(member: u64) -> Peer {
        let is_known = Number::default();
        is_known.set(1);
        Peer {
            member,
            is_known,
            is_connected: Number::default(),
            disconnected: Number::default(),
            sent_bytes: Number::default(),
            sent_failures: Number::default(),
            received_bytes: Number::default(),
            received_failures: Number::default(),
            round_trip: Histogram::new(&histogram::ROUND_TRIP),
            round_trip_us: Number::default(),
            silent_ms: Number::default(),
            is_copying_checkpoint: Number::default(),
            saturated_ms: Number::default(),
            stalled_ms: Number::default(),
            sent_segments: Number::default(),
            retransmitted_segments: Number::default(),
        }
    }
}

/// One metric's value for each peer, by hexadecimal member ID. It is the sum over all cores, except
/// that metrics about the connection's state use only core 0.
type Values = Vec<(String, u64)>;

fn values(peers: &BTreeMap<u64, Vec<Arc<Peer>>>, all: bool, of: fn(&Peer) -> &Number) -> Values {
    let value = |(member, counts): (&u64, &Vec<Arc<Peer>>)| {
        let cores = if all { &counts[..] } else { &counts[..1] };
        (format!("{member:x}"), cores.iter().map(|peer| of(peer).get()).sum())
    };
    peers.iter().map(value).collect()
}

impl Page<'_> {
    /// Writes the `cored_peer_*` metrics, which describe the link to each peer.
    pub(super) fn links(&mut self) {
        /// Name, type, units per second or 1, help, and field.
        type Family = (&'static str, Type, f64, &'static str, fn(&Peer) -> &Number);
        let families: [Family; 7] = [
            (
                "copying_checkpoint",
                Type::Gauge,
                1.0,
                "1 while a member copies this one's checkpoint.",
                |it| &it.is_copying_checkpoint,
            ),
            (
                "retransmitted_segments_total",
                Type::Counter,
                1.0,
                "TCP segments sent again to a member.",
                |it| &it.retransmitted_segments,
            ),
            (
                "round_trip_seconds",
                Type::Gauge,
                1e6,
                "The current round-trip time to a member.",
                |it| &it.round_trip_us,
            ),
            (
                "saturated_seconds_total",
                Type::Counter,
                1e3,
                "Time in which data queued for a member.",
                |it| &it.saturated_ms,
            ),
            ("sent_segments_total", Type::Counter, 1.0, "TCP segments sent to a member.", |it| {
                &it.sent_segments
            }),
            (
                "silent_seconds",
                Type::Gauge,
                1e3,
                "Time since a member's last ping or pong.",
                |it| &it.silent_ms,
            ),
            (
                "stalled_seconds_total",
                Type::Counter,
                1e3,
                "Time in which large packets did not reach a member.",
                |it| &it.stalled_ms,
            ),
        ];
        let mut peers = self.peers();
        peers.retain(|_, counts| counts[0].is_known.get() == 1);
        for (name, kind, per_unit, help, of) in families {
            let name = format!("cored_peer_{name}");
            self.text.family(&name, kind, help);
            for (member, value) in values(&peers, kind == Type::Counter, of) {
                self.text.sample(&name, &[("member", &member)], value as f64 / per_unit);
            }
        }
    }

    fn peers(&self) -> BTreeMap<u64, Vec<Arc<Peer>>> {
        let mut peers = BTreeMap::<u64, Vec<Arc<Peer>>>::new();
        for core in self.cores {
            for peer in &*core.peers.lock().unwrap_or_else(PoisonError::into_inner) {
                peers.entry(peer.member).or_default().push(Arc::clone(peer));
            }
        }
        peers
    }

    /// Writes the `etcd_network_*` metrics, with etcd's labels.
    pub(super) fn network(&mut self, own_id: u64) {
        let peers = self.peers();
        let first = |of| values(&peers, false, of);
        let sum = |of| values(&peers, true, of);
        let local = format!("{own_id:x}");
        let name = "etcd_network_active_peers";
        self.text.family(name, Type::Gauge, "Whether this member is connected to another one.");
        self.pairs(name, &local, first(|peer| &peer.is_connected));
        self.total("etcd_network_client_grpc_received_bytes_total", "Bytes from clients.", |c| {
            &c.client_received_bytes
        });
        self.total("etcd_network_client_grpc_sent_bytes_total", "Bytes to clients.", |c| {
            &c.client_sent_bytes
        });
        let name = "etcd_network_disconnected_peers_total";
        self.text.family(name, Type::Counter, "How often a connection to a member was lost.");
        self.pairs(name, &local, first(|peer| &peer.disconnected));
        let name = "etcd_network_known_peers";
        self.text.family(name, Type::Gauge, "The members of the cluster, including this one.");
        let mut known = first(|peer| &peer.is_known);
        known.push((local.clone(), 1));
        self.pairs(name, &local, known);
        let name = "etcd_network_peer_received_bytes_total";
        self.directed(name, "Bytes from a member.", "From", sum(|peer| &peer.received_bytes));
        let name = "etcd_network_peer_received_failures_total";
        let help = "Messages from a member that could not be read.";
        self.directed(name, help, "From", sum(|peer| &peer.received_failures));
        let name = "etcd_network_peer_round_trip_time_seconds";
        self.text.family(name, Type::Histogram, "Round-trip time to a member.");
        for (member, counts) in &peers {
            if let Some(summed) = Histogram::sum(counts.iter().map(|peer| &peer.round_trip)) {
                self.text.histogram(name, &[("To", &format!("{member:x}"))], &summed);
            }
        }
        let name = "etcd_network_peer_sent_bytes_total";
        self.directed(name, "Bytes to a member.", "To", sum(|peer| &peer.sent_bytes));
        let name = "etcd_network_peer_sent_failures_total";
        let help = "Messages that were not sent to a member.";
        self.directed(name, help, "To", sum(|peer| &peer.sent_failures));
    }

    fn pairs(&mut self, name: &str, local: &str, values: Values) {
        for (remote, value) in values {
            self.text.sample(name, &[("Local", local), ("Remote", &remote)], value as f64);
        }
    }

    fn directed(&mut self, name: &str, help: &str, label: &str, values: Values) {
        self.text.family(name, Type::Counter, help);
        for (member, value) in values {
            self.text.sample(name, &[(label, &member)], value as f64);
        }
    }
}
