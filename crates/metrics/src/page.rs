//! Renders `/metrics`, in alphabetical order as etcd does. Metrics shared with etcd get no extra
//! labels, because dashboards match exact label sets.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use cored_config::Features;
use cored_proto::{CODE_NAMES, Kind, Method};

use super::histogram::Histogram;
use super::process::Process;
use super::text::{Text, Type};
use cored_store::standby::{State, is_fence};

use super::{CHECKS, CODES, Calls, CheckResults, CoreMetrics, Number, unfinished_write_ms};

/// A limit of a user or prefix, and its use on this member.
#[derive(Clone, Debug)]
pub struct LimitUse {
    /// Such as `requests`.
    pub name: &'static str,
    /// The user or prefix.
    pub subject: String,
    pub max: i64,
    pub used: i64,
    pub rejected: i64,
}

/// Values read at scrape time rather than counted by the cores.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    pub member_id: u64,
    /// Milliseconds since startup.
    pub now_ms: u64,
    pub leader: Option<u64>,
    pub leader_changes: u64,
    pub revision: i64,
    pub auth_revision: u64,
    pub features: Features,
    pub quota_bytes: i64,
    pub limits: Vec<LimitUse>,
    /// Whether to include the durations of calls (`--metrics extensive`).
    pub extensive: bool,
    /// The I/O backends for sockets and for the WAL.
    pub io: (&'static str, &'static str),
    /// On a standby: the source's revision if it is known, and the time since its quorum last
    /// confirmed it.
    pub standby: Option<(Option<i64>, Duration)>,
    /// With `--follow`: the state, and the Unix time in milliseconds at which it was last caught up.
    pub standby_state: Option<(State, u64)>,
    /// Each certificate file, with the Unix time in seconds at which it expires.
    pub certificates: Vec<(String, i64)>,
    pub storage: StorageUse,
    pub process: Process,
}

/// The sizes of the latest checkpoint's parts.
#[derive(Clone, Copy, Debug, Default)]
pub struct StorageUse {
    pub index_bytes: u64,
    pub index_bytes_max: u64,
    /// Includes `garbage_bytes`.
    pub segment_bytes: u64,
    pub garbage_bytes: u64,
    pub cache_bytes: u64,
}

pub fn page(cores: &[Arc<CoreMetrics>], facts: &Facts) -> String {
    let mut page = Page { text: Text::default(), cores };
    page.own(facts);
    page.etcd(facts);
    page.grpc(facts.extensive);
    page.system(&facts.process);
    page.text.finish()
}

pub(super) struct Page<'a> {
    pub(super) text: Text,
    pub(super) cores: &'a [Arc<CoreMetrics>],
}

