//! Detects problems in a cluster and describes them in plain language. Each rule checks one thing;
//! the most urgent come first.

use cored_client::Down;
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

const DAY_S: f64 = 86_400.0;

/// A certificate is reported this long before it expires.
const CERTIFICATE_LEFT_S: f64 = 14.0 * DAY_S;

/// A backup is reported as old after this long.
const BACKUP_AGE_S: f64 = 2.0 * DAY_S;

#[derive(Clone, Default)]
pub struct Facts {
    pub name: String,
    pub endpoint: String,
    /// Server name and version.
    pub release: String,
    /// In hexadecimal.
    pub id: String,
    /// Why it cannot be asked.
    pub down: Option<Down>,
    /// Whether it responds at its peer URL nevertheless.
    pub responds_to_peers: bool,
    /// Two consecutive metric samples.
    pub samples: Option<(Sample, Sample)>,
}

impl Facts {
    fn sample(&self) -> Option<&Sample> {
        self.samples.as_ref().map(|(_, now)| now)
    }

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

/// Findings about the index, the cache and the garbage.
fn storage_warnings(member: &Facts) -> Vec<String> {
    let (name, mut found) = (&member.name, Vec::new());
    let percent = |part: f64, all: f64| 100.0 * part / all.max(1.0);
    let index = percent(member.get("cored_index_bytes"), member.get("cored_index_limit_bytes"));
    if index > 80.0 {
        found.push(format!(
            "{name}'s keys use {index:.0}% of the memory that they may; at 100%, puts are rejected. Compact, delete keys, or add memory."
        ));
    }
    let (hits, misses) =
        (member.get("cored_value_cache_hits_total"), member.get("cored_value_cache_misses_total"));
    if misses > 10_000.0 && hits < 9.0 * misses {
        let [sum, count] = ["sum", "count"]
            .map(|it| member.get(&format!("cored_value_read_duration_seconds_{it}")));
        found.push(format!(
            "{name} has found {:.0}% of the values in its cache, and a read from the disk takes {} on average.",
            percent(hits, hits + misses),
            time(1000.0 * sum / count.max(1.0))
        ));
    }
    let garbage_bytes = member.get("cored_segment_garbage_bytes");
    let garbage = percent(garbage_bytes, member.get("cored_segment_bytes"));
    if garbage_bytes > 1e9 && garbage > 50.0 {
        found.push(format!(
            "{garbage:.0}% of {name}'s values on disk are garbage. Cleaning needs free disk space."
        ));
    }
    found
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
        found.push(format!("{name} has corrupt data in its checkpoint. {step}."));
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
            "FENCED" => "This cluster is fenced, and rejects writes: another one is taking over from it, or has done so.".to_owned(),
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
        found.extend(storage_warnings(member));
        let stalled_s = member.get("cored_wal_unfinished_write_seconds");
        if stalled_s > 1.0 {
            found.push(format!(
                "{name}'s disk has stalled: a write has been pending for {stalled_s:.0} s."
            ));
        }
    }
    found.extend(
        standby(&responding, now).filter(|(is_healthy, _)| !is_healthy).map(|(_, line)| line),
    );
    found.extend(certificates(&responding, now));
    found
        .extend(backup(&responding, now).filter(|(is_recent, _)| !is_recent).map(|(_, line)| line));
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

/// Facts that are no problem, but that an operator checks.
pub fn notes(members: &[Facts], now: u64) -> Vec<String> {
    let members: Vec<&Facts> = members.iter().collect();
    let all = standby(&members, now).into_iter().chain(backup(&members, now));
    all.filter(|(is_fine, _)| *is_fine).map(|(_, line)| line).collect()
}

/// Reports the members that cannot be asked. It advises a change only if the others agree.
fn silent(members: &[Facts]) -> Vec<String> {
    let witnesses: Vec<_> =
        members.iter().filter_map(|it| Some((&it.name, it.sample()?))).collect();
    let has_leader = members.iter().any(|it| it.get("etcd_server_has_leader") > 0.0);
    let (mut found, mut lost) = (Vec::new(), 0);
    for Facts { name, endpoint, id, down, responds_to_peers, samples, .. } in members {
        let witness = witnesses.iter().find(|(_, sample)| sample.hears(id));
        found.extend(match down {
            None if samples.is_some() => None,
            None => Some(format!("{name} has no metrics at {endpoint}, so little is known about it.")),
            Some(Down::Silent { why, .. }) => {
                let advice = if let Some((other, _)) = witness {
                    format!("It is running, because {other} hears it. Check its client URL and the firewall.")
                } else if *responds_to_peers {
                    "It is running, because its peer port responds. Check its client URL and the firewall.".to_owned()
                } else if has_leader {
                    format!("Check its process and its network. If it is lost: `coredctl member replace {name}`.")
                } else {
                    lost += 1;
                    "Check the endpoint, its process and its network.".to_owned()
                };
                Some(format!("{name} is not responding at {endpoint}: {why}. {advice}"))
            }
            Some(down) => Some(format!("{name} at {endpoint} {down}. Check the flags of this command.")),
        });
    }
    if !witnesses.is_empty() && lost * 2 >= members.len() {
        let all = members.len();
        let line = format!(
            "Only {} of {all} members are responding, and writes need a majority. Start the others. If they \
             are lost: `coredctl recover`.",
            all - lost
        );
        found.insert(0, line);
    }
    found
}

/// A number of seconds, in the largest unit that keeps it readable.
fn age(seconds: f64) -> String {
    match seconds.max(0.0) {
        seconds @ ..120.0 => format!("{seconds:.0} s"),
        seconds @ ..7200.0 => format!("{:.0} minutes", seconds / 60.0),
        seconds if seconds < 2.0 * DAY_S => format!("{:.0} hours", seconds / 3600.0),
        seconds => format!("{:.0} days", seconds / DAY_S),
    }
}

/// Whether a standby is healthy, and its state, according to the member that knows the most.
fn standby(members: &[&Facts], now: u64) -> Option<(bool, String)> {
    let caught_up = |it: &Facts| it.get("cored_standby_caught_up_timestamp_seconds");
    let states =
        members.iter().filter_map(|it| Some((caught_up(it), it.sample()?.standby.as_deref()?)));
    let (at, state) =
        states.max_by(|a, b| a.0.total_cmp(&b.0)).filter(|(_, state)| *state != "serving")?;
    let when = match at > 0.0 {
        true => format!("was last caught up {} ago", age(now as f64 - at)),
        false => "has not caught up yet".to_owned(),
    };
    let is_healthy = matches!(state, "replicating" | "taking over");
    let advice = if is_healthy { "" } else { " Run `coredctl follow status`." };
    Some((is_healthy, format!("This standby's state is {state}, and it {when}.{advice}")))
}

fn certificates(members: &[&Facts], now: u64) -> Vec<String> {
    let mut found = Vec::new();
    for (name, sample) in members.iter().filter_map(|it| Some((&it.name, it.sample()?))) {
        for (file, expiry_s) in &sample.certificates {
            match expiry_s - now as f64 {
                ..0.0 => found.push(format!("{name}'s certificate {file} has expired.")),
                left_s @ ..CERTIFICATE_LEFT_S => {
                    found.push(format!("{name}'s certificate {file} expires in {}.", age(left_s)));
                }
                _ => {}
            }
        }
    }
    found
}

/// Whether the latest backup or archive is recent, and its age. Members forget it when they restart.
fn backup(members: &[&Facts], now: u64) -> Option<(bool, String)> {
    let all = |name| members.iter().filter_map(move |it| it.sample()?.get(name));
    let latest = all("cored_backup_last_timestamp_seconds").reduce(f64::max)?;
    let started = all("process_start_time_seconds").reduce(f64::max)?;
    let age_s = now as f64 - if latest > 0.0 { latest } else { started };
    let line = match latest > 0.0 {
        true => format!("The latest backup or archive is {} old.", age(age_s)),
        false => format!(
            "There has been no backup or archive in the {} since the last start.",
            age(age_s)
        ),
    };
    // The member that made the latest backup may have restarted since.
    Some((age_s.min(now as f64 - started) < BACKUP_AGE_S, line))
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
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    fn no_links() -> Links<'static> {
        Links::new(std::iter::empty(), &[])
    }

    /// A member whose 100 disk writes each took `ms`.
    fn member(name: &str, ms: u32, more: &str) -> Facts {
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
            .map(|(writes, s)| Sample::parse_at(&page(writes), Duration::from_secs(s)));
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
    fn reports_old_backups_expiring_certificates_and_a_stalled_standby() {
        let metrics = "process_start_time_seconds 1\ncored_backup_last_timestamp_seconds 740800
cored_certificate_expiry_timestamp_seconds{file=\"a.crt\"} 1259200
cored_certificate_expiry_timestamp_seconds{file=\"b.crt\"} 9000000
cored_standby_state{state=\"stalled\"} 1\ncored_standby_caught_up_timestamp_seconds 999400\n";
        let expected = [
            "This standby's state is stalled, and it was last caught up 10 minutes ago. Run `coredctl follow status`.",
            "a's certificate a.crt expires in 3 days.",
            "The latest backup or archive is 3 days old.",
        ];
        assert_eq!(verdict(&[member("a", 1, metrics)], &no_links(), &[], &[], 1_000_000), expected);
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
        members[2].down =
            Some(Down::Silent { why: "connection refused".to_owned(), is_closed: true });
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
