//! A member whose disk stalls or is very slow. The other members carry on, and the member reports
//! the problem.
//!
//! The `fsfreeze` test needs root and a loop device, and is skipped without them. The other tests
//! delay one process's system calls, which needs no privileges.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cored_engine::checkpoint_format::Manifest;
use cored_proto::etcdserverpb as pb;
use cored_store::mvcc::checkpoint::BlockRef;
use serde_json::{Value, json};

use crate::common;
use crate::common::auth::{call_with_token, enable_for_tenants, error_of, token_of};
use crate::common::cluster::Cluster;
use crate::common::failing_disk::{Disk, Health, SLOW};
use crate::common::http::{Http, b64};
use crate::common::wait::{Stopwatch, hold_fault, wait_until};
use crate::common::writers::Writers;

fn transfer(cluster: &Cluster, to: usize) {
    let body = json!({ "targetID": cluster.id(to).to_string() });
    wait_until("it leads", || {
        let leader = cluster.leader(&[0, 1, 2]);
        if leader != to {
            cluster.call(leader, "/v3/maintenance/transfer-leadership", &body);
        }
        leader == to
    });
}

/// Restarts member 0 with disk fault injection, and transfers leadership to `leader`.
fn restart_with_failing_disk(cluster: &mut Cluster, leader: usize) -> Disk {
    cluster.members[0].process.signal(libc::SIGTERM);
    let (status, log) = cluster.members[0].process.end();
    assert!(status.success(), "{log}");
    let mut disk = None;
    let data = cluster.members[0].place.data();
    cluster.restart_with(0, |command| disk = Some(Disk::of(command, &data)));
    cluster.wait_ready(0);
    transfer(cluster, leader);
    disk.expect("just created")
}

fn page(cluster: &Cluster, at: usize, path: &str) -> (u16, String) {
    let mut http = Http::connect(cluster.members[at].place.client);
    let response = http.request("GET", path, b"").expect("a response");
    (response.status, String::from_utf8_lossy(&response.body).into_owned())
}

/// Checks failover while the disk of member 0, the leader, is stalled between the two callbacks.
fn check_stalled_leader(cluster: &Cluster, stall: impl FnOnce(), end: impl FnOnce()) {
    let writers = Writers::start(cluster.ports());
    writers.wait_for(200);
    writers.measure();
    stall();
    writers.wait_for(200);
    let (longest, failed) = writers.measured();
    println!("the leader's disk stalls: {longest:?} without a write, {failed} failed");
    assert_ne!(cluster.leader(&[1, 2]), 0);
    // The others keep accepting writes while the stall lasts several election timeouts.
    wait_until("the metrics show a write that has not completed for 3 s", || {
        writers.wait_for(100);
        let unfinished = page(cluster, 0, "/metrics").1.lines().find_map(|line| {
            line.strip_prefix("cored_wal_unfinished_write_seconds ")?.parse::<f64>().ok()
        });
        unfinished.expect("the metric") >= 3.0
    });
    // The member is alive and reports the problem.
    let (status, text) = page(cluster, 0, "/readyz");
    assert!(status == 503 && text.starts_with("[-]disk_write failed: a disk write"), "{text}");
    assert_eq!(page(cluster, 0, "/health").0, 503);
    assert_eq!(page(cluster, 0, "/livez").0, 200);
    crate::conditions::wait_for_condition(cluster.ports()[0], "disk_stalled");
    let put = Http::connect(cluster.members[0].place.client).put("waits", "for the disk");
    put.expect("a response").expect_err("this member cannot apply it");
    wait_until("the page of slow requests blames the disk", || {
        let slow: Value = serde_json::from_str(&page(cluster, 0, "/debug/slow").1).expect("JSON");
        let mut requests = slow["requests"].as_array().expect("a list").iter();
        requests.any(|request| request["disk_ms"].as_f64().is_some_and(|ms| ms > 500.0))
    });
    // The real disk may have stalled too, so count only the stalls that have not ended.
    let logged_stalls = || {
        let log = cluster.members[0].process.output.text();
        log.matches("the disk has stalled").count() - log.matches("the disk has recovered").count()
    };
    wait_until("the stall is logged once", || logged_stalls() == 1);
    end();
    wait_until("the recovery is logged", || logged_stalls() == 0);
    writers.wait_for(200);
    cluster.leader(&[0, 1, 2]);
    cluster.wait_equal();
    writers.end(cluster, &[0, 1, 2]);
}

