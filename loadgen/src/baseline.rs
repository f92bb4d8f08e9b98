//! Compares a run's JSON result with that of an earlier run.

use std::fmt::Write;
use std::io;
use std::path::Path;

use serde_json::{Value, json};

use crate::numbers::short;

/// The metrics compared per operation kind: title, JSON pointer, and whether higher is better.
const KIND_METRICS: [(&str, &str, bool); 6] = [
    ("per s", "/per_s", true),
    ("keys per s", "/keys_per_s", true),
    ("p50 ms", "/response_ms/p50", false),
    ("p99 ms", "/response_ms/p99", false),
    ("p99.9 ms", "/response_ms/p999", false),
    ("max ms", "/response_ms/max", false),
];
/// The metrics compared for the run as a whole.
const RUN_METRICS: [(&str, &str, bool); 2] = [
    ("server µs per op", "/cpu/server_us_per_op", false),
    ("highest rate", "/sweep/highest_per_s", true),
];

/// An earlier result.
#[derive(Clone, Debug)]
pub struct Baseline {
    name: String,
    result: Value,
}

struct Row {
    name: String,
    before: f64,
    now: f64,
    more_is_better: bool,
}

impl Baseline {
    /// Reads a file written by --json.
    pub fn read(path: &Path) -> io::Result<Baseline> {
        let text = cored_config::encoding::decode(&std::fs::read(path)?);
        let result: Value = serde_json::from_str(&text.map_err(io::Error::other)?)?;
        if !result["kinds"].is_object() {
            return Err(io::Error::other("not a result written by --json"));
        }
        Ok(Baseline { name: path.display().to_string(), result })
    }

    fn rows(&self, now: &Value) -> Vec<Row> {
        let mut rows = Vec::new();
        if is_invalid(&self.result) || is_invalid(now) {
            return rows;
        }
        let mut compare =
            |kind: &str, before: &Value, now: &Value, (title, path, more_is_better)| {
                let number = |value: &Value| value.pointer(path).and_then(Value::as_f64);
                // A number that was not measured is null, or 0 in the results of 0.8.
                if let (Some(before), Some(now)) = (number(before), number(now))
                    && before > 0.0
                {
                    let name = format!("{kind} {title}").trim().to_owned();
                    rows.push(Row { name, before, now, more_is_better });
                }
            };
        for (kind, now) in now["kinds"].as_object().into_iter().flatten() {
            for number in KIND_METRICS {
                compare(kind, &self.result["kinds"][kind], now, number);
            }
        }
        for number in RUN_METRICS {
            compare("", &self.result, now, number);
        }
        rows
    }

    /// Lists the settings that differ, since they may explain different results.
    fn differences(&self, now: &Value) -> Vec<String> {
        let settings = now["load"].as_object().into_iter().flatten();
        let load_settings = settings
            .filter(|(name, _)| !["endpoints", "seed"].contains(&name.as_str()))
            .map(|(name, now)| (name.as_str(), &self.result["load"][name], now));
        let run_settings =
            ["version", "machine"].map(|name| (name, &self.result[name], &now[name]));
        let server = ("server", &self.result["server"]["summary"], &now["server"]["summary"]);
        std::iter::once(server)
            .chain(load_settings)
            .chain(run_settings)
            .filter(|(_, before, now)| before != now)
            .map(|(name, before, now)| {
                let text = |value: &Value| match value {
                    Value::Null => "none".to_owned(),
                    value => value.to_string(),
                };
                format!("{name}: {} before, {} now", text(before), text(now))
            })
            .collect()
    }

    pub fn table(&self, now: &Value) -> String {
        let mut out =
            format!("\ncompared with {}\n{:<32}{:>12}{:>12}\n", self.name, "", "before", "now");
        for Row { name, before, now, .. } in self.rows(now) {
            let percent = 100.0 * (now / before - 1.0);
            let before = short(before);
            let now = short(now);
            let _ = writeln!(out, "{name:<32}{before:>12}{now:>12}{percent:>+9.1} %");
        }
        if is_invalid(&self.result) || is_invalid(now) {
            out.push_str("nothing is compared, because one of the runs is invalid\n");
        }
        for difference in self.differences(now) {
            let _ = writeln!(out, "different {difference}");
        }
        out
    }

    /// The comparison and the earlier result, for the HTML page.
    pub fn json(&self, now: &Value) -> Value {
        let row = |row: &Row| {
            json!({
                "name": row.name, "before": row.before, "now": row.now,
                "more_is_better": row.more_is_better,
            })
        };
        json!({
            "name": self.name, "result": self.result,
            "rows": self.rows(now).iter().map(row).collect::<Vec<_>>(),
            "differences": self.differences(now),
        })
    }
}

fn is_invalid(result: &Value) -> bool {
    result["invalid"].as_array().is_some_and(|reasons| !reasons.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_metrics_are_compared_and_differing_settings_listed() {
        let result = |per_s: f64, clients: u32| {
            json!({
                "version": "1", "load": {"clients": clients, "seed": per_s},
                "kinds": {"put": {"per_s": per_s, "response_ms": {"p99": 2.0}}},
                "cpu": {"server_us_per_op": 0.0},
            })
        };
        let baseline = Baseline { name: "old.json".to_owned(), result: result(1000.0, 5) };
        let table = baseline.table(&result(1100.0, 6));
        let lines: Vec<&str> = table.lines().skip(3).collect();
        assert_eq!(
            lines,
            [
                "put per s                               1000        1100    +10.0 %",
                "put p99 ms                             2.000       2.000     +0.0 %",
                "different clients: 5 before, 6 now",
            ]
        );
        let mut invalid = result(9000.0, 5);
        invalid["invalid"] = json!(["5 of 5 range requests found no key"]);
        assert!(!baseline.table(&invalid).contains('%'));
    }
}
