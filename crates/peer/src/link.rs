//! A core's two connections to one peer.
//!
//! Messages normally take the *data connection*, so that a turn needs one write. While that has a
//! backlog, [urgent](PeerMessage::is_urgent) messages take the *control connection*, which carries
//! nothing large. A slow link then slows the writers, but causes no election.
//!
//! A link that passes only small packets (an MTU hole) would keep a leader in place that cannot
//! replicate. So lane 0, which elects the leader, sends nothing to a peer while any core's data
//! connection to it is stalled: a large part of its stream has timed out twice.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use cored_engine::PeerMessage;
use cored_engine::lane::Cut;
use cored_engine::request::Error;
use cored_handshake::CORES_MAX;
use cored_net::tcp::Retransmissions;
use cored_store::format_version::Release;
use cored_store::types::LaneId;

use super::outgoing::{Outgoing, UnsentRequest};
use super::peer::{Addresses, Peer};
use super::socket::Connection;

/// The data connection has a backlog above this many undelivered bytes: 13 ms at 20 Mbit/s.
const BACKLOG_BYTES: u64 = 32 << 10;

/// Fewer undelivered bytes fit any MTU, so their loss is no sign of a stall.
const STALL_BYTES_MIN: u64 = 1000;

/// A stall that a core has seen at one tick lasts beyond its next.
const STALL_MS: u64 = 250;

const PING_INTERVAL_MS: u64 = 500;

/// Proxies close idle connections, and do not see TCP's keepalive probes. An idle core ticks once a
/// second, so a connection is silent for at most four.
const KEEP_ALIVE_INTERVAL_MS: u64 = 1500;

pub(super) struct Link {
    pub(super) member: u64,
    pub(super) addresses: Arc<Addresses>,
    pub(super) counts: Arc<cored_metrics::Peer>,
    pub(super) data: Outgoing,
    pub(super) control: Outgoing,
    /// The end of the data connection's stream when it was last measured.
    measured_offset: u64,
    /// For each lane, the last entries on the data connection.
    appended: BTreeMap<LaneId, LastAppend>,
    stalled_until_ms: Arc<AtomicU64>,
    /// The time, the end of the stream and its counters at the last tick.
    ticked_ms: u64,
    ticked_offset: u64,
    retransmissions: Retransmissions,
    pinged_ms: u64,
    kept_alive_ms: u64,
    /// When the peer's last ping or pong arrived.
    heard_ms: u64,
    /// The latest round-trip times, in microseconds. Their minimum excludes delays by busy cores.
    round_trips_us: [u64; 8],
    /// How far the peer's wall clock seemed to be ahead at its latest pings, in milliseconds. A delay
    /// lowers that, so the maximum is the most exact.
    clock_leads_ms: [Option<i64>; 8],
}

struct LastAppend {
    /// The last entry's index, and the leader's term.
    last: Cut,
    end_offset: u64,
}

impl Link {
    pub(super) fn new(peer: &Peer, core: u16, version: Release) -> Link {
        let counts = Arc::new(cored_metrics::Peer::new(peer.id));
        Link {
            member: peer.id,
            addresses: Arc::clone(&peer.addresses),
            data: Outgoing::new(peer, core, version, &counts),
            control: Outgoing::new(peer, CORES_MAX + core, version, &counts),
            counts,
            measured_offset: 0,
            appended: BTreeMap::new(),
            stalled_until_ms: Arc::clone(&peer.stalled_until_ms),
            ticked_ms: now_ms(),
            ticked_offset: 0,
            retransmissions: Retransmissions::default(),
            pinged_ms: 0,
            kept_alive_ms: now_ms(),
            heard_ms: now_ms(),
            round_trips_us: [u64::MAX; 8],
            clock_leads_ms: [None; 8],
        }
    }

    pub(super) fn set_version(&mut self, version: Release) {
        self.data.version = version;
        self.control.version = version;
    }

    /// Switches to a new connection, identified by its value of `Hello::core`. On an error, the
    /// caller must [disconnect](Link::disconnect) it.
    pub(super) fn connect(&mut self, number: u16, connection: Connection) -> io::Result<()> {
        if number != self.data.number {
            return self.control.connect(connection);
        }
        self.counts.is_connected.set(1);
        self.data.connect(connection)
    }

    pub(super) fn disconnect(&mut self, number: u16) {
        if number != self.data.number {
            return self.control.disconnect();
        }
        self.counts.disconnected.add(self.data.is_connected().into());
        self.counts.is_connected.set(0);
        self.data.disconnect();
        self.appended.clear();
        self.measured_offset = 0;
        self.ticked_offset = 0;
        self.retransmissions = Retransmissions::default();
    }

    /// Buffers a message until the end of the turn; see [`Outgoing::push`]. A removed member gets
    /// only the notice of its removal, and responses.
    pub(super) fn push(&mut self, message: PeerMessage) -> Option<UnsentRequest> {
        if self.addresses.is_removed() {
            match message {
                PeerMessage::Members(_) | PeerMessage::Reply { .. } => {}
                PeerMessage::Forward { requester, .. } => {
                    return Some((requester, Error::NoLeader));
                }
                _ => return None,
            }
        }
        if matches!(message, PeerMessage::Raft(LaneId(0), _))
            && now_ms() < self.stalled_until_ms.load(Relaxed)
        {
            return None;
        }
        if message.is_urgent() && self.control.is_connected() && self.has_backlog() {
            return self.control.push(message);
        }
        let PeerMessage::Raft(lane, append) = &message else { return self.data.push(message) };
        let Some(last) = append.entries.last() else { return self.data.push(message) };
        let lane = *lane;
        let term = append.term;
        let previous = Cut { index: append.index, term };
        let last = Cut { index: last.index, term };
        if self.is_useless(lane, previous) {
            self.counts.sent_failures.add(1);
            return None;
        }
        let before = self.data.end_offset();
        self.data.push(message);
        let end_offset = self.data.end_offset();
        if end_offset > before {
            self.appended.insert(lane, LastAppend { last, end_offset });
        }
        None
    }