#[test]
fn leadership_moves_when_the_leaders_disk_stalls() {
    let mut cluster = Cluster::start_with_default_timeouts();
    let disk = restart_with_failing_disk(&mut cluster, 0);
    check_stalled_leader(&cluster, || disk.set(Health::Stalled), || disk.set(Health::Healthy));
}

#[test]
fn a_stalled_disk_is_detected_despite_a_limit() {
    let mut cluster = Cluster::start_many(3, |_| vec!["--disk-iops=500".to_owned()]);
    let disk = restart_with_failing_disk(&mut cluster, 0);
    check_stalled_leader(&cluster, || disk.set(Health::Stalled), || disk.set(Health::Healthy));
}

#[test]
fn a_pause_of_the_process_is_no_stall_of_the_disk() {
    // The pause is longer than any real write on a busy machine, and than the timeout for a stall.
    const PAUSE: Duration = Duration::from_secs(9);
    let place = common::ServerSetup::new();
    let data = place.data();
    let mut disk = None;
    let server = common::Server::start_in(place, |command| {
        disk = Some(Disk::of(command.arg("--election-timeout=8000"), &data));
    });
    let disk = disk.expect("just created");
    let metrics = || server.http().request("GET", "/metrics", b"").expect("a response").text();
    let value = |page: &str, name: &str| -> f64 {
        page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
    };
    disk.set(Health::Stalled);
    std::thread::scope(|scope| {
        scope.spawn(|| server.put("key", "value"));
        wait_until("a write is in flight", || {
            value(&metrics(), "cored_wal_unfinished_write_seconds") > 0.0
        });
        server.process.signal(libc::SIGSTOP);
        hold_fault(PAUSE);
        server.process.signal(libc::SIGCONT);
        // The write is still in flight, so every detector gets to see it.
        hold_fault(Duration::from_millis(600));
        disk.set(Health::Healthy);
    });
    let page = metrics();
    let quick = value(&page, "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"8.192\"}");
    let all = value(&page, "etcd_disk_wal_fsync_duration_seconds_count");
    assert_eq!(quick, all);
    let log = server.process.output.text();
    assert!(!log.contains("_stalled"), "{log}");
}

#[test]
fn a_write_that_waits_for_the_limit_of_the_disk_is_no_stall() {
    let flags = ["--disk-iops=100", "--max-request-bytes=30000000", "--election-timeout=3000"];
    let server = common::Server::start_with(|command| _ = command.args(flags));
    // With the segments that it needs, this takes at least twice the election timeout.
    server.put("large", &"v".repeat(24 << 20));
    let log = server.process.output.text();
    assert!(!log.contains("the disk has stalled") && !log.contains("commits_stalled"), "{log}");
}

