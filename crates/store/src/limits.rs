//! Bounds on the work and memory of turns, requests and Raft messages, and on the shards in use.
//! They are fields, not constants, so that tests and the simulation can lower them and
//! hit them with a few keys, running the same code as the server.

/// The bounds that an engine runs with. [`Default`] is [`Limits::SERVER`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Limit on the writes in one chunk of a large revision (R12). Applying that many takes a few
    /// milliseconds.
    pub chunk_writes: usize,
    /// The next part of a large revision (R12) is proposed only while fewer than this many bytes
    /// are in flight, so that heartbeats do not queue behind the parts.
    pub parts_window_bytes: usize,
    /// How long a checkpoint waits for a partly applied large revision (R12). An unbounded wait
    /// could deadlock: a follower applies the last part only once the leader allows it, the leader
    /// needs a quorum for that, and the quorum may depend on this follower's checkpoint.
    pub applying_ms: u64,
    /// Limit on the [work](crate::work) of a transaction's reads in one turn, in keys. That much
    /// work takes about 5 ms. A transaction with more work latches its keys, and reads them over
    /// several turns.
    pub turn_work_keys: usize,
    /// Limit on the work of a transaction's reads over all turns, in keys. It bounds how long other
    /// writes to these keys wait for the transaction's latches. etcd takes seconds to read this
    /// many keys.
    pub txn_work_keys: usize,
    /// Limit on the bytes of rows that a cross-shard transaction gathers. This is more than its
    /// response may hold, because a sorted range with a limit may gather rows from one shard that
    /// the rows of a later shard then displace.
    pub txn_read_bytes: usize,
    /// Limit on the events in one read of a watcher's history. Reading that many takes about a
    /// millisecond. This limit splits a revision across reads only if the revision alone has more
    /// events than that.
    pub history_events: usize,
    /// [`AttachedKeys`](crate::lease::AttachedKeys) keeps its own copy of keys up to this length.
    /// Once a longer key is in a checkpoint, it refers to the bytes there instead.
    pub copied_key_bytes: usize,
    /// Limit on the leased keys or watchers that a shard [adopts](crate::moved) in one turn after a
    /// range move. That many take about half a millisecond.
    pub adopted_entries: usize,
    /// Soft limit on the keys of one lease that one operation deletes. Deleting a million in one
    /// turn took 2.5 s, which caused an election.
    pub lease_keys: usize,
    /// Soft limit on the total size of the keys of one lease that one operation deletes.
    pub lease_key_bytes: usize,
    /// Soft limit on the keys per shard in one batch of lease revocations. A batch stops after the
    /// lease that reaches it. Also the number of ranges in which a larger lease's keys are latched.
    pub lease_batch_keys: usize,
    /// Soft limit on the bytes of records that a follower applies in one turn.
    pub apply_bytes: usize,
    /// Soft limit on the bytes of entries in one response to a candidate that is catching up. It
    /// does not apply if the sender's log lacks the candidate's last entry. The two logs may then
    /// have diverged, so the response has all entries after the candidate's commit index.
    pub election_entries_bytes: usize,
    /// A follower drops new entries while more than this many bytes wait for its disk, and the
    /// leader resends them. An unbounded backlog would fill its memory and delay its votes.
    pub log_backlog_bytes: usize,
    /// Limit on the bytes of a lane's queued and in-flight records. At the limit, requests are
    /// rejected before they take a position, so they leave no gap (R3).
    pub in_flight_bytes: usize,
    /// A lane's batch of records is proposed as soon as it exceeds this size, without waiting for
    /// the end of the turn. A Raft entry therefore exceeds this size by at most one record.
    pub batch_bytes: usize,
    /// Soft limit on the bytes of entries in one Raft message.
    pub raft_message_bytes: u64,
    /// Limit on the unacknowledged Raft messages with entries, per lane and follower.
    pub raft_in_flight: usize,
    /// Soft limit on the bytes of committed entries in one Raft `Ready`, to keep turns short after
    /// a restart.
    pub raft_committed_bytes: u64,
    /// Limit on the versions that a shard adds to a HashKV digest in one step.
    pub digest_versions: usize,
    /// Limit on the disk reads of values that a core has in flight (R17).
    pub value_reads: usize,
    /// Soft limit on the bytes of values that a core's large operations hold while they wait for
    /// the disk. A transaction that needs more takes latches, and reads its values in batches.
    pub held_value_bytes: u64,
    /// Soft limit on watchers × events that a core's shards queue in one turn; see
    /// [`Limits::exceeds_deliveries`].
    pub turn_deliveries: usize,
    /// Soft limit on the bytes of previous values that a core's shards copy into events in one
    /// turn. Without it, a small request could delete, and so copy, more values than fit in memory.
    /// Beyond the limit, watchers read the previous values from the history.
    pub turn_previous_bytes: usize,
    /// The balancer moves no range if the shard that gets it could then have more sealed layers than
    /// this, each of which a read consults. It waits for a checkpoint to replace them.
    pub sealed_layers: usize,
    /// `--min-shards`: as the leader, this member keeps the keys on at least this many lanes.
    pub shards_min: u16,
    /// Limit on the messages that a core sends to itself in one turn. Exceeding it fails an
    /// assertion, so that the simulation reports the seed of a livelock instead of spinning.
    pub turn_messages: u64,
}

