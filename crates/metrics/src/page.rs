//! Renders `/metrics` from `table`. Metrics shared with etcd get no extra labels, because
//! dashboards match exact label sets.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use cored_config::Features;
use cored_proto::{CODE_NAMES, Kind, Method};
use cored_store::standby::{State, is_fence};

use super::histogram::Histogram;
use super::process::Process;
use super::table::{self, Metric, Type};
use super::text::{Labels, Text};
use super::{CHECKS, Calls, CoreMetrics, Number, Peer};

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

/// A kind of condition, and whether this member has it.
#[derive(Clone, Copy, Debug)]
pub struct ConditionState {
    pub name: &'static str,
    pub severity: &'static str,
    pub holds: bool,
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
    pub conditions: Vec<ConditionState>,
    pub storage: StorageUse,
    pub process: Process,
}

/// The sizes of the latest checkpoint's parts, and the memory that they must fit in.
#[derive(Clone, Copy, Debug, Default)]
pub struct StorageUse {
    pub index_bytes: u64,
    pub index_bytes_max: u64,
    /// Includes `garbage_bytes`.
    pub segment_bytes: u64,
    pub garbage_bytes: u64,
    pub cache_bytes: u64,
    pub memory_limit_bytes: u64,
    pub memory_used_bytes: u64,
    pub is_memory_full: bool,
}

pub fn page(cores: &[Arc<CoreMetrics>], facts: &Facts) -> String {
    render(cores, facts, |_| true)
}

/// Only the metrics that are known before the member has loaded its data. A zero would be wrong for
/// the others.
pub fn startup_page(facts: &Facts) -> String {
    const KNOWN: [&str; 4] =
        ["cored_build_info", "cored_condition", "cored_standby_state", "etcd_server_has_leader"];
    render(&[], facts, |name| KNOWN.contains(&name) || name.starts_with("process_"))
}

fn render(cores: &[Arc<CoreMetrics>], facts: &Facts, is_wanted: fn(&str) -> bool) -> String {
    let mut peers = BTreeMap::<u64, Vec<Arc<Peer>>>::new();
    for core in cores {
        for peer in &*core.peers.lock().unwrap_or_else(PoisonError::into_inner) {
            peers.entry(peer.member).or_default().push(Arc::clone(peer));
        }
    }
    let mut text = Text::default();
    for metric in table::sorted().into_iter().filter(|metric| is_wanted(metric.name)) {
        let start = text.family(metric);
        (metric.write)(&mut Family { cores, facts, peers: &peers, metric, text: &mut text, start });
    }
    text.finish()
}

/// Writes the samples of one metric. The rows of the [table] call its methods.
pub(super) struct Family<'a> {
    pub cores: &'a [Arc<CoreMetrics>],
    pub facts: &'a Facts,
    /// Each core's metrics for each peer, by member ID. Core 0 comes first.
    peers: &'a BTreeMap<u64, Vec<Arc<Peer>>>,
    metric: &'a Metric,
    text: &'a mut Text,
    /// The offset of this family in `text`.
    start: usize,
}

type CoreField = fn(&CoreMetrics) -> &Number;
type PeerField = fn(&Peer) -> &Number;