#[test]
fn a_follower_with_a_stalled_disk_passes_on_the_renewals_of_any_user() {
    let mut cluster = Cluster::start_with_default_timeouts();
    let disk = restart_with_failing_disk(&mut cluster, 1);
    let [follower, leader, _] = cluster.ports()[..] else { panic!("three members") };
    enable_for_tenants(leader);
    let holders = [("root", 1), ("a", 2), ("b", 3)].map(|(name, id)| {
        let token = token_of(follower, name);
        let grant = pb::LeaseGrantRequest { id, ttl: 600 };
        assert_eq!(error_of(follower, &token, "Lease/LeaseGrant", &grant), None);
        let put =
            pb::PutRequest { key: format!("{name}/lock").into(), lease: id, ..<_>::default() };
        assert_eq!(error_of(follower, &token, "KV/Put", &put), None);
        (token, id)
    });
    let renew = |token: &str, id| {
        let request = pb::LeaseKeepAliveRequest { id };
        call_with_token::<pb::LeaseKeepAliveResponse>(
            follower,
            token,
            "Lease/LeaseKeepAlive",
            &request,
        )
    };
    let denied = renew(&holders[1].0, holders[2].1).expect_err("the lease has another user's key");
    assert_eq!(denied.1, "etcdserver: permission denied");
    disk.set(Health::Stalled);
    let put = pb::PutRequest { key: "unapplied".into(), ..Default::default() };
    assert_eq!(error_of(leader, &holders[0].0, "KV/Put", &put), None);
    crate::conditions::wait_for_condition(follower, "not_following");
    for (token, id) in &holders {
        assert_eq!(renew(token, *id).map(|renewed| renewed.ttl), Ok(600));
    }
    disk.set(Health::Healthy);
}

#[test]
fn a_single_member_with_a_stalled_disk_fails_writes_and_renews_leases() {
    let mut server = common::Server::start();
    server.stop();
    let data = server.place.data();
    let mut disk = None;
    server.restart_with(|command| disk = Some(Disk::of(command, &data)));
    let disk = disk.expect("just created");
    assert_eq!(server.call("/v3/lease/grant", &json!({ "ID": 7, "TTL": 120 })).0, 200);
    let renew = || server.call("/v3/lease/keepalive", &json!({ "ID": 7 })).1;
    disk.set(Health::Stalled);
    assert_eq!(renew()["result"]["TTL"], "120");
    let put = json!({ "key": b64("key"), "lease": 7 });
    let (_, response) = server.call("/v3/kv/put", &put);
    assert_eq!(response["message"], "etcdserver: request timed out");
    let slow = server.http().request("GET", "/debug/slow?limit=1", b"").expect("a page").json();
    assert_eq!(slow["requests"][0]["waited_for"], "disk", "{slow}");
    let (_, response) = server.call("/v3/maintenance/defragment", &json!({}));
    assert!(response.to_string().contains("has been stalled for"), "{response}");
    assert_eq!(server.get("other"), None, "reads work");
    assert_eq!(renew()["result"]["TTL"], "120", "a renewal waits for no earlier write");
    disk.set(Health::Healthy);
    wait_until("it accepts writes", || server.call("/v3/kv/put", &put).0 == 200);
}

/// Repeats `request` until the member names `cause` as its longest wait in the data of the web UI,
/// in the metric and in the log. A busy machine can make another wait the longest.
fn expect_wait(cluster: &Cluster, at: usize, method: &str, cause: &str, request: impl Fn()) {
    let count = || {
        let series = format!("cored_slow_requests_total{{waited_for=\"{cause}\"}} ");
        let metrics = page(cluster, at, "/metrics").1;
        metrics.lines().find_map(|line| line.strip_prefix(&series)?.parse::<u64>().ok())
    };
    let before = count().expect("the metric");
    wait_until(&format!("a {method} waits for the {cause}"), || {
        request();
        let slow: Value = serde_json::from_str(&page(cluster, at, "/debug/slow").1).expect("JSON");
        let mut requests = slow["requests"].as_array().expect("a list").iter();
        requests.any(|it| it["method"] == method && it["waited_for"] == cause)
            && count() > Some(before)
    });
    let parts = [format!("\"waited for\":\"{cause}\""), format!("/{method}\"")];
    wait_until("the log names the wait", || {
        cluster.log(at).lines().any(|line| parts.iter().all(|part| line.contains(part)))
    });
}

