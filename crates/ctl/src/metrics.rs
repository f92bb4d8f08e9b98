//! Parses a member's `/metrics`, and derives rates from two samples. Also works with etcd.

use std::collections::BTreeMap;
use std::time::Duration;

/// Members ping each other twice a second. One that is silent for this long is not heard.
pub const SILENT_S: f64 = 1.5;

/// One scrape of `/metrics`.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// When it was taken, by the monotonic clock.
    at: Duration,
    /// The member ID, in hexadecimal.
    pub id: String,
    /// The `cored_peer_*` metrics without that prefix, and `sent_bytes_total`, by the peer's ID.
    pub peers: BTreeMap<String, BTreeMap<String, f64>>,
    /// The IDs of the members to which it is connected. etcd has only this.
    connected: Vec<String>,
    /// The bytes that it has received from each member, by that member's ID.
    received_bytes: BTreeMap<String, f64>,
    /// A standby's state.
    pub standby: Option<String>,
    /// All metrics without labels.
    plain: BTreeMap<String, f64>,
}

impl Sample {
    /// Parses a page that has just arrived.
    pub fn parse(page: &str) -> Sample {
        Sample::parse_at(page, Duration::from_nanos(cored_os::monotonic_ns(true) as u64))
    }

    pub fn parse_at(page: &str, at: Duration) -> Sample {
        let mut sample = Sample { at, ..Sample::default() };
        for line in page.lines().filter(|line| !line.starts_with('#')) {
            let Some((series, value)) = line.rsplit_once(' ') else { continue };
            let Ok(value) = value.parse::<f64>() else { continue };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            let label = |name| label(labels, name);
            let owned = |name| label(name).unwrap_or_default().to_owned();
            match name {
                _ if let Some(name) = name.strip_prefix("cored_peer_") => {
                    sample.peers.entry(owned("member")).or_default().insert(name.to_owned(), value);
                }
                // This follows the `cored_peer_*` metrics, and also lists removed members.
                "etcd_network_peer_sent_bytes_total" => {
                    if let Some(peer) = sample.peers.get_mut(label("To").unwrap_or_default()) {
                        peer.insert("sent_bytes_total".to_owned(), value);
                    }
                }
                "etcd_network_peer_received_bytes_total" => {
                    sample.received_bytes.insert(owned("From"), value);
                }
                "etcd_network_active_peers" if value > 0.0 => {
                    sample.connected.push(owned("Remote"))
                }
                "cored_standby_state" if value > 0.0 => sample.standby = Some(owned("state")),
                "etcd_server_id" => sample.id = owned("server_id"),
                _ if labels.is_empty() => {
                    sample.plain.insert(name.to_owned(), value);
                }
                _ => {}
            }
        }
        sample
    }

    /// Whether this member has recently heard from the one with this hexadecimal ID. That one may have
    /// stopped since, so only [`Sample::has_heard_since`] shows that it is running.
    pub fn hears(&self, id: &str) -> bool {
        match self.peers.get(id).and_then(|it| it.get("silent_seconds")) {
            Some(silent_s) => *silent_s < SILENT_S,
            None => self.is_connected(id),
        }
    }

    pub fn is_connected(&self, id: &str) -> bool {
        self.connected.iter().any(|it| it == id)
    }

    /// Whether this member has received anything from the one with this ID after the sample `before`.
    pub fn has_heard_since(&self, before: &Sample, id: &str) -> bool {
        let bytes = |sample: &Sample| sample.received_bytes.get(id).copied().unwrap_or_default();
        bytes(self) > bytes(before)
    }

    /// Returns an unlabelled metric, or `None` if the server lacks it.
    pub fn get(&self, name: &str) -> Option<f64> {
        self.plain.get(name).copied()
    }

    /// A counter's per-second rate since `before`.
    pub fn rate(&self, before: &Sample, name: &str) -> Option<f64> {
        Some(self.per_second(before, self.get(name)? - before.get(name)?))
    }

    /// Converts `growth` since `before` to a per-second rate. Negative growth, from a restart,
    /// yields 0.
    pub fn per_second(&self, before: &Sample, growth: f64) -> f64 {
        growth.max(0.0) / self.at.saturating_sub(before.at).as_secs_f64().max(0.001)
    }
}

fn label<'a>(labels: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = labels.split_once(&format!("{name}=\""))?;
    rest.split_once('"').map(|(value, _)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "# HELP grpc_server_handled_total Calls.
grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\"} 5
etcd_server_id{server_id=\"8e9e05c52164694d\"} 1
etcd_server_is_leader 1
process_cpu_seconds_total 1.5e+00
";

    #[test]
    fn parses_etcd_metrics() {
        let sample = Sample::parse_at(PAGE, Duration::ZERO);
        assert_eq!(
            (&*sample.id, sample.get("etcd_server_is_leader")),
            ("8e9e05c52164694d", Some(1.0))
        );
        let later = PAGE.replace("1.5e+00", "2.5");
        let later = Sample::parse_at(&later, Duration::from_secs(2));
        assert_eq!(later.rate(&sample, "process_cpu_seconds_total"), Some(0.5));
        assert_eq!(later.rate(&sample, "cored_cores"), None);
    }
}
