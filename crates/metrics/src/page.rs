//! Renders `/metrics` from `table`. Metrics shared with etcd get no extra labels, because
//! dashboards match exact label sets.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::facts::Facts;
use super::table::{self, CoreMetrics, Family, Peer};
use super::text::Text;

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
        for peer in &*core.peers.lock() {
            peers.entry(peer.member).or_default().push(Arc::clone(peer));
        }
    }
    let mut text = Text::default();
    for metric in table::sorted().into_iter().filter(|metric| is_wanted(metric.name)) {
        let start = text.family(metric.name, metric.kind.name(), metric.help);
        (metric.write)(&mut Family { cores, facts, peers: &peers, metric, text: &mut text, start });
    }
    text.finish()
}
