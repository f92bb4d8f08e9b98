//! How long members wait for each other. All of it derives from the election timeout, of which the
//! heartbeat interval is a tenth. A cluster must work with round trips of up to a fifth of it.
//!
//! Not here are intervals that cancel nothing when they are too short (reports, pings, the backoff
//! between redials), and limits on a member's own cores and checkpoints.

use crate::lane::ELECTION_TICKS;

/// The timeouts for one election timeout. Each field says what a member waits for, or until when.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// The election timeout, from which the others derive.
    pub election_ms: u64,
    /// For a client's request on a follower, a leadership transfer, and a peer's first hash. It is
    /// five seconds plus two election timeouts, as in etcd, or four election timeouts (the 20 round
    /// trips of a slow transfer) if that is more.
    pub request_ms: u64,
    /// For an auth token that another member has issued to arrive here. An invalid token is
    /// rejected only after this.
    pub token_arrival_ms: u64,
    /// Until a follower asks again for a confirmed position, which takes two round trips.
    pub read_retry_ms: u64,
    /// For the responses of a replaced leader. A client of a silent leader waits this long on top
    /// of the election.
    pub old_leader_ms: u64,
    /// Until a restarted member without a leader serves local data (R15). The delay gives it
    /// time to reach the other members, which may have newer data.
    pub serve_alone_ms: u64,
    /// Until a restarted member without a leader relies on its local users and roles. The others
    /// may have enabled authentication, so this exceeds the time that the slowest connection takes
    /// to open. It does not apply if so many voters have exited that no quorum is left.
    pub authorize_alone_ms: u64,
    /// A member that has been waiting this long for the leader's entries should not be elected.
    pub lag_ms: u64,
    /// The unit by which voters stagger their campaigns after the leader has exited.
    pub stagger_ms: u64,
    /// Until lane 0's leader asks the voters again for the entries of another lane.
    pub lane_retry_ms: u64,
    /// For lane 0's leader to log the epoch record. It then transfers lane 0 to another voter.
    pub epoch_start_ms: u64,
    /// For the requests in flight before a leadership transfer. The rest fail with "leader changed".
    pub drain_ms: u64,
    /// Until a leader with corrupt data tries again to transfer its leadership.
    pub transfer_retry_ms: u64,
    /// For the peers to acknowledge this member's notice that it is shutting down. At most 5 s.
    pub stop_notice_ms: u64,
    /// For the three steps of opening a peer connection: TCP, the TLS handshake, and the hellos.
    pub connect_ms: u64,
    pub handshake_ms: u64,
    pub hello_ms: u64,
    /// The kernel closes a connection whose data is unacknowledged for this long.
    pub unacknowledged_ms: u64,
    /// For progress while a checkpoint is copied.
    pub copy_ms: u64,
    /// How long a new member insists on the leader's checkpoint. After that, any member's will do.
    pub leaders_checkpoint_ms: u64,
    /// How long an applicant listens before it bootstraps, so that members that its flags do not
    /// name can dial it (R18).
    pub bootstrap_ms: u64,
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
            stagger_ms: heartbeat_ms,
            lane_retry_ms: 3 * heartbeat_ms,
            epoch_start_ms: 5 * election_ms,
            drain_ms: election_ms,
            transfer_retry_ms: (6 * heartbeat_ms).max(1500),
            stop_notice_ms: (4 * heartbeat_ms).clamp(1000, 5000),
            connect_ms: election_ms,
            handshake_ms: 5 * election_ms,
            hello_ms: 2 * election_ms,
            unacknowledged_ms: 5 * election_ms,
            copy_ms: (4 * election_ms).max(20_000),
            leaders_checkpoint_ms: 5 * election_ms,
            bootstrap_ms: 2 * election_ms,
        }
    }
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts::new(1000)
    }
}
