//! The table of all metrics. It defines the fields of [`CoreMetrics`] and [`Peer`], and the
//! families on `/metrics`.
//!
//! A row has a metric's type, name and help text. A row with a field also names the method of
//! [`Family`] that combines the cores' values, such as `sum`.

mod family;

use std::sync::Arc;

use cored_config::{ETCD_VERSION, VERSION};
use cored_proto::Method;
use cored_proto::etcdserverpb::AlarmMember;
use parking_lot::Mutex;

use super::histogram::{self, Histogram};
use super::waits::{DelayedRequests, Wait};
use super::{CHECKS, Calls, CheckResults, Clients, HotKeys, Number, Progress, SlowLog};

pub(super) use family::Family;

pub(super) struct Metric {
    pub name: &'static str,
    pub kind: Type,
    pub help: &'static str,
    /// Writes the samples.
    pub write: fn(&mut Family<'_>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Type {
    Counter,
    Gauge,
    Histogram,
}

impl Type {
    pub fn name(self) -> &'static str {
        match self {
            Type::Counter => "counter",
            Type::Gauge => "gauge",
            Type::Histogram => "histogram",
        }
    }
}

macro_rules! metric {
    ($kind:ident $name:literal $help:literal $write:expr) => {
        Metric { name: $name, kind: Type::$kind, help: $help, write: $write }
    };
}