impl Family<'_> {
    pub fn sample(&mut self, labels: &Labels<'_>, value: f64) {
        self.text.sample(self.metric.name, labels, value);
    }

    pub fn value(&mut self, value: f64) {
        self.sample(&[], value);
    }

    pub fn optional(&mut self, value: Option<f64>) {
        value.into_iter().for_each(|value| self.value(value));
    }

    /// Removes this family from the page, including its help text.
    fn omit(&mut self) {
        self.text.truncate(self.start);
    }

    pub fn total(&self, field: impl Fn(&CoreMetrics) -> &Number) -> f64 {
        self.cores.iter().map(|core| field(core).get()).sum::<u64>() as f64
    }

    fn largest(&self, field: CoreField) -> f64 {
        self.cores.iter().map(|core| field(core).get()).max().unwrap_or(0) as f64
    }

    pub fn sum(&mut self, field: CoreField) {
        self.value(self.total(field));
    }

    pub fn max(&mut self, field: CoreField) {
        self.value(self.largest(field));
    }

    /// For a field in nanoseconds.
    pub fn max_ns(&mut self, field: CoreField) {
        self.value(self.largest(field) / 1e9);
    }

    /// For a field that is 0 until it is first set.
    pub fn max_or_minus_one(&mut self, field: CoreField) {
        let largest = self.largest(field);
        self.value(if largest > 0.0 { largest } else { -1.0 });
    }

    pub fn histogram(&mut self, labels: &Labels<'_>, field: impl Fn(&CoreMetrics) -> &Histogram) {
        self.text.histogram(self.metric.name, labels, self.cores.iter().map(|core| field(core)));
    }

    /// Core 0's value for each peer, with etcd's labels for a pair of members.
    pub fn pair(&mut self, field: PeerField) {
        for (member, cores) in self.peers {
            self.pair_sample(*member, field(&cores[0]).get());
        }
    }

    /// Like [`Family::pair`], and 1 for this member itself.
    pub fn pair_or_own(&mut self, field: PeerField) {
        self.pair(field);
        self.pair_sample(self.facts.member_id, 1);
    }

    fn pair_sample(&mut self, remote: u64, value: u64) {
        let local = id(self.facts.member_id);
        self.sample(&[("Local", &local), ("Remote", &id(remote))], value as f64);
    }

    pub fn for_peer(&mut self, field: PeerField) {
        self.directed("To", field);
    }

    pub fn of_peer(&mut self, field: PeerField) {
        self.directed("From", field);
    }

    fn directed(&mut self, label: &str, field: PeerField) {
        for (member, cores) in self.peers {
            let sum: u64 = cores.iter().map(|peer| field(peer).get()).sum();
            self.sample(&[(label, &id(*member))], sum as f64);
        }
    }

    pub fn link(&mut self, field: PeerField) {
        self.scaled_link(field, 1.0);
    }

    pub fn link_ms(&mut self, field: PeerField) {
        self.scaled_link(field, 1e3);
    }

    pub fn link_us(&mut self, field: PeerField) {
        self.scaled_link(field, 1e6);
    }

    /// For each peer that is still a member: the sum of a counter, or core 0's gauge.
    fn scaled_link(&mut self, field: PeerField, divisor: f64) {
        for (member, cores) in self.peers.iter().filter(|(_, it)| it[0].is_known.get() == 1) {
            let cores = if self.metric.kind == Type::Counter { cores } else { &cores[..1] };
            let sum: u64 = cores.iter().map(|peer| field(peer).get()).sum();
            self.sample(&[("member", &id(*member))], sum as f64 / divisor);
        }
    }

    pub fn round_trips(&mut self) {
        for (member, cores) in self.peers {
            let parts = cores.iter().map(|peer| &peer.round_trip);
            self.text.histogram(self.metric.name, &[("To", &id(*member))], parts);
        }
    }

    /// A sample for each method. Its labels follow those in `first`.
    pub fn calls(&mut self, first: &Labels<'_>, field: impl Fn(&Calls) -> &Number) {
        for method in sorted_methods() {
            let sum = self.total(|core| field(&core.durations.calls[method as usize]));
            self.sample(&[first, &method_labels(method)].concat(), sum);
        }
    }

    pub fn handled(&mut self) {
        for (name, code) in BTreeMap::from_iter(CODE_NAMES.into_iter().zip(0..)) {
            self.calls(&[("grpc_code", name)], |calls| &calls.handled[code]);
        }
    }

    pub fn call_durations(&mut self) {
        if !self.facts.extensive {
            return self.omit();
        }
        for method in sorted_methods() {
            let labels = method_labels(method);
            self.histogram(&labels, |core| &core.durations.calls[method as usize].took);
        }
    }

    /// To save space, omits methods that were never called.
    pub fn latencies(&mut self) {
        for (at, method) in Method::ALL.iter().enumerate() {
            if self.cores.iter().any(|core| core.durations.calls[at].latency.count() > 0) {
                let labels = [("grpc_method", method.name()), ("grpc_service", method.service())];
                self.histogram(&labels, |core| &core.durations.calls[at].latency);
            }
        }
    }

    pub fn clients(&mut self) {
        let mut clients = BTreeMap::new();
        for (version, kind, count) in self.cores.iter().flat_map(|core| core.clients.each()) {
            *clients.entry((version, kind)).or_insert(0) += count;
        }
        for ((version, kind), count) in clients {
            self.sample(&[("client_api_version", version), ("type", kind)], count as f64);
        }
    }

    /// Like etcd, omits results that never occurred.
    pub fn checks(&mut self) {
        for (at, (kind, check)) in CHECKS.into_iter().enumerate() {
            let errors = self.total(|core| &core.checks[at].error);
            let successes = self.total(|core| &core.checks[at].success);
            for (status, count) in [("error", errors), ("success", successes)] {
                if count > 0.0 {
                    self.sample(&[("name", check), ("status", status), ("type", kind)], count);
                }
            }
        }
    }

    pub fn alarms(&mut self) {
        for core in self.cores {
            for alarm in &*core.alarms.lock().unwrap_or_else(PoisonError::into_inner) {
                let kind = if is_fence(alarm) { "FENCED" } else { alarm.alarm().as_str_name() };
                self.sample(&[("alarm_type", kind), ("server_id", &id(alarm.member_id))], 1.0);
            }
        }
    }

    pub fn conditions(&mut self) {
        for &ConditionState { name, severity, holds } in &self.facts.conditions {
            self.sample(&[("condition", name), ("severity", severity)], holds.into());
        }
    }

    pub fn features(&mut self) {
        for (feature, is_on) in self.facts.features.all() {
            self.sample(&[("name", feature.name), ("stage", feature.stage)], is_on.into());
        }
    }

    pub fn certificates(&mut self) {
        for (file, expiry_s) in &self.facts.certificates {
            self.sample(&[("file", file)], *expiry_s as f64);
        }
    }

    pub fn limits(&mut self, value: fn(&LimitUse) -> i64) {
        if self.facts.limits.is_empty() {
            self.omit();
        }
        for limit in &self.facts.limits {
            self.sample(&[("limit", limit.name), ("subject", &limit.subject)], value(limit) as f64);
        }
    }

    pub fn standby_state(&mut self) {
        let Some((current, _)) = self.facts.standby_state else { return };
        for state in State::ALL {
            self.sample(&[("state", state.name())], (state == current).into());
        }
    }

    pub fn standby_lag(&mut self) {
        let Some((source, _)) = self.facts.standby else { return };
        self.value(source.map_or(f64::NAN, |source| (source - self.facts.revision).max(0) as f64));
    }
}

/// Formats a member ID as etcd does.
fn id(member: u64) -> String {
    format!("{member:x}")
}

/// All methods, in the order of their labels.
fn sorted_methods() -> Vec<Method> {
    let mut methods = Method::ALL.to_vec();
    methods.sort_by_key(|method| (method.name(), method.service()));
    methods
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