    /// Whether entries that follow `previous` would only waste a slow link, because they do not
    /// continue the lane's entries that are still on their way. They then either repeat those, or
    /// come after dropped ones, so the peer would reject them.
    fn is_useless(&mut self, lane: LaneId, previous: Cut) -> bool {
        let is_other = |it: &&LastAppend| it.last.term == previous.term && it.last != previous;
        let Some(end_offset) = self.appended.get(&lane).filter(is_other).map(|it| it.end_offset)
        else {
            return false;
        };
        self.has_backlog() && self.data.delivered_offset() < end_offset
    }

    /// Needs a system call only once per [`BACKLOG_BYTES`] that are sent, or while there is a
    /// backlog, once per turn that has added to it and once per tick.
    fn has_backlog(&mut self) -> bool {
        let end_offset = self.data.end_offset();
        if self.undelivered_bytes() > BACKLOG_BYTES && self.measured_offset != end_offset {
            self.measured_offset = end_offset;
            self.data.measure();
        }
        self.undelivered_bytes() > BACKLOG_BYTES
    }

    fn undelivered_bytes(&self) -> u64 {
        self.data.end_offset() - self.data.delivered_offset()
    }

    /// Keeps the connections alive, detects a stall, and updates the link's metrics.
    pub(super) fn tick(&mut self) {
        if self.addresses.is_removed() {
            return;
        }
        let now_ms = now_ms();
        let end_offset = self.data.end_offset();
        let elapsed_ms = now_ms - std::mem::replace(&mut self.ticked_ms, now_ms);
        let ticked_offset = std::mem::replace(&mut self.ticked_offset, end_offset);
        self.counts.silent_ms.set(now_ms - self.heard_ms);
        let is_delivered = self.undelivered_bytes() == 0;
        if now_ms >= self.kept_alive_ms + KEEP_ALIVE_INTERVAL_MS {
            self.kept_alive_ms = now_ms;
            self.data.keep_alive();
            self.control.keep_alive();
        }
        if is_delivered {
            return;
        }
        self.data.measure();
        let Some(now) = self.data.retransmissions() else { return };
        let before = std::mem::replace(&mut self.retransmissions, now);
        self.counts.sent_segments.add(now.sent_segments.wrapping_sub(before.sent_segments).into());
        self.counts.retransmitted_segments.add(now.segments.wrapping_sub(before.segments).into());
        if now.timeouts >= 2 && self.undelivered_bytes() >= STALL_BYTES_MIN {
            self.stalled_until_ms.store(now_ms + STALL_MS, Relaxed);
            self.counts.stalled_ms.add(elapsed_ms);
        } else if ticked_offset > self.data.delivered_offset() + BACKLOG_BYTES {
            self.counts.saturated_ms.add(elapsed_ms);
        }
    }

    /// Takes a pause of this core off the peer's silence, and off the time that the link was stalled
    /// or saturated.
    pub(super) fn skip_pause(&mut self, pause_ms: u64) {
        let now_ms = now_ms();
        self.heard_ms = now_ms.min(self.heard_ms + pause_ms);
        self.ticked_ms = now_ms.min(self.ticked_ms + pause_ms);
    }

    /// Sends a ping if one is due. Its number is its send time.
    pub(super) fn ping(&mut self) {
        let is_due = self.ticked_ms >= self.pinged_ms + PING_INTERVAL_MS;
        if is_due && self.control.is_connected() && !self.addresses.is_removed() {
            self.pinged_ms = self.ticked_ms;
            self.control.push(PeerMessage::Ping(unix_us()));
        }
    }

    /// A ping's number is its sender's Unix time in microseconds.
    pub(super) fn on_ping(&mut self, number: u64) {
        self.heard_ms = now_ms();
        let lead_ms = (number / 1000).cast_signed() - cored_os::unix_ms().cast_signed();
        self.clock_leads_ms.rotate_right(1);
        self.clock_leads_ms[0] = Some(lead_ms);
        if self.control.is_connected() {
            self.control.push(PeerMessage::Pong(number));
        }
    }

    pub(super) fn on_pong(&mut self, sent_us: u64) {
        self.heard_ms = now_ms();
        // The clock may have been set back.
        let Some(took_us) = unix_us().checked_sub(sent_us) else { return };
        self.counts.round_trip.observe(Duration::from_micros(took_us));
        self.round_trips_us.rotate_right(1);
        self.round_trips_us[0] = took_us;
        self.counts.round_trip_us.set(self.round_trips_us.into_iter().fold(took_us, u64::min));
    }

    /// The time since the peer's last ping or pong, or else since this link was created. Pauses of
    /// this core do not count.
    pub(super) fn silent_ms(&self) -> u64 {
        now_ms() - self.heard_ms
    }

    /// How far the peer's clock is ahead at least, or if negative, behind. `None` if that is unknown.
    pub(super) fn clock_lead_ms(&self) -> Option<i64> {
        let lead_ms = self.clock_leads_ms.into_iter().flatten().max()?;
        // A ping that took a whole round trip makes the peer's clock seem behind by that.
        let round_trip_ms = (self.counts.round_trip_us.get() / 1000).cast_signed();
        Some(lead_ms.max((lead_ms + round_trip_ms).min(0)))
    }
}

fn unix_us() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}

fn now_ms() -> u64 {
    cored_os::monotonic_ns(true) as u64 / 1_000_000
}
