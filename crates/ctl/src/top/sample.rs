//! Parses a member's `/metrics`, and derives rates and latencies from two samples. Most of the
//! metrics are etcd's.

use std::collections::BTreeMap;
use std::time::Duration;

/// Members ping each other twice a second. One that is silent for this long is not heard.
pub const SILENT_S: f64 = 1.5;

/// Histogram buckets as (upper bound in seconds, cumulative count), in ascending order.
pub type Buckets = Vec<(f64, f64)>;

/// Call statistics for one method.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Calls {
    /// Messages from clients. Unlike a call count, this includes each lease renewal on a stream.
    pub received: f64,
    pub failed: f64,
    /// Call durations. etcd reports them only with `--metrics extensive`.
    pub took: Buckets,
}

/// One scrape of `/metrics`.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// When it was taken, by the monotonic clock.
    at: Duration,
    pub methods: BTreeMap<String, Calls>,
    /// WAL sync durations.
    pub disk: Buckets,
    /// The member ID, in hexadecimal.
    pub id: String,
    /// Each limit's maximum, use and rejections, by its subject and name.
    pub limits: BTreeMap<(String, String), [f64; 3]>,
    /// The `cored_peer_*` metrics without that prefix, and `sent_bytes_total`, by the peer's ID.
    pub peers: BTreeMap<String, BTreeMap<String, f64>>,
    /// The IDs of the members to which it is connected. etcd has only this.
    connected: Vec<String>,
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
        let mut coarse = Vec::new();
        for line in page.lines().filter(|line| !line.starts_with('#')) {
            let Some((series, value)) = line.rsplit_once(' ') else { continue };
            let Ok(value) = value.parse::<f64>() else { continue };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            let label = |name| label(labels, name);
            let bucket = || Some((label("le")?.parse::<f64>().ok()?, value));
            let owned = |name| label(name).unwrap_or_default().to_owned();
            let method = owned("grpc_method");
            match name {
                "grpc_server_msg_received_total" => {
                    sample.methods.entry(method).or_default().received += value;
                }
                "grpc_server_handled_total"
                    if !matches!(label("grpc_code"), Some("OK" | "Canceled")) =>
                {
                    sample.methods.entry(method).or_default().failed += value;
                }
                "cored_request_duration_seconds_bucket" => {
                    sample.methods.entry(method).or_default().took.extend(bucket());
                }
                // A stream's duration is up to its client, so it is not a latency.
                "grpc_server_handling_seconds_bucket" if label("grpc_type") == Some("unary") => {
                    coarse.push((method, bucket()));
                }
                "cored_wal_commit_duration_seconds_bucket" => sample.disk.extend(bucket()),
                "etcd_disk_wal_fsync_duration_seconds_bucket" if !page.contains("\ncored_") => {
                    sample.disk.extend(bucket());
                }
                "cored_limit_max" | "cored_limit_used" | "cored_limit_rejected_total" => {
                    let limit = ["subject", "limit"].map(owned);
                    let at = usize::from(name.ends_with("used"))
                        + 2 * usize::from(name.ends_with("total"));
                    sample.limits.entry(limit.into()).or_default()[at] = value;
                }
                _ if let Some(name) = name.strip_prefix("cored_peer_") => {
                    sample.peers.entry(owned("member")).or_default().insert(name.to_owned(), value);
                }
                // It comes after those, and includes removed members.
                "etcd_network_peer_sent_bytes_total" => {
                    if let Some(peer) = sample.peers.get_mut(label("To").unwrap_or_default()) {
                        peer.insert("sent_bytes_total".to_owned(), value);
                    }
                }
                "etcd_network_active_peers" if value > 0.0 => {
                    sample.connected.push(owned("Remote"))
                }
                "cored_standby_state" if value > 0.0 => sample.standby = Some(owned("state")),
                "etcd_server_id" => sample.id = owned("server_id"),
                _ if labels.is_empty() => drop(sample.plain.insert(name.to_owned(), value)),
                _ => {}
            }
        }
        // Prefer cored's finer buckets.
        let has_fine = sample.methods.values().any(|calls| !calls.took.is_empty());
        for (method, bucket) in coarse.into_iter().filter(|_| !has_fine) {
            sample.methods.entry(method).or_default().took.extend(bucket);
        }
        sample
    }

    /// Whether this member has just heard from the one with this hexadecimal ID.
    pub fn hears(&self, id: &str) -> bool {
        match self.peers.get(id).and_then(|it| it.get("silent_seconds")) {
            Some(silent_s) => *silent_s < SILENT_S,
            None => self.connected.iter().any(|it| it == id),
        }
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

pub fn since(now: &Buckets, before: &Buckets) -> Buckets {
    let earlier = |at: usize| before.get(at).map_or(0.0, |(_, count)| *count);
    now.iter().enumerate().map(|(at, (le, count))| (*le, (count - earlier(at)).max(0.0))).collect()
}

/// Adds buckets that have the same bounds.
pub fn add(sum: &mut Buckets, more: &Buckets) {
    if sum.is_empty() {
        return sum.clone_from(more);
    }
    sum.iter_mut().zip(more).for_each(|(sum, more)| sum.1 += more.1);
}

/// Estimates quantile `part` in milliseconds. `None` if the histogram is empty.
pub fn quantile(buckets: &Buckets, part: f64) -> Option<f64> {
    let rank = part * buckets.last().filter(|(_, count)| *count > 0.0)?.1;
    let at = buckets.iter().position(|(_, count)| *count >= rank)?;
    let (low, under) = if at > 0 { buckets[at - 1] } else { (0.0, 0.0) };
    let (high, count) = buckets[at];
    let seconds = match high.is_finite() {
        true => low + (high - low) * (rank - under) / (count - under).max(1e-9),
        false => low,
    };
    Some(seconds * 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "# HELP grpc_server_handled_total Calls.
grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\"} 5
grpc_server_handled_total{grpc_code=\"Unavailable\",grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\"} 2
grpc_server_msg_received_total{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 7
grpc_server_handling_seconds_bucket{grpc_method=\"Put\",grpc_type=\"unary\",le=\"0.005\"} 8
grpc_server_handling_seconds_bucket{grpc_method=\"Put\",grpc_type=\"unary\",le=\"+Inf\"} 10
grpc_server_handling_seconds_bucket{grpc_method=\"Watch\",grpc_type=\"bidi_stream\",le=\"+Inf\"} 10
etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"} 3
etcd_server_id{server_id=\"8e9e05c52164694d\"} 1
etcd_server_is_leader 1
process_cpu_seconds_total 1.5e+00
";

    #[test]
    fn parses_etcd_metrics() {
        let sample = Sample::parse_at(PAGE, Duration::ZERO);
        let took = vec![(0.005, 8.0), (f64::INFINITY, 10.0)];
        let put = Calls { received: 7.0, failed: 2.0, took };
        assert_eq!(sample.methods, [("Put".to_owned(), put)].into());
        assert_eq!(sample.disk, [(0.001, 3.0)]);
        assert_eq!(
            (&*sample.id, sample.get("etcd_server_is_leader")),
            ("8e9e05c52164694d", Some(1.0))
        );
        let later = PAGE.replace("1.5e+00", "2.5");
        let later = Sample::parse_at(&later, Duration::from_secs(2));
        assert_eq!(later.rate(&sample, "process_cpu_seconds_total"), Some(0.5));
        assert_eq!(later.rate(&sample, "cored_cores"), None);
    }

    #[test]
    fn the_finer_buckets_of_cored_are_preferred() {
        let own = "\ncored_request_duration_seconds_bucket{grpc_method=\"Put\",le=\"1e-06\"} 1
cored_wal_commit_duration_seconds_bucket{le=\"1e-06\"} 2\n";
        let sample = Sample::parse(&format!("{own}{PAGE}"));
        assert_eq!(sample.methods["Put"].took, [(1e-6, 1.0)]);
        assert_eq!(sample.disk, [(1e-6, 2.0)]);
    }

    #[test]
    fn quantiles_lie_within_their_buckets() {
        let buckets = vec![(0.001, 50.0), (0.002, 100.0), (0.004, 100.0), (f64::INFINITY, 101.0)];
        assert_eq!(quantile(&buckets, 0.5).map(f64::round), Some(1.0));
        assert_eq!(quantile(&buckets, 0.8).map(|ms| (ms * 100.0).round()), Some(162.0));
        assert_eq!(quantile(&buckets, 1.0), Some(4.0));
        assert_eq!(quantile(&since(&buckets, &buckets), 0.5), None);
    }
}