macro_rules! metrics {
    (
        numbers {
            $($field:ident: $combine:ident $kind:ident $name:literal $help:literal;)*
        }
        durations {
            $($d_field:ident: $buckets:ident $d_name:literal $d_help:literal;)*
        }
        peers {
            $($p_field:ident: $p_combine:ident $p_kind:ident $p_name:literal $p_help:literal;)*
        }
        computed {
            $($c_kind:ident $c_name:literal $c_help:literal $write:expr;)*
        }
    ) => {
        /// One core's metrics, aligned to avoid false sharing.
        #[derive(Debug, Default)]
        #[repr(align(128))]
        pub struct CoreMetrics {
            $(#[doc = $help] pub $field: Number,)*
            pub durations: Durations,
            /// Leases revoked by clients.
            pub leases_revoked: Number,
            /// Requests by client version.
            pub clients: Clients,
            pub health: CheckResults,
            /// Results of the checks of `/livez` and `/readyz`, in the order of [`CHECKS`].
            pub checks: [CheckResults; CHECKS.len()],
            /// This core's connections to the other members.
            pub peers: Mutex<Vec<Arc<Peer>>>,
            /// Core 0 only: the alarms of all members.
            pub alarms: Mutex<Vec<AlarmMember>>,
            pub hot: Mutex<HotKeys>,
            pub slow: Mutex<SlowLog>,
            pub progress: Mutex<Progress>,
            pub delayed: Mutex<DelayedRequests>,
            /// Slow requests by their longest wait, in the order of [`Wait::ALL`].
            pub slow_requests: [Number; Wait::ALL.len()],
        }

        /// Duration histograms for calls and other work.
        #[derive(Debug)]
        pub struct Durations {
            /// Calls by method, in the order of [`Method::ALL`].
            pub calls: Box<[Calls]>,
            $(#[doc = $d_help] pub $d_field: Histogram,)*
        }

        impl Default for Durations {
            fn default() -> Durations {
                let calls = Method::ALL.iter().map(|_| Calls::default()).collect();
                Durations { calls, $($d_field: Histogram::new(&histogram::$buckets)),* }
            }
        }

        /// One core's metrics for one peer.
        #[derive(Debug)]
        pub struct Peer {
            pub member: u64,
            pub round_trip: Histogram,
            $(#[doc = $p_help] pub $p_field: Number,)*
        }

        impl Peer {
            pub fn new(member: u64) -> Peer {
                let round_trip = Histogram::new(&histogram::ROUND_TRIP);
                Peer { member, round_trip, $($p_field: Number::default()),* }
            }
        }

        const METRICS: &[Metric] = &[
            $(metric!($kind $name $help |it| it.$combine(|core| &core.$field)),)*
            $(metric!(Histogram $d_name $d_help
                |it| it.histogram(&[], |core| &core.durations.$d_field)),)*
            $(metric!($p_kind $p_name $p_help |it| it.$p_combine(|peer| &peer.$p_field)),)*
            $(metric!($c_kind $c_name $c_help $write),)*
        ];
    };
}

/// All metrics, in alphabetical order as in etcd.
pub(super) fn sorted() -> Vec<&'static Metric> {
    let mut metrics: Vec<_> = METRICS.iter().collect();
    metrics.sort_by_key(|metric| metric.name);
    metrics
}

metrics! {
    numbers {
        // Requests.
        client_received_bytes: sum Counter "etcd_network_client_grpc_received_bytes_total"
            "Bytes from clients.";
        client_sent_bytes: sum Counter "etcd_network_client_grpc_sent_bytes_total"
            "Bytes to clients.";
        puts: sum Counter "etcd_mvcc_put_total" "Puts seen.";
        deletes: sum Counter "etcd_mvcc_delete_total" "Deletes seen.";
        ranges: sum Counter "etcd_mvcc_range_total" "Ranges seen.";
        txns: sum Counter "etcd_mvcc_txn_total" "Transactions seen.";
        in_flight: sum Gauge "cored_requests_in_flight" "Requests awaiting a response.";
        // They lacked a leader, timed out, or met a shutdown.
        proposals_failed: sum Counter "etcd_server_proposals_failed_total" "Proposals that failed.";

        // Leases and watches.
        leases_granted: sum Counter "etcd_debugging_lease_granted_total" "Leases granted.";
        leases_renewed: sum Counter "etcd_debugging_lease_renewed_total" "Leases kept alive.";
        leases_expired: sum Counter "etcd_debugging_server_lease_expired_total" "Leases expired.";
        watch_streams: sum Gauge "etcd_debugging_mvcc_watch_stream_total" "Watch streams.";
        watchers: sum Gauge "etcd_debugging_mvcc_watcher_total" "Watchers.";
        slow_watchers: sum Gauge "etcd_debugging_mvcc_slow_watcher_total"
            "Watchers that are catching up.";
        events: sum Counter "etcd_debugging_mvcc_events_total" "Events sent.";
        // Their writes are not committed yet.
        pending_events: sum Gauge "etcd_debugging_mvcc_pending_events_total"
            "Events waiting to be sent.";

        // The store.
        keys: sum Gauge "etcd_debugging_mvcc_keys_total" "Keys.";
        shards: sum Gauge "cored_shards" "Shards that own a range of keys.";
        range_moves: sum Counter "cored_range_moves_total" "Key ranges moved to another shard.";
        put_bytes: sum Gauge "etcd_debugging_mvcc_total_put_size_in_bytes"
            "Bytes of keys and values that were put.";
        db_bytes: sum Gauge "etcd_mvcc_db_total_size_in_bytes"
            "Bytes of keys and values, including garbage.";
        db_in_use_bytes: sum Gauge "etcd_mvcc_db_total_size_in_use_in_bytes"
            "Bytes of the store in use.";
        // Unlike `etcd_mvcc_db_total_size_in_bytes`, it includes indexes and other overhead.
        allocated_bytes: sum Gauge "cored_store_allocated_bytes"
            "The store's index and its newer versions.";
        compacted: max_or_minus_one Gauge "etcd_debugging_mvcc_compact_revision"
            "The revision of the last compaction, -1 before any.";
        compacted_s: max Gauge "etcd_debugging_mvcc_db_compaction_last"
            "The time of the last compaction, 0 if there was none since startup.";
        collected: sum Counter "etcd_debugging_mvcc_db_compaction_keys_total"
            "Versions removed by compaction.";
        cache_hits: sum Counter "cored_value_cache_hits_total" "Values found in the cache.";
        cache_misses: sum Counter "cored_value_cache_misses_total" "Values read from the disk.";
        // A running `coredctl archive` reports once a minute.
        backup_s: max Gauge "cored_backup_last_timestamp_seconds"
            "When a backup or an archive last got all data of this member; 0 if not since startup.";

        // The member's state. Only core 0 sets these.
        is_learner: sum Gauge "etcd_server_is_learner" "Whether this member is a learner.";
        is_disk_full: sum Gauge "cored_disk_full" "1 while the disk of this member is full.";
        // It lasts from the detection of lost data until its repair.
        is_corrupt: sum Gauge "cored_checkpoint_corrupt"
            "1 while this member's checkpoint has corrupt data.";

        // Replication.
        raft_committed: sum Gauge "etcd_server_proposals_committed_total"
            "Entries committed, all lanes together.";
        raft_applied: sum Gauge "etcd_server_proposals_applied_total"
            "Entries applied, all lanes together.";
        late_heartbeats: sum Counter "etcd_server_heartbeat_send_failures_total"
            "Leader heartbeats that were sent late.";
        read_indexes_failed: sum Counter "etcd_server_read_indexes_failed_total"
            "Read index requests that failed.";
        read_indexes_slow: sum Counter "etcd_server_slow_read_indexes_total"
            "Read index requests that had to be resent.";
        // Every core reports the member's total.
        // It rises while another cluster with the same name connects.
        foreign_handshakes: max Counter "cored_foreign_handshakes_total"
            "Handshakes with a copy of this cluster that has other data.";

        // The WAL and the drive loop.
        wal_bytes: sum Gauge "etcd_disk_wal_write_bytes_total" "Bytes written to the logs.";
        wal_groups: sum Counter "cored_wal_groups_total" "Groups written to the logs.";
        // Segments are then consumed faster than the disk can preallocate them.
        wal_segment_waits: sum Counter "cored_wal_segment_waits_total"
            "Groups that waited for a new segment.";
        // It rises while the disk is stalled, but not while the process is paused.
        wal_unfinished_ms: max_ms Gauge "cored_wal_unfinished_write_seconds"
            "Age of the oldest unfinished WAL write.";
        turns: sum Counter "cored_core_turns_total" "Turns of the cores.";
        slow_turns: sum Counter "cored_core_slow_turns_total" "Turns longer than 1 ms.";
        slow_applies: sum Counter "etcd_server_slow_apply_total" "Turns longer than 100 ms.";
        turn_longest: max_ns Gauge "cored_core_turn_longest_seconds"
            "The longest turn of any core since startup.";
    }

    durations {
        // One write at a time is sampled.
        commit: DISK "etcd_disk_backend_commit_duration_seconds"
            "Time until a write is committed and applied.";
        hash: HASH "etcd_mvcc_hash_duration_seconds" "Latency of Hash.";
        hash_kv: HASH "etcd_mvcc_hash_rev_duration_seconds" "Latency of HashKV.";
        wal_fsync: DISK "etcd_disk_wal_fsync_duration_seconds" "Durable group writes of the logs.";
        // They start at 1 µs.
        wal_fsync_fine: FINE "cored_wal_commit_duration_seconds"
            "Durable group writes, fine buckets.";
        // This includes their wait for a thread.
        value_read: FINE "cored_value_read_duration_seconds" "Reads of values from the disk.";
    }

    peers {
        is_connected: pair Gauge "etcd_network_active_peers"
            "Whether this member is connected to another one.";
        disconnected: pair Counter "etcd_network_disconnected_peers_total"
            "How often a connection to a member was lost.";
        sent_bytes: for_peer Counter "etcd_network_peer_sent_bytes_total" "Bytes to a member.";
        // It was disconnected or slow.
        sent_failures: for_peer Counter "etcd_network_peer_sent_failures_total"
            "Messages that were not sent to a member.";
        received_bytes: of_peer Counter "etcd_network_peer_received_bytes_total"
            "Bytes from a member.";
        // They were corrupt or unknown, and closed their connection.
        received_failures: of_peer Counter "etcd_network_peer_received_failures_total"
            "Messages from a member that could not be read.";
        // It is the lowest of the latest eight.
        round_trip_us: link_us Gauge "cored_peer_round_trip_seconds"
            "The current round-trip time to a member.";
        // Members ping each other twice a second.
        silent_ms: link_ms Gauge "cored_peer_silent_seconds"
            "Time since a member's last ping or pong.";
        is_copying_checkpoint: link Gauge "cored_peer_copying_checkpoint"
            "1 while a member copies this one's checkpoint.";
        saturated_ms: link_ms Counter "cored_peer_saturated_seconds_total"
            "Time in which data queued for a member.";
        stalled_ms: link_ms Counter "cored_peer_stalled_seconds_total"
            "Time in which large packets did not reach a member.";
        sent_segments: link Counter "cored_peer_sent_segments_total"
            "TCP segments sent to a member.";
        // Their share of the sent segments is the packet loss.
        retransmitted_segments: link Counter "cored_peer_retransmitted_segments_total"
            "TCP segments sent again to a member.";
    }

    computed {
        // The member.
        // `/version` and `coredctl endpoint status` report it too.
        Gauge "cored_build_info" "The release of cored, as a label."
            |it| it.sample(&[("version", VERSION)], 1.0);
        Gauge "etcd_server_version" "The compatible version of etcd, as a label."
            |it| it.sample(&[("server_version", ETCD_VERSION)], 1.0);
        Gauge "etcd_cluster_version" "The cluster version, as a label."
            |it| it.sample(&[("cluster_version", "3.7")], 1.0);
        Gauge "etcd_server_id" "The member ID, as a label."
            |it| it.sample(&[("server_id", &format!("{:x}", it.facts.member_id))], 1.0);
        Gauge "cored_condition" "1 for each condition that this member has, 0 for the others."
            |it| it.conditions();
        Gauge "cored_cores" "Cores in use." |it| it.value(it.cores.len() as f64);
        Gauge "cored_io_info" "The I/O backends, as labels."
            |it| it.sample(&[("logs", it.facts.io.1), ("sockets", it.facts.io.0)], 1.0);
        Gauge "etcd_server_feature_enabled" "Whether a feature is on." |it| it.features();
        // For each file in the flags: the first certificate of a chain, or the last of a CA
        // bundle.
        Gauge "cored_certificate_expiry_timestamp_seconds" "When the certificates in a file expire."
            |it| it.certificates();

        // The cluster.
        Gauge "etcd_server_has_leader" "Whether there is a leader."
            |it| it.value(it.facts.leader.is_some().into());
        Gauge "etcd_server_is_leader" "Whether this member is the leader."
            |it| it.value((it.facts.leader == Some(it.facts.member_id)).into());
        Counter "etcd_server_leader_changes_seen_total" "Leader changes seen."
            |it| it.value(it.facts.leader_changes as f64);
        Gauge "etcd_network_known_peers" "The members of the cluster, including this one."
            |it| it.known_peers();
        Gauge "etcd_debugging_server_alarms" "1 for each active alarm, by member." |it| it.alarms();
        Histogram "etcd_network_peer_round_trip_time_seconds" "Round-trip time to a member."
            |it| it.round_trips();

        // The store.
        Gauge "etcd_debugging_mvcc_current_revision" "The current revision."
            |it| it.value(it.facts.revision as f64);
        Gauge "etcd_debugging_auth_revision" "The revision of users and roles."
            |it| it.value(it.facts.auth_revision as f64);
        // As in etcd, this includes expired leases.
        Counter "etcd_debugging_lease_revoked_total" "Leases revoked."
            |it| it.value(it.total(|c| &c.leases_revoked) + it.total(|c| &c.leases_expired));
        Gauge "etcd_server_quota_backend_bytes" "The quota that is in force on this member."
            |it| it.value(it.facts.quota_bytes as f64);
        Gauge "cored_index_bytes" "Memory of the checkpoint's keys and small values."
            |it| it.value(it.facts.storage.index_bytes as f64);
        Gauge "cored_memory_stored_bytes" "Memory of the index, leases, users and limits."
            |it| it.value(it.facts.storage.stored_bytes as f64);
        Gauge "cored_memory_budget_bytes" "The plan of the memory, by consumer."
            |it| it.memory_budgets();
        Gauge "cored_index_limit_bytes" "The stored bytes at which this member is full."
            |it| it.value(it.facts.storage.index_bytes_max as f64);
        Gauge "cored_memory_limit_bytes" "The memory that this member can get."
            |it| it.value(it.facts.storage.memory_limit_bytes as f64);
        Gauge "cored_memory_used_bytes" "The part of it that is in use, with the cache."
            |it| it.value(it.facts.storage.memory_used_bytes as f64);
        // It excludes fragmentation and free pages, so only data, load or a leak make it grow.
        Gauge "cored_heap_live_bytes" "Bytes that are allocated and not freed, with the cache."
            |it| it.value(it.facts.storage.heap_live_bytes as f64);
        Gauge "cored_memory_full" "1 while the memory of this member is full."
            |it| it.value(it.facts.storage.is_memory_full.into());
        Gauge "cored_segment_bytes" "Size of the files with large values."
            |it| it.value(it.facts.storage.segment_bytes as f64);
        Gauge "cored_segment_garbage_bytes" "The part of those that is garbage."
            |it| it.value(it.facts.storage.garbage_bytes as f64);
        Gauge "cored_value_cache_bytes" "Memory of the cached values."
            |it| it.value(it.facts.storage.cache_bytes as f64);

        // Calls.
        Counter "grpc_server_started_total" "Calls started." |it| it.calls(&[], |c| &c.started);
        Counter "grpc_server_handled_total" "Completed calls, by status code." |it| it.handled();
        Counter "grpc_server_msg_received_total" "Messages received."
            |it| it.calls(&[], |c| &c.received);
        Counter "grpc_server_msg_sent_total" "Messages sent." |it| it.calls(&[], |c| &c.sent);
        // Only with `--metrics extensive`.
        Histogram "grpc_server_handling_seconds" "Call durations." |it| it.call_durations();
        // They start at 1 µs. A method appears once it has been called.
        Histogram "cored_request_duration_seconds"
            "Latency of unary requests from arrival to response, fine buckets." |it| it.latencies();
        Counter "cored_slow_requests_total"
            "Requests slower than --warning-unary-request-duration, by their longest wait."
            |it| it.slow_requests();
        Counter "cored_client_limit_reached_total" "How often a client has reached a limit at which it waits."
            |it| it.client_limits();
        Counter "etcd_server_client_requests_total" "Requests by client version." |it| it.clients();
        Gauge "etcd_server_proposals_pending" "Requests awaiting a response."
            |it| it.sum(|c| &c.in_flight);
        Counter "etcd_server_health_success" "Successes of /health."
            |it| it.sum(|c| &c.health.success);
        Counter "etcd_server_health_failures" "Failures of /health."
            |it| it.sum(|c| &c.health.error);
        Counter "etcd_server_healthchecks_total" "Checks of /livez and /readyz, by result."
            |it| it.checks();

        // Tenants.
        Gauge "cored_limit_max" "A limit of a user or prefix." |it| it.limits(|limit| limit.max);
        Gauge "cored_limit_used" "The use of a limit; for a rate, the total."
            |it| it.limits(|limit| limit.used);
        // Each member counts its own.
        Counter "cored_limit_rejected_total" "Requests that a limit rejected."
            |it| it.limits(|limit| limit.rejected);

        // A standby.
        Gauge "cored_standby_state" "1 for the state of this standby, 0 for the others."
            |it| it.standby_state();
        Gauge "cored_standby_caught_up_timestamp_seconds"
            "The standby has everything that its source had at this time; 0 if it never had."
            |it| it.optional(it.facts.standby_state.map(|(_, at_ms)| at_ms as f64 / 1e3));
        // It is known if the source's quorum has confirmed its revision in the last two seconds.
        Gauge "cored_standby_lag_revisions" "Revisions behind the source; NaN if unknown."
            |it| it.standby_lag();
        Gauge "cored_standby_last_contact_seconds"
            "Time since a quorum of the source confirmed its revision."
            |it| it.optional(it.facts.standby.map(|(_, silence)| silence.as_secs_f64()));

        // The process.
        Counter "process_cpu_seconds_total" "CPU time." |it| it.value(it.facts.process.cpu_seconds);
        Gauge "process_start_time_seconds" "Start time, in Unix seconds."
            |it| it.value(it.facts.process.start_time_seconds);
        Gauge "process_resident_memory_bytes" "Memory in use."
            |it| it.value(it.facts.process.resident_bytes as f64);
        Gauge "process_virtual_memory_bytes" "Address space."
            |it| it.value(it.facts.process.virtual_bytes as f64);
        Gauge "process_open_fds" "Open descriptors."
            |it| it.value(it.facts.process.open_fds as f64);
        Gauge "os_fd_used" "Open descriptors." |it| it.value(it.facts.process.open_fds as f64);
        Gauge "process_max_fds" "The file descriptor limit."
            |it| it.value(it.facts.process.max_fds as f64);
        Gauge "os_fd_limit" "The file descriptor limit."
            |it| it.value(it.facts.process.max_fds as f64);
        Counter "process_network_receive_bytes_total" "Bytes received over the network."
            |it| it.value(it.facts.process.received_bytes as f64);
        Counter "process_network_transmit_bytes_total" "Bytes sent over the network."
            |it| it.value(it.facts.process.transmitted_bytes as f64);
    }
}