impl Page<'_> {
    fn own(&mut self, facts: &Facts) {
        let backup_s = self.cores.iter().map(|core| core.backup_s.get()).max().unwrap_or(0);
        let help =
            "When a backup or an archive last got all data of this member; 0 if not since startup.";
        self.gauge("cored_backup_last_timestamp_seconds", help, backup_s as f64);
        let name = "cored_build_info";
        self.text.family(name, Type::Gauge, "The release of cored, as a label.");
        self.text.sample(name, &[("version", cored_config::VERSION)], 1.0);
        let name = "cored_certificate_expiry_timestamp_seconds";
        self.text.family(name, Type::Gauge, "When the certificates in a file expire.");
        for (file, expiry_s) in &facts.certificates {
            self.text.sample(name, &[("file", file)], *expiry_s as f64);
        }
        let help = "1 while this member's checkpoint has corrupt data.";
        self.summed_gauge("cored_checkpoint_corrupt", help, |core| &core.is_corrupt);
        let longest = self.cores.iter().map(|core| core.turn_longest.get()).max().unwrap_or(0);
        self.total("cored_core_slow_turns_total", "Turns longer than 1 ms.", |c| &c.slow_turns);
        self.gauge(
            "cored_core_turn_longest_seconds",
            "The longest turn of any core since startup.",
            longest as f64 / 1e9,
        );
        self.total("cored_core_turns_total", "Turns of the cores.", |c| &c.turns);
        self.gauge("cored_cores", "Cores in use.", self.cores.len() as f64);
        self.summed_gauge("cored_disk_full", "1 while the disk of this member is full.", |core| {
            &core.is_disk_full
        });
        let name = "cored_foreign_handshakes_total";
        self.text.family(
            name,
            Type::Counter,
            "Handshakes with a copy of this cluster that has other data.",
        );
        let handshakes = self.cores.first().map_or(0, |core| core.foreign_handshakes.get());
        self.text.sample(name, &[], handshakes as f64);
        let used = facts.storage;
        let help = "Memory of the checkpoint's keys and small values.";
        self.gauge("cored_index_bytes", help, used.index_bytes as f64);
        let help = "The index size at which puts are rejected.";
        self.gauge("cored_index_limit_bytes", help, used.index_bytes_max as f64);
        let (name, (sockets, logs)) = ("cored_io_info", facts.io);
        self.text.family(name, Type::Gauge, "The I/O backends, as labels.");
        self.text.sample(name, &[("logs", logs), ("sockets", sockets)], 1.0);
        self.limits(&facts.limits);
        self.links();
        self.responses();
        let name = "cored_requests_in_flight";
        self.summed_gauge(name, "Requests awaiting a response.", |core| &core.in_flight);
        let help = "Size of the files with large values.";
        self.gauge("cored_segment_bytes", help, used.segment_bytes as f64);
        let help = "The part of those that is garbage.";
        self.gauge("cored_segment_garbage_bytes", help, used.garbage_bytes as f64);
        self.standby(facts);
        self.storage(used);
        self.histogram(
            "cored_wal_commit_duration_seconds",
            "Durable group writes, fine buckets.",
            |core| &core.durations.wal_fsync_fine,
        );
        self.total("cored_wal_groups_total", "Groups written to the logs.", |c| &c.wal_groups);
        self.total(
            "cored_wal_segment_waits_total",
            "Groups that waited for a new segment.",
            |core| &core.wal_segment_waits,
        );
        self.gauge(
            "cored_wal_unfinished_write_seconds",
            "Age of the oldest unfinished WAL write.",
            unfinished_write_ms(self.cores, facts.now_ms) as f64 / 1e3,
        );
    }

    fn storage(&mut self, used: StorageUse) {
        let name = "cored_store_allocated_bytes";
        self.summed_gauge(name, "The store's index and its newer versions.", |c| {
            &c.allocated_bytes
        });
        self.gauge(
            "cored_value_cache_bytes",
            "Memory of the cached values.",
            used.cache_bytes as f64,
        );
        self.total("cored_value_cache_hits_total", "Values found in the cache.", |c| &c.cache_hits);
        self.total("cored_value_cache_misses_total", "Values read from the disk.", |c| {
            &c.cache_misses
        });
        self.histogram(
            "cored_value_read_duration_seconds",
            "Reads of values from the disk.",
            |core| &core.durations.value_read,
        );
    }

    fn standby(&mut self, facts: &Facts) {
        let lag = |(source, _): (Option<i64>, _)| {
            source.map_or(f64::NAN, |source| (source - facts.revision).max(0) as f64)
        };
        for (name, help, value) in [
            (
                "cored_standby_caught_up_timestamp_seconds",
                "The standby has everything that its source had at this time; 0 if it never had.",
                facts.standby_state.map(|(_, at_ms)| at_ms as f64 / 1e3),
            ),
            (
                "cored_standby_lag_revisions",
                "Revisions behind the source; NaN if unknown.",
                facts.standby.map(lag),
            ),
            (
                "cored_standby_last_contact_seconds",
                "Time since a quorum of the source confirmed its revision.",
                facts.standby.map(|(_, silence)| silence.as_secs_f64()),
            ),
        ] {
            self.text.family(name, Type::Gauge, help);
            value.into_iter().for_each(|value| self.text.sample(name, &[], value));
        }
        let name = "cored_standby_state";
        self.text.family(name, Type::Gauge, "1 for the state of this standby, 0 for the others.");
        for state in State::ALL.into_iter().filter(|_| facts.standby_state.is_some()) {
            let is_current = facts.standby_state.is_some_and(|(current, _)| current == state);
            self.text.sample(name, &[("state", state.name())], f64::from(is_current));
        }
    }

    fn limits(&mut self, limits: &[LimitUse]) {
        type Family = (&'static str, Type, &'static str, fn(&LimitUse) -> i64);
        let families: [Family; 3] = [
            ("cored_limit_max", Type::Gauge, "A limit of a user or prefix.", |it| it.max),
            (
                "cored_limit_rejected_total",
                Type::Counter,
                "Requests that a limit rejected.",
                |it| it.rejected,
            ),
            ("cored_limit_used", Type::Gauge, "The use of a limit; for a rate, the total.", |it| {
                it.used
            }),
        ];
        for (name, kind, help, value) in families.into_iter().filter(|_| !limits.is_empty()) {
            self.text.family(name, kind, help);
            for limit in limits {
                let labels = [("limit", limit.name), ("subject", &limit.subject)];
                self.text.sample(name, &labels, value(limit) as f64);
            }
        }
    }

    /// Writes latency histograms. To save space, omits methods that were never called.
    fn responses(&mut self) {
        let name = "cored_request_duration_seconds";
        let help = "Latency of unary requests from arrival to response, fine buckets.";
        self.text.family(name, Type::Histogram, help);
        for (at, method) in Method::ALL.iter().enumerate() {
            let parts = self.cores.iter().map(|core| &core.durations.calls[at].latency);
            if let Some(summed) = Histogram::sum(parts)
                && summed.counts.last().is_some_and(|count| *count > 0)
            {
                let labels = [("grpc_method", method.name()), ("grpc_service", method.service())];
                self.text.histogram(name, &labels, &summed);
            }
        }
    }

    fn etcd(&mut self, facts: &Facts) {
        let name = "etcd_cluster_version";
        self.text.family(name, Type::Gauge, "The cluster version, as a label.");
        self.text.sample(name, &[("cluster_version", "3.7")], 1.0);
        let name = "etcd_debugging_auth_revision";
        self.gauge(name, "The revision of users and roles.", facts.auth_revision as f64);
        self.total("etcd_debugging_lease_granted_total", "Leases granted.", |c| &c.leases_granted);
        self.total("etcd_debugging_lease_renewed_total", "Leases kept alive.", |c| {
            &c.leases_renewed
        });
        // As in etcd, expired leases also count as revoked.
        let per_core = |core: &CoreMetrics| core.leases_revoked.get() + core.leases_expired.get();
        let revoked: u64 = self.cores.iter().map(|core| per_core(core)).sum();
        self.counter("etcd_debugging_lease_revoked_total", "Leases revoked.", revoked as f64);
        let compacted = self.cores.iter().map(|core| core.compacted.get()).max().unwrap_or(0);
        self.gauge(
            "etcd_debugging_mvcc_compact_revision",
            "The revision of the last compaction, -1 before any.",
            if compacted > 0 { compacted as f64 } else { -1.0 },
        );
        self.gauge(
            "etcd_debugging_mvcc_current_revision",
            "The current revision.",
            facts.revision as f64,
        );
        let name = "etcd_debugging_mvcc_db_compaction_keys_total";
        self.total(name, "Versions removed by compaction.", |c| &c.collected);
        let compacted_s = self.cores.iter().map(|core| core.compacted_s.get()).max().unwrap_or(0);
        self.gauge(
            "etcd_debugging_mvcc_db_compaction_last",
            "The time of the last compaction, 0 if there was none since startup.",
            compacted_s as f64,
        );
        self.total("etcd_debugging_mvcc_events_total", "Events sent.", |c| &c.events);
        self.summed_gauge("etcd_debugging_mvcc_keys_total", "Keys.", |c| &c.keys);
        let name = "etcd_debugging_mvcc_pending_events_total";
        self.summed_gauge(name, "Events waiting to be sent.", |c| &c.pending_events);
        let name = "etcd_debugging_mvcc_slow_watcher_total";
        self.summed_gauge(name, "Watchers that are catching up.", |c| &c.slow_watchers);
        let name = "etcd_debugging_mvcc_total_put_size_in_bytes";
        self.summed_gauge(name, "Bytes of keys and values that were put.", |c| &c.put_bytes);
        self.summed_gauge("etcd_debugging_mvcc_watch_stream_total", "Watch streams.", |c| {
            &c.watch_streams
        });
        self.summed_gauge("etcd_debugging_mvcc_watcher_total", "Watchers.", |c| &c.watchers);
        let name = "etcd_debugging_server_alarms";
        self.text.family(name, Type::Gauge, "1 for each active alarm, by member.");
        for core in self.cores {
            for alarm in &*core.alarms.lock().unwrap_or_else(PoisonError::into_inner) {
                let kind = if is_fence(alarm) { "FENCED" } else { alarm.alarm().as_str_name() };
                let member = format!("{:x}", alarm.member_id);
                self.text.sample(name, &[("alarm_type", kind), ("server_id", &member)], 1.0);
            }
        }
        let name = "etcd_debugging_server_lease_expired_total";
        self.total(name, "Leases expired.", |c| &c.leases_expired);
        self.disk();
        self.network(facts.member_id);
        self.server(facts);
    }

    fn disk(&mut self) {
        self.histogram(
            "etcd_disk_backend_commit_duration_seconds",
            "Time until a write is committed and applied.",
            |core| &core.durations.commit,
        );
        self.histogram(
            "etcd_disk_wal_fsync_duration_seconds",
            "Durable group writes of the logs.",
            |core| &core.durations.wal_fsync,
        );
        self.summed_gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the logs.", |c| {
            &c.wal_bytes
        });
        let name = "etcd_mvcc_db_total_size_in_bytes";
        self.summed_gauge(name, "Bytes of keys and values, including garbage.", |c| &c.db_bytes);
        let name = "etcd_mvcc_db_total_size_in_use_in_bytes";
        self.summed_gauge(name, "Bytes of the store in use.", |c| &c.db_in_use_bytes);
        self.total("etcd_mvcc_delete_total", "Deletes seen.", |core| &core.deletes);
        self.histogram("etcd_mvcc_hash_duration_seconds", "Latency of Hash.", |c| {
            &c.durations.hash
        });
        self.histogram("etcd_mvcc_hash_rev_duration_seconds", "Latency of HashKV.", |c| {
            &c.durations.hash_kv
        });
        self.total("etcd_mvcc_put_total", "Puts seen.", |core| &core.puts);
        self.total("etcd_mvcc_range_total", "Ranges seen.", |core| &core.ranges);
        self.total("etcd_mvcc_txn_total", "Transactions seen.", |core| &core.txns);
    }

    fn server(&mut self, facts: &Facts) {
        let flag = |flag| f64::from(u8::from(flag));
        let name = "etcd_server_client_requests_total";
        self.text.family(name, Type::Counter, "Requests by client version.");
        let mut clients = BTreeMap::new();
        for (version, kind, count) in self.cores.iter().flat_map(|core| core.clients.each()) {
            *clients.entry((version, kind)).or_insert(0) += count;
        }
        for ((version, kind), count) in clients {
            let labels = [("client_api_version", version), ("type", kind)];
            self.text.sample(name, &labels, count as f64);
        }
        let name = "etcd_server_feature_enabled";
        self.text.family(name, Type::Gauge, "Whether a feature is on.");
        for (feature, is_on) in facts.features.all() {
            let labels = [("name", feature.name), ("stage", feature.stage)];
            self.text.sample(name, &labels, flag(is_on));
        }
        self.gauge(
            "etcd_server_has_leader",
            "Whether there is a leader.",
            flag(facts.leader.is_some()),
        );
        self.total("etcd_server_health_failures", "Failures of /health.", |c| &c.health.error);
        self.total("etcd_server_health_success", "Successes of /health.", |c| &c.health.success);
        self.checks();
        let name = "etcd_server_heartbeat_send_failures_total";
        self.total(name, "Leader heartbeats that were sent late.", |c| &c.late_heartbeats);
        let name = "etcd_server_id";
        self.text.family(name, Type::Gauge, "The member ID, as a label.");
        self.text.sample(name, &[("server_id", &format!("{:x}", facts.member_id))], 1.0);
        let leads = flag(facts.leader == Some(facts.member_id));
        self.gauge("etcd_server_is_leader", "Whether this member is the leader.", leads);
        let name = "etcd_server_is_learner";
        self.summed_gauge(name, "Whether this member is a learner.", |core| &core.is_learner);
        let changes = facts.leader_changes as f64;
        self.counter("etcd_server_leader_changes_seen_total", "Leader changes seen.", changes);
        let name = "etcd_server_proposals_applied_total";
        self.summed_gauge(name, "Entries applied, all lanes together.", |c| &c.raft_applied);
        let name = "etcd_server_proposals_committed_total";
        self.summed_gauge(name, "Entries committed, all lanes together.", |c| &c.raft_committed);
        self.total("etcd_server_proposals_failed_total", "Proposals that failed.", |c| {
            &c.proposals_failed
        });
        let name = "etcd_server_proposals_pending";
        self.summed_gauge(name, "Requests awaiting a response.", |c| &c.in_flight);
        let quota = facts.quota_bytes as f64;
        self.gauge("etcd_server_quota_backend_bytes", "The quota of the store.", quota);
        let name = "etcd_server_read_indexes_failed_total";
        self.total(name, "Read index requests that failed.", |c| &c.read_indexes_failed);
        self.total("etcd_server_slow_apply_total", "Turns longer than 100 ms.", |c| {
            &c.slow_applies
        });
        let name = "etcd_server_slow_read_indexes_total";
        self.total(name, "Read index requests that had to be resent.", |c| &c.read_indexes_slow);
        let name = "etcd_server_version";
        self.text.family(name, Type::Gauge, "The compatible version of etcd, as a label.");
        self.text.sample(name, &[("server_version", cored_config::ETCD_VERSION)], 1.0);
    }

    /// Writes the health check counters. Like etcd, omits results that never occurred.
    fn checks(&mut self) {
        let name = "etcd_server_healthchecks_total";
        self.text.family(name, Type::Counter, "Checks of /livez and /readyz, by result.");
        for (at, (kind, check)) in CHECKS.into_iter().enumerate() {
            type Result = (&'static str, fn(&CheckResults) -> &Number);
            let results: [Result; 2] =
                [("error", |checked| &checked.error), ("success", |checked| &checked.success)];
            for (status, number) in results {
                let parts = self.cores.iter().map(|core| number(&core.checks[at]).get());
                let count: u64 = parts.sum();
                if count > 0 {
                    let labels = [("name", check), ("status", status), ("type", kind)];
                    self.text.sample(name, &labels, count as f64);
                }
            }
        }
    }

    fn grpc(&mut self, extensive: bool) {
        let mut order: Vec<usize> = (0..Method::ALL.len()).collect();
        order.sort_by_key(|at| (Method::ALL[*at].name(), Method::ALL[*at].service()));
        let mut codes: Vec<usize> = (0..CODES).collect();
        codes.sort_by_key(|code| CODE_NAMES[*code]);
        let name = "grpc_server_handled_total";
        self.text.family(name, Type::Counter, "Completed calls, by status code.");
        for code in codes {
            for &at in &order {
                let sum = self.calls(at, |calls| &calls.handled[code]);
                let mut labels = vec![("grpc_code", CODE_NAMES[code])];
                labels.extend(method_labels(Method::ALL[at]));
                self.text.sample(name, &labels, sum);
            }
        }
        if extensive {
            let name = "grpc_server_handling_seconds";
            self.text.family(name, Type::Histogram, "Call durations.");
            for &at in &order {
                let parts = self.cores.iter().map(|core| &core.durations.calls[at].took);
                if let Some(summed) = Histogram::sum(parts) {
                    self.text.histogram(name, &method_labels(Method::ALL[at]), &summed);
                }
            }
        }
        type Family = (&'static str, &'static str, fn(&Calls) -> &Number);
        let families: [Family; 3] = [
            ("grpc_server_msg_received_total", "Messages received.", |calls| &calls.received),
            ("grpc_server_msg_sent_total", "Messages sent.", |calls| &calls.sent),
            ("grpc_server_started_total", "Calls started.", |calls| &calls.started),
        ];
        for (name, help, number) in families {
            self.text.family(name, Type::Counter, help);
            for &at in &order {
                let sum = self.calls(at, number);
                self.text.sample(name, &method_labels(Method::ALL[at]), sum);
            }
        }
    }

    fn system(&mut self, process: &Process) {
        let (open, max) = (process.open_fds as f64, process.max_fds as f64);
        self.gauge("os_fd_limit", "The file descriptor limit.", max);
        self.gauge("os_fd_used", "Open descriptors.", open);
        self.counter("process_cpu_seconds_total", "CPU time.", process.cpu_seconds);
        self.gauge("process_max_fds", "The file descriptor limit.", max);
        let (received, sent) = (process.received_bytes, process.transmitted_bytes);
        let name = "process_network_receive_bytes_total";
        self.counter(name, "Bytes received over the network.", received as f64);
        let name = "process_network_transmit_bytes_total";
        self.counter(name, "Bytes sent over the network.", sent as f64);
        self.gauge("process_open_fds", "Open descriptors.", open);
        let resident = process.resident_bytes as f64;
        self.gauge("process_resident_memory_bytes", "Memory in use.", resident);
        let started = process.start_time_seconds;
        self.gauge("process_start_time_seconds", "Start time, in Unix seconds.", started);
        let size = process.virtual_bytes as f64;
        self.gauge("process_virtual_memory_bytes", "Address space.", size);
    }

    fn calls(&self, at: usize, number: impl Fn(&Calls) -> &Number) -> f64 {
        self.cores.iter().map(|core| number(&core.durations.calls[at]).get()).sum::<u64>() as f64
    }

    pub(super) fn total(
        &mut self,
        name: &str,
        help: &str,
        number: impl Fn(&CoreMetrics) -> &Number,
    ) {
        let sum: u64 = self.cores.iter().map(|core| number(core).get()).sum();
        self.counter(name, help, sum as f64);
    }

    fn summed_gauge(&mut self, name: &str, help: &str, number: impl Fn(&CoreMetrics) -> &Number) {
        let sum: u64 = self.cores.iter().map(|core| number(core).get()).sum();
        self.gauge(name, help, sum as f64);
    }

    fn histogram(&mut self, name: &str, help: &str, part: impl Fn(&CoreMetrics) -> &Histogram) {
        self.text.family(name, Type::Histogram, help);
        if let Some(summed) = Histogram::sum(self.cores.iter().map(|core| part(core))) {
            self.text.histogram(name, &[], &summed);
        }
    }

    fn counter(&mut self, name: &str, help: &str, value: f64) {
        self.text.family(name, Type::Counter, help);
        self.text.sample(name, &[], value);
    }

    fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.text.family(name, Type::Gauge, help);
        self.text.sample(name, &[], value);
    }
}

fn method_labels(method: Method) -> [(&'static str, &'static str); 3] {
    let kind = match method.kind() {
        Kind::Unary => "unary",
        Kind::ServerStream => "server_stream",
        Kind::ClientStream => "client_stream",
        Kind::BidiStream => "bidi_stream",
    };
    [("grpc_method", method.name()), ("grpc_service", method.service()), ("grpc_type", kind)]
}
