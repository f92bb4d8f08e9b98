//! `hot` and `slow`: the busiest keys and the slowest requests. Both work only with cored.

use std::collections::HashMap;
use std::ffi::OsString;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use cored_config::escape;
use cored_os::timestamp;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};

use crate::endpoint::endpoints;
use crate::failure::Failure;
use crate::flags::Context;
use crate::print::{Format, Outcome, size, table};
use crate::{go, kv, readable};

/// Shows the keys with the most reads and writes per second over roughly the last minute.
///
/// A trailing * means all keys with that prefix. A busy member samples its requests. Requires the
/// root role if authentication is enabled.
#[derive(Args, Debug)]
pub struct Hot {
    /// Show only keys with this prefix.
    #[arg(default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// Maximum rows per table.
    #[arg(long, default_value_t = 20)]
    limit: usize,
    /// Use all members of the cluster instead of --endpoints.
    #[arg(long)]
    cluster: bool,
}

impl Hot {
    pub async fn run(self, context: Context) -> Outcome {
        let prefix = kv::bytes(&self.prefix);
        let path = format!("/debug/hot?prefix={}", percent_encode(&prefix, NON_ALPHANUMERIC));
        let pages = pages(&context, self.cluster, &path).await?;
        let mut found = json!({});
        for kind in ["ranges", "keys"] {
            found[kind] = rates(&pages, kind, self.limit).into();
        }
        if context.out.format() == Format::Json {
            return context.out.json(&found);
        }
        for (kind, title) in [("ranges", "KEYS"), ("keys", "KEY")] {
            let rows = found[kind].as_array().into_iter().flatten().map(|rate| {
                let rates = ["reads", "writes"].map(|name| number(&rate[name]));
                let [reads, writes] = rates.map(|rate| format!("{rate:.1}"));
                vec![span(rate), reads, writes]
            });
            let rows: Vec<_> = rows.collect();
            context.out.table(&[title, "READS/S", "WRITES/S"], &rows)?;
        }
        Ok(())
    }
}

/// Sums the members' rates and returns the highest, in descending order.
fn rates(pages: &[(String, Value)], kind: &str, limit: usize) -> Vec<Value> {
    let mut sums = HashMap::<String, Value>::new();
    for rate in pages.iter().flat_map(|(_, page)| page[kind].as_array().into_iter().flatten()) {
        let name = format!("{} {}", rate["key"], rate["range_end"]);
        match sums.get_mut(&name) {
            None => {
                sums.insert(name, rate.clone());
            }
            Some(sum) => {
                for field in ["reads", "writes"] {
                    sum[field] = (number(&sum[field]) + number(&rate[field])).into();
                }
            }
        }
    }
    let mut sums: Vec<(String, Value)> = sums.into_iter().collect();
    let total = |rate: &Value| number(&rate["reads"]) + number(&rate["writes"]);
    sums.sort_by(|a, b| total(&b.1).total_cmp(&total(&a.1)).then_with(|| a.0.cmp(&b.0)));
    sums.into_iter().map(|(_, rate)| rate).take(limit).collect()
}

/// Shows the slowest requests of the last hour and what they waited for, longest wait first.
///
/// Requests that wait by design, such as lock and watch, are excluded. Requires the root role if
/// authentication is enabled.
#[derive(Args, Debug)]
pub struct Slow {
    /// Show only requests from the last DURATION.
    #[arg(long, value_parser = go::parse_duration, default_value = "1h", value_name = "DURATION")]
    since: Duration,
    /// Maximum number of requests to show.
    #[arg(long, default_value_t = 20)]
    limit: usize,
    /// Use all members of the cluster instead of --endpoints.
    #[arg(long)]
    cluster: bool,
}

impl Slow {
    pub async fn run(self, context: Context) -> Outcome {
        let path = format!("/debug/slow?since={}&limit={}", self.since.as_secs_f64(), self.limit);
        let pages = pages(&context, self.cluster, &path).await?;
        let mut requests = Vec::new();
        for (endpoint, mut page) in pages {
            for mut request in
                page["requests"].as_array_mut().map(std::mem::take).unwrap_or_default()
            {
                request["member"] = endpoint.as_str().into();
                requests.push(request);
            }
        }
        let took = |request: &Value| number(&request["took_ms"]);
        requests.sort_by(|a, b| took(b).total_cmp(&took(a)));
        requests.truncate(self.limit);
        if context.out.format() == Format::Json {
            return context.out.json(&json!({ "requests": requests }));
        }
        context.out.text(slow_table(&requests).as_bytes())
    }
}

/// Formats requests from `/debug/slow` as a table.
pub fn slow_table(requests: &[Value]) -> String {
    let rows: Vec<_> = requests.iter().map(slow_row).collect();
    table(&["TIME (UTC)", "TOOK", "METHOD", "KEYS", "SIZE", "CLIENT", "USER", "WAITED FOR"], &rows)
}

/// The waits of a request from `/debug/slow` in milliseconds, longest first. Their names depend on the
/// member's release.
pub fn waits(request: &Value) -> Vec<(&str, f64)> {
    let mut waits = Vec::new();
    for (name, value) in request.as_object().into_iter().flatten() {
        if let Some(cause) = name.strip_suffix("_ms")
            && !matches!(cause, "time" | "took")
            && number(value) >= 0.1
        {
            waits.push((cause, number(value)));
        }
    }
    waits.sort_by(|a, b| b.1.total_cmp(&a.1));
    waits
}

