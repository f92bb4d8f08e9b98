//! The ways in which a row of the table turns the cores' values into samples.

use std::collections::BTreeMap;
use std::sync::Arc;

use cored_proto::{CODE_NAMES, Kind, Method};
use cored_store::standby::{State, is_fence};

use super::{CoreMetrics, Metric, Peer, Type};
use crate::client_limits::ClientLimit;
use crate::clients::RequestCount;
use crate::facts::{ConditionState, Facts, LimitUse};
use crate::histogram::Histogram;
use crate::text::{Labels, Text};
use crate::waits::Wait;
use crate::{CHECKS, Calls, Number};

/// Writes the samples of one metric. The rows of the table call its methods.
pub(crate) struct Family<'a> {
    pub cores: &'a [Arc<CoreMetrics>],
    pub facts: &'a Facts,
    /// Each core's metrics for each peer, by member ID. Core 0 comes first.
    pub peers: &'a BTreeMap<u64, Vec<Arc<Peer>>>,
    pub metric: &'a Metric,
    pub text: &'a mut Text,
    /// The offset of this family in `text`.
    pub start: usize,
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
        if let Some(value) = value {
            self.value(value);
        }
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

    /// For a field in milliseconds.
    pub fn max_ms(&mut self, field: CoreField) {
        self.value(self.largest(field) / 1e3);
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

    pub fn known_peers(&mut self) {
        for member in self.peers.keys().copied().chain([self.facts.member_id]) {
            self.pair_sample(member, 1);
        }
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

    /// For each peer: the sum of a counter, or core 0's gauge.
    fn scaled_link(&mut self, field: PeerField, divisor: f64) {
        for (member, cores) in self.peers {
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
        for RequestCount { version, kind, count } in
            self.cores.iter().flat_map(|core| core.clients.each())
        {
            *clients.entry((version, kind)).or_insert(0) += count;
        }
        for ((version, kind), count) in clients {
            self.sample(&[("client_api_version", version), ("type", kind)], count as f64);
        }
    }

    pub fn client_limits(&mut self) {
        for limit in ClientLimit::ALL {
            self.sample(&[("limit", limit.name())], limit.reached_count() as f64);
        }
    }

    pub fn slow_requests(&mut self) {
        for wait in Wait::ALL {
            let count = self.total(|core| &core.slow_requests[wait as usize]);
            self.sample(&[("waited_for", wait.name())], count);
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
            for alarm in &*core.alarms.lock() {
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

    pub fn memory_budgets(&mut self) {
        for &(consumer, bytes) in &self.facts.memory_budgets {
            self.sample(&[("consumer", consumer)], bytes as f64);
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
            let mut labels = vec![("limit", limit.name)];
            labels.extend(limit.subject.as_deref().map(|subject| ("subject", subject)));
            self.sample(&labels, value(limit) as f64);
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
        let lag = match source {
            Some(source) => (source - self.facts.revision).max(0) as f64,
            None => f64::NAN,
        };
        self.value(lag);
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
