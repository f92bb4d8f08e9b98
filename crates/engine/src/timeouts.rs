//! How long members wait for each other. All these timeouts derive from the election timeout. The
//! heartbeat interval is a tenth of the election timeout, and a cluster must work with round trips
//! of up to a fifth of it.
//!
//! Two kinds of durations are defined elsewhere:
//!
//! - Intervals that cause no failure if they are too short: those of reports and pings, and the
//!   backoff between redials.
//! - Time limits for a member's own cores and checkpoints.

use crate::lane::ELECTION_TICKS;

/// The timeouts that follow from a given election timeout.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// The election timeout, from which the others derive.
    pub election_ms: u64,
    /// The general request timeout. For example, it limits how long a client's request waits on a
    /// follower without progress or for a stalled disk, how long a leadership transfer is awaited, and how long the
    /// corruption check at startup waits for a peer's hash. As in etcd, the timeout is five seconds
    /// plus two election timeouts. It is raised to four election timeouts if that is longer,
    /// because a slow leadership transfer takes 20 round trips, each up to a fifth of an election
    /// timeout.
    pub request_ms: u64,
    /// How long to wait for an unknown auth token, which another member may have just issued and
    /// broadcast. The token is rejected only after this time.
    pub token_arrival_ms: u64,
    /// How long a follower waits for a confirmed position (R4) before it asks the leader again. A
    /// confirmation takes two round trips.
    pub read_retry_ms: u64,
    /// How long a follower still waits for the old leader's responses after a leader change. If
    /// that leader is silent, a client waits this long in addition to the election.
    pub old_leader_ms: u64,
    /// How long a restarted member without a leader waits before it serves local data (R15). The
    /// delay gives it time to reach the other members, which may have newer data.
    pub serve_alone_ms: u64,
    /// How long a restarted member without a leader waits before it relies on its local users and
    /// roles. The other members may have enabled authentication in the meantime, so this must leave
    /// enough time to connect to them: more than `connect_ms + handshake_ms + hello_ms`. The wait
    /// is skipped if so many voters have exited that no quorum is left.
    pub authorize_alone_ms: u64,
    /// A member that has been waiting this long for the leader's entries should not be elected.
    pub lag_ms: u64,
    /// How long a membership change waits for the quorum that it will need (R14).
    pub round_ms: u64,
    /// The unit by which voters stagger their campaigns after the leader has exited.
    pub stagger_ms: u64,
    /// How long lane 0's new leader waits for the missing entries of another lane (R5) before it
    /// asks the voters again.
    pub lane_retry_ms: u64,
    /// How long lane 0's new leader may take to log the epoch record. If it takes longer, it
    /// transfers lane 0 to another voter.
    pub epoch_start_ms: u64,
    /// How long a leader waits for the requests in flight before it transfers its leadership. Those
    /// still pending then fail with "leader changed".
    pub drain_ms: u64,
    /// How long a leader with corrupt data waits between attempts to transfer its leadership.
    pub transfer_retry_ms: u64,
    /// How long a member waits for its peers to acknowledge that it is shutting down. At most 5 s.
    pub stop_notice_ms: u64,
    /// This and the next two fields limit the three steps of opening a peer connection: the TCP
    /// connection, the TLS handshake, and the exchange of hello messages.
    pub connect_ms: u64,
    pub handshake_ms: u64,
    pub hello_ms: u64,
    /// How long the connections with a removed member stay open for the notice of its removal, which
    /// waits for the disk, and for the response if it has requested that removal itself.
    pub removal_ms: u64,
    /// The kernel closes a connection whose data is unacknowledged for this long.
    pub unacknowledged_ms: u64,
    /// The copy of a checkpoint fails if it makes no progress for this long.
    pub copy_ms: u64,
    /// For this long, a new member copies a checkpoint only from the leader. After that, it accepts
    /// any member's.
    pub leaders_checkpoint_ms: u64,
}

impl Timeouts {
    /// An `election_ms` below 1,000 counts as 1,000.
    pub fn new(election_ms: u64) -> Timeouts {
        let election_ms = election_ms.max(1000);
        let heartbeat_ms = election_ms / ELECTION_TICKS as u64;
        Timeouts {
            election_ms,
            request_ms: (5000 + 2 * election_ms).max(4 * election_ms),
            token_arrival_ms: 2 * heartbeat_ms,
            read_retry_ms: 5 * heartbeat_ms,
            old_leader_ms: 4 * heartbeat_ms,
            serve_alone_ms: election_ms,
            authorize_alone_ms: 10 * election_ms,
            lag_ms: election_ms,
            round_ms: 2 * election_ms,
            stagger_ms: heartbeat_ms,
            lane_retry_ms: 3 * heartbeat_ms,
            epoch_start_ms: 5 * election_ms,
            drain_ms: election_ms,
            transfer_retry_ms: (6 * heartbeat_ms).max(1500),
            stop_notice_ms: (4 * heartbeat_ms).clamp(1000, 5000),
            connect_ms: election_ms,
            handshake_ms: 5 * election_ms,
            hello_ms: 2 * election_ms,
            removal_ms: 2 * election_ms,
            unacknowledged_ms: 5 * election_ms,
            copy_ms: (4 * election_ms).max(20_000),
            leaders_checkpoint_ms: 5 * election_ms,
        }
    }
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts::new(1000)
    }
}