fn slow_row(request: &Value) -> Vec<String> {
    let text = |name: &str| escape::one_line(request[name].as_str().unwrap_or_default());
    let mut places: Vec<String> =
        waits(request).iter().map(|(cause, ms)| format!("{cause} {}", time(*ms))).collect();
    if let Some(error) = request["error"].as_str() {
        places.push(escape::one_line(error));
    }
    let moment = timestamp(request["time_ms"].as_u64().unwrap_or(0).saturating_mul(1000));
    let bytes = number(&request["request_bytes"]).max(number(&request["answer_bytes"]));
    vec![
        moment["0000-00-00T".len()..][.."00:00:00".len()].to_owned(),
        time(number(&request["took_ms"])),
        text("method"),
        if text("key").is_empty() { String::new() } else { span(request) },
        size(bytes as u64),
        text("client"),
        readable::word(request["user"].as_str().unwrap_or_default().as_bytes()),
        places.join(", "),
    ]
}

/// Fetches `path` from each member, paired with its endpoint. Members that fail are skipped with a
/// warning; it is an error only if all do.
async fn pages(
    context: &Context,
    is_cluster: bool,
    path: &str,
) -> Result<Vec<(String, Value)>, Failure> {
    let client = context.client()?;
    let mut pages = Vec::new();
    let mut failures = Vec::new();
    for endpoint in endpoints(&client, is_cluster).await? {
        match client.only(&endpoint).json(path).await {
            Ok(page) => pages.push((endpoint, page)),
            Err(error) => {
                failures.push(Failure::from(error).within(&format!("{endpoint}: "), ""));
            }
        }
    }
    if pages.is_empty()
        && let Some(last) = failures.pop()
    {
        return Err(last);
    }
    failures.iter().for_each(|failure| eprintln!("Warning: {failure}"));
    Ok(pages)
}

/// Formats a row's keys: a single key, a prefix, all keys, or a range.
fn span(fields: &Value) -> String {
    let key = bytes(&fields["key"]);
    let end = bytes(&fields["range_end"]);
    match &end[..] {
        [] => go::quoted(&key),
        [0] if key == [0] => "range over all keys".to_owned(),
        end if kv::prefix(key.clone().into()).1 == end => format!("{}*", go::quoted(&key)),
        end => format!("{} … {}", go::quoted(&key), go::quoted(end)),
    }
}

fn bytes(value: &Value) -> Vec<u8> {
    BASE64_STANDARD.decode(value.as_str().unwrap_or_default()).unwrap_or_default()
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(0.0)
}

/// Formats a duration with three significant digits, such as `1.25 s`.
pub fn time(ms: f64) -> String {
    let (value, unit) = match ms {
        ..1.0 => (ms * 1000.0, "µs"),
        1.0..1000.0 => (ms, "ms"),
        _ => (ms / 1000.0, "s"),
    };
    let digits = match value {
        100.0.. => 0,
        10.0.. => 1,
        _ => 2,
    };
    format!("{value:.digits$} {unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_summed_across_members() {
        let rate = |key: &str, end: &str, reads: f64| {
            let encode = |text: &str| BASE64_STANDARD.encode(text);
            json!({"key": encode(key), "range_end": encode(end), "reads": reads, "writes": 1.0})
        };
        let page = |rates: Vec<Value>| (String::new(), json!({ "ranges": rates }));
        let pages = [
            page(vec![rate("a/", "a0", 5.0), rate("b", "c", 9.0)]),
            page(vec![rate("a/", "a0", 7.0), rate("a/b", "a/c/d", 1.0), rate("\0", "\0", 1.0)]),
        ];
        let rates = rates(&pages, "ranges", 4);
        let line = |rate: &Value| format!("{} {}", span(rate), number(&rate["reads"]));
        let shown: Vec<String> = rates.iter().map(line).collect();
        assert_eq!(
            shown,
            ["\"a/\"* 12", "\"b\"* 9", "range over all keys 1", "\"a/b\" … \"a/c/d\" 1"]
        );
    }

    #[test]
    fn a_slow_request_is_one_line() {
        let request = json!({
            "time_ms": 1_798_029_370_999_u64, "took_ms": 1250.5, "method": "Put", "key": "aw==", "range_end": "",
            "request_bytes": 2000, "answer_bytes": 30, "disk_ms": 1200.0, "core_ms": 50.5, "client": "10.0.0.1:9",
            "error": "etcdserver: request timed out",
        });
        let expected = [
            "12:36:10",
            "1.25 s",
            "Put",
            "\"k\"",
            "2.0 kB",
            "10.0.0.1:9",
            "",
            "disk 1.20 s, core 50.5 ms, etcdserver: request timed out",
        ];
        assert_eq!(slow_row(&request), expected);
        let forged = json!({"method": "a\nb", "user": "a\rb", "error": "a\n\u{202e}b"});
        assert!(!slow_row(&forged).concat().contains(['\n', '\r', '\u{202e}']));
    }
}
