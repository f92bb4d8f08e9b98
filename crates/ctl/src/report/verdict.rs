//! Detects problems in a cluster and describes them in plain language. Each rule checks one thing;
//! the most urgent come first.

use serde_json::Value;

use crate::links::Links;
use crate::load::time;
use crate::top::{Sample, quantile, since};

/// WAL writes slower than this are reported, following etcd's recommendation.
const DISK_MS: f64 = 10.0;

/// With fewer WAL writes between the two samples, disk latency is based on all since startup.
const WRITES_MIN: f64 = 10.0;

/// A member this many revisions behind is reported as lagging.
const LAG_MAX: f64 = 1000.0;

/// Utilization at which the quota, CPUs or file descriptors are reported.
const UTILIZATION_MAX: f64 = 0.8;

/// Requests that take at least this long are reported.
const REQUEST_MS: f64 = 1000.0;

#[derive(Clone, Default)]
pub struct Facts {
    pub name: String,
    pub endpoint: String,
    /// Server name and version.
    pub release: String,
    pub error: Option<String>,
    /// Two consecutive metric samples.
    pub samples: Option<(Sample, Sample)>,
}

impl Facts {
    fn get(&self, name: &str) -> f64 {
        self.samples.as_ref().and_then(|(_, now)| now.get(name)).unwrap_or_default()
    }

    /// The WAL write latency at quantile `part`, in milliseconds.
    fn disk(&self, part: f64) -> Option<f64> {
        let (before, now) = self.samples.as_ref()?;
        let recent = since(&now.disk, &before.disk);
        let has_enough = recent.last().is_some_and(|(_, count)| *count >= WRITES_MIN);
        quantile(if has_enough { &recent } else { &now.disk }, part)
    }
}

/// Returns one sentence per finding. `alarms` holds (member, alarm type) pairs, `slow` is sorted
/// slowest first, and `now` is in Unix seconds.
pub fn verdict(
    members: &[Facts],
    links: &Links<'_>,
    alarms: &[(String, &str)],
    slow: &[Value],
    now: u64,
) -> Vec<String> {
    let mut found: Vec<String> = links.two_clusters().into_iter().collect();
    for Facts { name, .. } in members.iter().filter(|it| it.get("cored_checkpoint_corrupt") > 0.0) {
        let step = match members.len() {
            1 => "Restore a backup",
            _ => "It repairs itself from another member; check its disk",
        };
        found.push(format!("{name} has a corrupt block in its checkpoint. {step}."));
    }
    found.extend(links.copies());
    found.extend(silent(members));
    found.extend(links.faults());
    let responding: Vec<&Facts> =
        members.iter().filter(|member| member.samples.is_some()).collect();
    for (name, alarm) in alarms {
        found.push(match *alarm {
            "NOSPACE" => format!(
                "{name} has raised the NOSPACE alarm: writes that need space are rejected. Delete keys and compact, then run \
                 `coredctl alarm disarm`."
            ),
            alarm => format!("{name} has raised the alarm {alarm}."),
        });
    }
    for member in &responding {
        let name = &member.name;
        if member.get("etcd_server_has_leader") == 0.0 {
            found.push(format!("{name} has no leader, so it cannot write."));
        }
        if member.get("cored_disk_full") > 0.0 {
            found.push(format!("{name}'s disk is full."));
        }
        let stalled_s = member.get("cored_wal_unfinished_write_seconds");
        if stalled_s > 1.0 {
            found.push(format!(
                "{name}'s disk has stalled: a write has been pending for {stalled_s:.0} s."
            ));
        }
    }
    found.extend(slow_disks(&responding));
    found.extend(behind(&responding));
    for member in &responding {
        found.extend(resource_warnings(member, now));
    }
    found.extend(releases(&responding));
    found.extend(slow_requests(slow));
    if found.is_empty() {
        let disk = responding.iter().filter_map(|it| it.disk(0.99)).reduce(f64::max);
        let disk = disk.map(|ms| format!(" 99% of disk writes take at most {}.", time(ms)));
        found.push(format!("Nothing stands out.{}", disk.unwrap_or_default()));
    }
    found
}