#[test]
fn a_slow_request_says_what_it_waited_for() {
    if common::skips_other_server() {
        return;
    }
    // No election interferes, however busy the machine is.
    let flags = ["--cores=2", "--election-timeout=3000", "--warning-unary-request-duration=200ms"];
    let mut cluster = Cluster::start_with("http", |_| flags.map(String::from).into());
    let disk = restart_with_failing_disk(&mut cluster, 1);
    let key = json!({ "key": b64("key") });
    let call = |at, method: &str| {
        if method == "RoleList" {
            cluster.call(at, "/v3/auth/role/list", &json!({}));
        } else {
            cluster.call(at, &format!("/v3/kv/{}", method.to_lowercase()), &key);
        }
    };
    let call_without = |at, method: &str, others: &[usize]| {
        let signal = |it| others.iter().for_each(|at| cluster.members[*at].process.signal(it));
        signal(libc::SIGSTOP);
        std::thread::scope(|scope| {
            scope.spawn(|| call(at, method));
            hold_fault(SLOW);
            signal(libc::SIGCONT);
        });
    };
    for method in ["Put", "Range"] {
        expect_wait(&cluster, 1, method, "quorum", || call_without(1, method, &[0, 2]));
        expect_wait(&cluster, 2, method, "quorum", || call_without(2, method, &[1]));
    }
    // This one waits in its admission, which confirms the root role.
    expect_wait(&cluster, 1, "RoleList", "quorum", || call_without(1, "RoleList", &[0, 2]));
    disk.set(Health::Slow);
    expect_wait(&cluster, 0, "Put", "disk", || call(0, "Put"));
    expect_wait(&cluster, 0, "Range", "disk", || {
        call(1, "Put");
        call(0, "Range");
    });
    disk.set(Health::Healthy);
}

#[test]
fn leadership_moves_when_the_leaders_disk_is_slow() {
    let mut cluster = Cluster::start();
    let disk = restart_with_failing_disk(&mut cluster, 0);
    let writers = Writers::start(cluster.ports());
    writers.wait_for(200);
    disk.set(Health::Slow);
    let began = Stopwatch::start();
    wait_until("another member leads", || cluster.leader(&[0, 1, 2]) != 0);
    println!("another member leads after {:?}", began.read());
    writers.measure();
    writers.wait_for(500);
    assert_ne!(cluster.leader(&[0, 1, 2]), 0);
    disk.set(Health::Healthy);
    cluster.wait_equal();
    writers.end(&cluster, &[0, 1, 2]);
}

#[test]
fn writes_continue_while_a_followers_disk_is_stalled_or_slow() {
    if common::skips_other_server() {
        return;
    }
    let mut cluster = Cluster::start();
    let disk = restart_with_failing_disk(&mut cluster, 1);
    let writers = Writers::with_long_timeout(cluster.ports()[1..].to_vec());
    writers.wait_for(200);
    writers.measure();
    disk.set(Health::Stalled);
    wait_until("it is not ready", || {
        page(&cluster, 0, "/readyz").1.contains("[-]disk_write failed")
    });
    writers.wait_for(200);
    assert_eq!(page(&cluster, 1, "/readyz").0, 200);
    disk.set(Health::Slow);
    assert!(cluster.members[0].process.output.wait_for("the disk has recovered", 0));
    writers.wait_for(500);
    let (longest, failed) = writers.measured();
    println!("a follower's disk stalls, then is slow: {longest:?} without a write");
    assert_eq!((failed, cluster.leader(&[1, 2])), (0, 1));
    disk.set(Health::Healthy);
    cluster.wait_equal();
    writers.end(&cluster, &[0, 1, 2]);
}

