//! Formats a run's results as a table or as JSON, and derives the exit code.

use std::fmt::Write;
use std::time::{Duration, UNIX_EPOCH};

use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

use crate::numbers::{grouped, milliseconds_or_dash, per_second};
use crate::record::{KindRecord, quantile_ns};
use crate::run::{Job, Measurements};
use crate::schedule::Arrivals;
use crate::server::Server;
use crate::sizing::Sizing;
use crate::sweep::Sweep;
use crate::tag::TAG_BYTES;
use crate::usage::{PROCESS_TIME_MIN, WALL_TIME_MIN, machine};
use crate::validity;
use crate::verify::Verdict;
use crate::worker::Pacing;

/// The exit code if a guarantee was violated.
pub const EXIT_BROKEN: u8 = 4;

/// The results of a run, ready to be printed.
#[derive(Debug)]
pub struct Report<'a> {
    pub server: &'a Server,
    pub job: &'a Job,
    pub measured: &'a Measurements,
    /// The result of reading back, if requested.
    pub verdict: Option<&'a Verdict>,
    /// The sweep that this run concluded, if any.
    pub sweep: Option<&'a Sweep>,
    pub command: &'a str,
}

impl Report<'_> {
    /// 0 on success; 3 if requests failed or did nothing, the rate was not reached, or a sweep found
    /// no rate; 4 if a guarantee was violated.
    pub fn exit_code(&self) -> u8 {
        let is_good = match self.sweep {
            Some(sweep) => sweep.result().is_some(),
            None => {
                !self.has_failures()
                    && !self.measured.is_behind(self.job)
                    && self.defects().is_empty()
            }
        };
        if self.is_broken() {
            EXIT_BROKEN
        } else if is_good {
            0
        } else {
            3
        }
    }

    fn is_broken(&self) -> bool {
        self.verdict.is_some_and(|verdict| !verdict.is_good())
            || self.measured.tally.is_some_and(|tally| !tally.is_good())
    }

    /// Whether a request failed or timed out, or a guarantee was violated.
    pub fn has_failures(&self) -> bool {
        self.is_broken()
            || self.measured.record.kinds.iter().any(|kind| kind.failed > 0)
            || self.measured.outcome.pending > 0
    }

    /// The reasons why the figures do not describe the load.
    fn defects(&self) -> Vec<String> {
        let mut defects = validity::defects(self.job, self.measured);
        if self.verdict.is_some_and(|verdict| verdict.keys == 0) {
            defects.push("no write was acknowledged, so nothing was verified".to_owned());
        }
        defects
    }

    /// The human-readable result.
    pub fn table(&self) -> String {
        let mut out = self.heading();
        let _ = writeln!(
            out,
            "{:<24}{:>11}{:>11}{:>9}{:>9}{:>9}{:>9}{:>9}{:>9}",
            "", "count", "per s", "failed", "p50 ms", "p90", "p99", "p99.9", "max"
        );
        for (name, kind) in self.rows() {
            if self.job.is_fill() {
                let rate = grouped(per_second(kind.keys, self.measured.window));
                let _ = writeln!(out, "{:<24}{:>11}{rate:>11}", "fill: keys", kind.keys);
                self.row(&mut out, "fill: requests", &kind, &kind.response);
            } else if self.is_open() && name != "event" {
                self.row(&mut out, &format!("{name} since due"), &kind, &kind.response);
                self.row(&mut out, &format!("{name} since sent"), &kind, &kind.service);
            } else {
                self.row(&mut out, name, &kind, &kind.response);
            }
        }
        out.push('\n');
        self.costs(&mut out);
        if let Some(sizing) = self.sizing() {
            let _ = writeln!(out, "{}", sizing.summary());
        }
        self.problems(&mut out);
        self.checks(&mut out);
        if let Some(sweep) = self.sweep {
            out.push_str(&sweep.conclusion());
        }
        out
    }

    fn heading(&self) -> String {
        let plan = &self.job.plan;
        let settings = &plan.settings;
        let mut out = format!("server: {}\n{}: ", self.server, self.job.names().join(" + "));
        let _ = match plan.pacing {
            Pacing::Closed => write!(out, "closed loop"),
            Pacing::Open { rate_per_s, arrivals } => {
                let spacing = match arrivals {
                    Arrivals::Even => "evenly spaced",
                    Arrivals::Poisson => "Poisson",
                };
                write!(out, "open loop, {} a second, {spacing}", grouped(rate_per_s))
            }
        };
        let key_size = match self.key_bytes() {
            Some(bytes) => format!(" of {bytes} bytes"),
            None => String::new(),
        };
        let _ = write!(
            out,
            ", {} clients on {} connections, {} threads; {:.1} s after {:.1} s of warm-up\n\
             {} keys{key_size} under {:?}, values of {} bytes",
            plan.clients,
            plan.conns,
            plan.threads,
            self.measured.window.as_secs_f64(),
            plan.warmup.as_secs_f64(),
            grouped(settings.picker.count() as f64),
            plan.prefix,
            settings.value_len_bytes,
        );
        if let Some(watch) = &self.job.watch {
            let _ = write!(
                out,
                "; {} watchers on {} streams of {} connections, {} threads",
                watch.watchers, watch.streams, watch.conns, watch.threads
            );
        }
        out.push_str("\n\n");
        out
    }

    /// `None` for `k8s-cluster`, whose resources have keys of different sizes.
    fn key_bytes(&self) -> Option<usize> {
        if self.job.cluster.is_some() {
            None
        } else {
            Some(self.job.plan.settings.names.len_bytes())
        }
    }

    /// One row per kind, and the sum of the requests if there are several kinds.
    fn rows(&self) -> Vec<(&'static str, KindRecord)> {
        let names = self.job.names();
        let mut rows: Vec<_> =
            names.iter().copied().zip(self.measured.record.kinds.iter().cloned()).collect();
        if rows.len() > 1 && self.job.watch.is_none() {
            rows.push(("all", self.job.requests(&self.measured.record)));
        }
        rows
    }

    fn row(&self, out: &mut String, name: &str, kind: &KindRecord, latency: &Histogram<u64>) {
        let _ = write!(
            out,
            "{name:<24}{:>11}{:>11}{:>9}",
            kind.ok,
            grouped(per_second(kind.ok, self.measured.window)),
            kind.failed
        );
        for quantile in [0.5, 0.9, 0.99, 0.999, 1.0] {
            let _ = write!(out, "{:>9}", milliseconds_or_dash(quantile_ns(latency, quantile)));
        }
        out.push('\n');
    }

    fn costs(&self, out: &mut String) {
        let total = self.measured.record.total();
        if total.keys > 0 && !self.job.is_fill() {
            let rate = per_second(total.keys, self.measured.window);
            let _ = writeln!(out, "keys in responses {} ({} a second)", total.keys, grouped(rate));
        }
        if total.missed > 0 {
            let _ = writeln!(out, "requests that found no key {}", total.missed);
        }
        if total.rejected > 0 {
            let _ = writeln!(out, "failed compares or expired leases {}", total.rejected);
        }
        if let Some(cost) = self.cost()
            && let Some(own_us) = cost.own_us
        {
            let _ = write!(out, "cpu: {own_us:.1} µs per operation in this process");
            if let Some(server_us) = cost.server_us {
                let _ = write!(out, ", {server_us:.1} µs in the server");
            } else if !self.job.server_pids.is_empty() {
                out.push_str(", too little to measure in the server");
            }
            if let Some(percent) = cost.foreign_percent {
                let _ = write!(out, "; other processes used {percent:.1} % of a core");
            }
            out.push('\n');
        }
        for (pid, memory) in self.job.server_pids.iter().zip(&self.measured.resident_kib) {
            if let Some((now, peak)) = memory {
                let _ =
                    writeln!(out, "memory of {pid}: {} MiB, peak {} MiB", now >> 10, peak >> 10);
            }
        }
    }

    fn problems(&self, out: &mut String) {
        let outcome = &self.measured.outcome;
        for (error, times) in &self.measured.record.errors {
            let _ = writeln!(out, "{times} × {error}");
        }
        if outcome.pending > 0 {
            let _ = writeln!(out, "{} requests got no response", outcome.pending);
        }
        if outcome.unsent > 0 {
            let _ = writeln!(
                out,
                "{} requests were due but not sent; their waiting time counts in the latencies since due",
                outcome.unsent
            );
        }
        if self.measured.is_behind(self.job) {
            let _ = writeln!(
                out,
                "the rate was not reached with {} clients: the server is too slow, or --clients is too low",
                self.job.plan.clients
            );
        }
        for defect in self.defects() {
            let _ = writeln!(out, "invalid result: {defect}");
        }
    }

    fn checks(&self, out: &mut String) {
        if let Some(tally) = &self.measured.tally {
            let _ = writeln!(
                out,
                "{} watchers received {} events (warm-up included): {} missed, {} out of order",
                tally.watchers, tally.events, tally.missed, tally.out_of_order
            );
        }
        if let Some(verdict) = self.verdict.filter(|verdict| verdict.keys > 0) {
            let wrong = if self.compares_values() {
                format!("{} wrong", verdict.wrong)
            } else {
                format!("values not compared (--val-size is below {TAG_BYTES})")
            };
            let _ = writeln!(
                out,
                "read back {} keys: {} lost, {wrong}, {} acknowledgements out of order, {} written by others",
                verdict.keys, verdict.lost, verdict.out_of_order, verdict.foreign
            );
            for example in &verdict.examples {
                let _ = writeln!(out, "  {example}");
            }
        }
    }

    /// Whether `--verify` can tell the values apart, and not only their revisions.
    fn compares_values(&self) -> bool {
        self.job.plan.settings.value_len_bytes >= TAG_BYTES
    }

    /// `None` unless a fill has written keys to cored.
    fn sizing(&self) -> Option<Sizing> {
        let settings = &self.job.plan.settings;
        let has_filled = self.job.is_fill() && self.measured.record.kinds[0].keys > 0;
        (has_filled && self.server.is("cored")).then(|| {
            Sizing::new(self.job.plan_keys, settings.names.len_bytes(), settings.value_len_bytes)
        })
    }

    /// The machine-readable result. Field names include their units.
    pub fn json(&self) -> Value {
        let plan = &self.job.plan;
        let measured = self.measured;
        let mut kinds = Map::new();
        for (name, kind) in self.rows() {
            kinds.insert(name.to_owned(), self.kind_json(&kind));
        }
        let rate = match plan.pacing {
            Pacing::Closed => Value::Null,
            Pacing::Open { rate_per_s, .. } => json!(rate_per_s),
        };
        let endpoints: Vec<String> =
            plan.target.endpoints.iter().map(ToString::to_string).collect();
        let begun = measured.begun.duration_since(UNIX_EPOCH).unwrap_or_default();
        json!({
            "version": env!("CARGO_PKG_VERSION"), "command": self.command, "machine": machine(),
            "begun_unix_s": begun.as_secs(),
            "server": self.server.json(), "key_prefix": plan.prefix,
            "load": {
                "kinds": self.job.names(), "rate": rate,
                "clients": plan.clients, "conns": plan.conns, "threads": plan.threads,
                "keys": plan.settings.picker.count(), "value_bytes": plan.settings.value_len_bytes,
                "key_bytes": self.key_bytes(), "endpoints": endpoints, "seed": plan.seed,
                "sources": plan.target.sources.len().max(1),
                "call_timeout_s": plan.target.call_timeout.map(|it| it.as_secs_f64()),
                "watchers": self.job.watch.as_ref().map(|watch| watch.watchers),
            },
            "window_s": measured.window.as_secs_f64(),
            "kinds": kinds,
            "longest_stop_ms": measured.longest_stop.map(|stop| stop.as_secs_f64() * 1e3),
            "history": measured.history.json(),
            "cpu": self.cost().map(|cost| json!({
                "own_us_per_op": cost.own_us, "server_us_per_op": cost.server_us,
                "own_s": cost.own_s, "server_s": cost.server_s,
                "foreign_percent": cost.foreign_percent,
            })),
            "resident_kib": measured.resident_kib.iter()
                .map(|memory| memory.map(|(now, _)| now)).collect::<Vec<_>>(),
            "resident_peak_kib": measured.resident_kib.iter()
                .map(|memory| memory.map(|(_, peak)| peak)).collect::<Vec<_>>(),
            "sweep": self.sweep.map(Sweep::json),
            "sizing": self.sizing().as_ref().map(Sizing::json),
            "invalid": self.defects(),
            "errors": measured.record.errors,
            "unanswered": measured.outcome.pending,
            "unsent": measured.outcome.unsent,
            "watch": measured.tally.map(|tally| json!({
                "watchers": tally.watchers, "events": tally.events,
                "missed": tally.missed, "out_of_order": tally.out_of_order,
            })),
            "verify": self.verdict.map(|verdict| json!({
                "keys": verdict.keys, "lost": verdict.lost,
                "wrong": self.compares_values().then_some(verdict.wrong),
                "out_of_order": verdict.out_of_order, "foreign": verdict.foreign,
                "good": verdict.keys > 0 && verdict.is_good(), "examples": verdict.examples,
            })),
        })
    }

    fn kind_json(&self, kind: &KindRecord) -> Value {
        json!({
            "ok": kind.ok, "failed": kind.failed, "keys": kind.keys, "refused": kind.rejected,
            "missed": (!self.job.plan.is_cheap).then_some(kind.missed),
            "per_s": per_second(kind.ok, self.measured.window),
            "keys_per_s": self.job.is_fill().then(|| per_second(kind.keys, self.measured.window)),
            "response_ms": quantiles(&kind.response),
            "service_ms": quantiles(&kind.service),
        })
    }

    fn is_open(&self) -> bool {
        self.job.plan.pacing != Pacing::Closed
    }

    /// CPU time per operation, or per event for `watch`, which has few puts.
    fn cost(&self) -> Option<Cost> {
        let spent = self.measured.spent?;
        let headline = self.job.headline(&self.measured.record);
        let operations = headline.ok + if self.job.watch.is_some() { 0 } else { headline.failed };
        let each = |time: Duration| {
            (headline.ok > 0).then(|| time.as_secs_f64() * 1e6 / operations as f64)
        };
        let foreign_percent = 100.0 * spent.foreign.div_duration_f64(spent.wall);
        Some(Cost {
            own_us: each(spent.own),
            server_us: if spent.servers < PROCESS_TIME_MIN { None } else { each(spent.servers) },
            own_s: spent.own.as_secs_f64(),
            server_s: spent.servers.as_secs_f64(),
            foreign_percent: (spent.wall >= WALL_TIME_MIN).then_some(foreign_percent),
        })
    }
}

/// A figure is `None` if no operation succeeded, or if the kernel's clock is too coarse for it.
struct Cost {
    own_us: Option<f64>,
    server_us: Option<f64>,
    own_s: f64,
    server_s: f64,
    foreign_percent: Option<f64>,
}

fn quantiles(latency: &Histogram<u64>) -> Value {
    let ms = |quantile| quantile_ns(latency, quantile).map(|ns| ns as f64 / 1e6);
    json!({
        "mean": (!latency.is_empty()).then(|| latency.mean() / 1e6),
        "p50": ms(0.5), "p90": ms(0.9), "p99": ms(0.99), "p999": ms(0.999), "max": ms(1.0),
        "curve": curve(latency),
    })
}

/// Latencies in milliseconds at the quantiles 1 − 2^(−i / 2) for i = 0, 1, 2, …, as far as there are
/// enough samples. That covers the tail evenly on a log scale.
fn curve(latency: &Histogram<u64>) -> Vec<f64> {
    let quantiles = (0..100).map(|i| 1.0 - 0.5_f64.powf(f64::from(i) / 2.0));
    quantiles.map_while(|quantile| Some(quantile_ns(latency, quantile)? as f64 / 1e6)).collect()
}