fn silent(members: &[Facts]) -> Vec<String> {
    let mut found = Vec::new();
    for Facts { name, endpoint, error, samples, .. } in members {
        match error {
            Some(error) => found.push(format!(
                "{name} is not responding at {endpoint}: {error}. Check its process and its network. If it is lost: \
                 `coredctl member replace {name}`."
            )),
            None if samples.is_none() => {
                found.push(format!(
                    "{name} has no metrics at {endpoint}, so little is known about it."
                ));
            }
            None => {}
        }
    }
    let silent = members.iter().filter(|member| member.error.is_some()).count();
    if members.len() > 1 && silent * 2 >= members.len() {
        let all = members.len();
        let line = format!(
            "Only {} of {all} members are responding, and writes need a majority. Start the others. If they \
             are lost: `coredctl recover`.",
            all - silent
        );
        found.insert(0, line);
    }
    found
}

fn slow_disks(members: &[&Facts]) -> Vec<String> {
    let times: Vec<(&str, f64)> =
        members.iter().filter_map(|it| Some((&*it.name, it.disk(0.5)?))).collect();
    let slowest = |is_slow: bool| {
        let times = times.iter().filter(|(_, ms)| (*ms >= DISK_MS) == is_slow);
        times.map(|(_, ms)| *ms).reduce(f64::max)
    };
    let others = slowest(false).map(|ms| format!(", the others {}", time(ms))).unwrap_or_default();
    let mut found = Vec::new();
    for (name, ms) in times.iter().filter(|(_, ms)| *ms >= DISK_MS) {
        found.push(format!("{name}'s disk takes {} per write{others}.", time(*ms)));
    }
    if found.is_empty() {
        for (name, ms) in members.iter().filter_map(|it| Some((&it.name, it.disk(0.99)?))) {
            if ms >= 10.0 * DISK_MS {
                found.push(format!("1% of writes to {name}'s disk take {} or more.", time(ms)));
            }
        }
    }
    found
}

fn behind(members: &[&Facts]) -> Vec<String> {
    let revision = |member: &Facts| member.get("etcd_debugging_mvcc_current_revision");
    let latest = members.iter().map(|it| revision(it)).fold(0.0, f64::max);
    let lag = |member: &&&Facts| latest - revision(member) >= LAG_MAX;
    let line = |member: &&Facts| {
        format!(
            "{} is {} revisions behind the most up-to-date member.",
            member.name,
            latest - revision(member)
        )
    };
    members.iter().filter(lag).map(line).collect()
}

/// Reports nearly exhausted resources and frequent leader changes.
fn resource_warnings(member: &Facts, now: u64) -> Vec<String> {
    let (name, get) = (&member.name, |name| member.get(name));
    let mut found = Vec::new();
    let mut check_usage = |used: f64, all: f64, text: &str| {
        if all > 0.0 && used / all >= UTILIZATION_MAX {
            found.push(format!("{name} uses {:.0} % of {text}.", used / all * 100.0));
        }
    };
    let quota = get("etcd_server_quota_backend_bytes");
    check_usage(
        get("etcd_mvcc_db_total_size_in_use_in_bytes"),
        quota,
        "its quota; at 100 % writes are rejected",
    );
    check_usage(get("process_open_fds"), get("process_max_fds"), "its open file limit");
    let cpu = member.samples.as_ref();
    let cpu = cpu.and_then(|(before, now)| now.rate(before, "process_cpu_seconds_total"));
    check_usage(cpu.unwrap_or_default(), get("cored_cores"), "its cores");
    let changes = get("etcd_server_leader_changes_seen_total");
    let hours = (now as f64 - get("process_start_time_seconds")) / 3600.0;
    if changes > 3.0 && changes / hours > 1.0 {
        found.push(format!("{name} has seen {changes} leader changes in {hours:.1} hours."));
    }
    found
}

fn releases(members: &[&Facts]) -> Option<String> {
    let mut members = members.iter().filter(|member| !member.release.is_empty());
    let first = members.next()?;
    let other = members.find(|member| member.release != first.release)?;
    let (a, b) = ((&first.name, &first.release), (&other.name, &other.release));
    Some(format!("Members run different releases: {} {}, {} {}.", a.0, a.1, b.0, b.1))
}