/// Changes a value in the latest checkpoint of a data directory, and updates the checksum to match.
fn falsify(data: &Path, value: &[u8], other: &[u8]) {
    let files = fs::read_dir(data.join("member/checkpoint")).expect("readable");
    let files = files.map(|entry| entry.expect("readable").path());
    let path = files.filter(|path| path.extension().is_some_and(|it| it == "manifest")).max();
    let path = path.expect("a checkpoint");
    let mut manifest = Manifest::decode(&fs::read(&path).expect("readable")).expect("intact");
    let [block] = &mut manifest.contents.blocks[..] else { panic!("not one block") };
    let blocks = path.with_file_name(format!("{:012}.blocks", block.file));
    let mut file = fs::read(&blocks).expect("readable");
    let bytes = &mut file[block.offset as usize..][..block.len as usize];
    let place = bytes.windows(value.len()).position(|it| it == value).expect("the value");
    bytes[place..][..value.len()].copy_from_slice(other);
    block.crc = crc32c::crc32c(bytes);
    block.hash = BlockRef::hash_of(bytes);
    fs::write(blocks, file).expect("writable");
    fs::write(path, manifest.encode()).expect("writable");
}

/// Faulty RAM or a bug can change data before it is checksummed. The hash check is on by default;
/// the flag only shortens its one-minute interval.
#[test]
fn divergent_data_with_valid_checksums_is_detected_without_a_compaction() {
    if common::skips_other_server() {
        return;
    }
    let mut cluster =
        Cluster::start_with("http", |_| vec!["--compact-hash-check-time=100ms".into()]);
    cluster.wait_for_latest_version();
    // `HashKV` cannot tell these apart.
    let [right, wrong] = [b"the right value", b"the wrong value"]
        .map(|text| [&text[..], &crc32c::crc32c(text).to_le_bytes()].concat());
    let (status, put) =
        cluster.call(0, "/v3/kv/put", &json!({ "key": b64("a"), "value": b64(&right) }));
    assert_eq!(status, 200, "{put}");
    assert_eq!(cluster.call(0, "/v3/maintenance/defragment", &json!({})).0, 200);
    cluster.members[0].process.signal(libc::SIGTERM);
    cluster.members[0].process.end();
    falsify(&cluster.members[0].place.data(), &right, &wrong);
    cluster.restart(0);
    cluster.wait_ready(0);
    let expected = json!({ "memberID": cluster.id(0).to_string(), "alarm": "CORRUPT" });
    wait_until("the alarm names this member", || {
        let (_, response) = cluster.call(1, "/v3/maintenance/alarm", &json!({}));
        response["alarms"].as_array().is_some_and(|all| all.contains(&expected))
    });
}

/// A small file system that can be frozen. It is unmounted on drop.
struct FileSystem {
    at: PathBuf,
    _image: tempfile::TempDir,
}

impl FileSystem {
    /// `None` without root and loop devices.
    fn new() -> Option<FileSystem> {
        let directory = common::directory();
        let (image, at) = (directory.path().join("image"), directory.path().join("disk"));
        fs::File::create(&image).expect("created").set_len(1 << 30).expect("its size");
        fs::create_dir(&at).expect("created");
        let made = succeeds(Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(&image))
            && succeeds(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&at));
        made.then_some(FileSystem { at, _image: directory })
    }

    fn freeze(&self, on: bool) -> bool {
        succeeds(Command::new("fsfreeze").arg(if on { "-f" } else { "-u" }).arg(&self.at))
    }
}

impl Drop for FileSystem {
    fn drop(&mut self) {
        self.freeze(false);
        succeeds(Command::new("umount").arg("-l").arg(&self.at));
    }
}

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

#[test]
fn leadership_moves_when_the_leaders_file_system_is_frozen() {
    let Some(disk) = FileSystem::new() else {
        return common::skip("root and loop devices");
    };
    let data = disk.at.join("data.etcd").to_str().expect("text").to_owned();
    let flags = |at| if at == 0 { vec![format!("--data-dir={data}")] } else { Vec::new() };
    let cluster = Cluster::start_many(3, flags);
    transfer(&cluster, 0);
    check_stalled_leader(&cluster, || assert!(disk.freeze(true)), || assert!(disk.freeze(false)));
}