impl Limits {
    /// The limits of a real member.
    pub const SERVER: Limits = Limits {
        chunk_writes: 4096,
        parts_window_bytes: 2 << 20,
        applying_ms: 10_000,
        turn_work_keys: 32 << 10,
        txn_work_keys: 2_000_000,
        txn_read_bytes: 64 << 20,
        history_events: 2048,
        copied_key_bytes: 256,
        adopted_entries: 256,
        lease_keys: 100_000,
        lease_key_bytes: 16 << 20,
        lease_batch_keys: 512,
        apply_bytes: 1 << 20,
        election_entries_bytes: 16 << 20,
        log_backlog_bytes: 32 << 20,
        in_flight_bytes: 256 << 20,
        batch_bytes: 1 << 20,
        raft_message_bytes: 1 << 20,
        raft_in_flight: 256,
        raft_committed_bytes: 1 << 20,
        digest_versions: 256,
        value_reads: 16,
        held_value_bytes: 4 << 20,
        turn_deliveries: 1 << 18,
        turn_previous_bytes: 4 << 20,
        sealed_layers: 16,
        shards_min: 1,
        turn_messages: u64::MAX,
    };

    /// Limits for tests, low enough that a store with a handful of keys hits them.
    pub const SMALL: Limits = Limits {
        chunk_writes: 2,
        parts_window_bytes: 32,
        applying_ms: 200,
        turn_work_keys: 10_000,
        txn_work_keys: 10_000,
        txn_read_bytes: 1 << 20,
        history_events: 2,
        copied_key_bytes: 0,
        adopted_entries: 1,
        lease_keys: 3,
        lease_key_bytes: 128 << 10,
        lease_batch_keys: 2,
        apply_bytes: 64,
        election_entries_bytes: 4 << 10,
        log_backlog_bytes: 1 << 10,
        digest_versions: 8,
        value_reads: 2,
        held_value_bytes: 4 << 10,
        turn_previous_bytes: 512,
        turn_messages: 1 << 20,
        ..Limits::SERVER
    };

    /// Whether an event with this many `watchers` must not be queued, because the turn has already
    /// `queued` too many deliveries (watchers × events). The watchers then read the event from the
    /// history, at their own pace.
    ///
    /// An event with few watchers is always queued, so that a client with many watchers does not
    /// slow down the other clients. Few means at most `turn_deliveries >> 13`, which is 32 in the
    /// server.
    pub fn exceeds_deliveries(&self, queued: usize, watchers: usize) -> bool {
        queued >= self.turn_deliveries && watchers > self.turn_deliveries >> 13
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits::SERVER
    }
}