/// Summarizes where slow requests spent most of their time.
fn slow_requests(slow: &[Value]) -> Option<String> {
    let number = |request: &Value, name: &str| request[name].as_f64().unwrap_or_default();
    let slow: Vec<&Value> = slow.iter().filter(|it| number(it, "took_ms") >= REQUEST_MS).collect();
    let longest = number(slow.first()?, "took_ms");
    let parts = [
        ("queue_ms", "waiting for other requests"),
        ("disk_ms", "waiting for the disk"),
        ("replication_ms", "waiting for other members"),
        ("read_ms", "waiting for a leader or a quorum to confirm reads, or reading keys"),
        ("reply_ms", "sending large responses"),
    ];
    let sum = |part: &str| slow.iter().map(|request| number(request, part)).sum::<f64>();
    let (_, most) = parts.into_iter().max_by(|a, b| sum(a.0).total_cmp(&sum(b.0)))?;
    let text = "In the last hour, requests took up to";
    Some(format!("{text} {}. Most of that time went into {most}.", time(longest)))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use serde_json::json;

    use super::*;

    fn no_links() -> Links<'static> {
        Links::new(std::iter::empty(), &[])
    }

    /// A member whose 100 disk writes each took `ms`.
    fn member(name: &str, ms: u32, more: &str) -> Facts {
        let started = Instant::now();
        let page = |writes: u32| {
            let le = f64::from(ms) / 1000.0;
            format!(
                "etcd_server_has_leader 1
etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{}\"}} 0
etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{le}\"}} {writes}
etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"+Inf\"}} {writes}
{more}",
                le * 0.99
            )
        };
        let samples = [(0, 0), (100, 2)]
            .map(|(writes, s)| Sample::parse(&page(writes), started + Duration::from_secs(s)));
        let release = "etcd 3.7.3".to_owned();
        Facts { name: name.to_owned(), release, samples: Some(samples.into()), ..Facts::default() }
    }

    #[test]
    fn names_the_slow_disk() {
        let members = [member("m1", 1, ""), member("m2", 80, ""), member("m3", 1, "")];
        let expected = ["m2's disk takes 79.6 ms per write, the others 995 µs."];
        assert_eq!(verdict(&members, &no_links(), &[], &[], 0), expected);
        let found = verdict(&members[..1], &no_links(), &[], &[], 0);
        assert_eq!(found, ["Nothing stands out. 99% of disk writes take at most 1000 µs."]);
    }

    #[test]
    fn reports_other_problems() {
        let latest = "etcd_debugging_mvcc_current_revision 9000\n";
        let old = "etcd_debugging_mvcc_current_revision 2000\netcd_server_quota_backend_bytes 100
etcd_mvcc_db_total_size_in_use_in_bytes 90\nprocess_start_time_seconds 3600
etcd_server_leader_changes_seen_total 9\n";
        let mut members = [member("a", 1, latest), member("b", 1, old), Facts::default()];
        members[1].release = "cored 0.2.0".to_owned();
        members[2].name = "c".to_owned();
        members[2].endpoint = "c:2379".to_owned();
        members[2].error = Some("connection refused".to_owned());
        let slow = [json!({"took_ms": 2500.0, "disk_ms": 2400.0, "queue_ms": 100.0})];
        let expected = [
            "c is not responding at c:2379: connection refused. Check its process and its network. If it is lost: `coredctl member replace c`.",
            "b has raised the alarm CORRUPT.",
            "b is 7000 revisions behind the most up-to-date member.",
            "b uses 90 % of its quota; at 100 % writes are rejected.",
            "b has seen 9 leader changes in 1.0 hours.",
            "Members run different releases: a etcd 3.7.3, b cored 0.2.0.",
            "In the last hour, requests took up to 2.50 s. Most of that time went into waiting for the disk.",
        ];
        let alarms = [("b".to_owned(), "CORRUPT")];
        assert_eq!(verdict(&members, &no_links(), &alarms, &slow, 7200), expected);
    }
}
