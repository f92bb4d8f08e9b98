//! Startup, startup failures and shutdown as an operator or script sees them: exit codes, messages,
//! signals, and the data after a restart.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use serde_json::json;

use crate::common;
use crate::common::http::{b64, number};
use crate::common::wait::{hold_fault, wait_until};
use crate::common::{Http, Process, Server, ServerSetup, SetOnDrop, free_port};

/// Runs a command. It must fail and print all of `parts`.
fn assert_fails(command: &mut Command, parts: &[&str]) -> String {
    let (status, text) = Process::spawn(command).end();
    assert!(status.code().is_some_and(|code| code != 0), "exited with {status}:\n{text}");
    let low = text.to_lowercase();
    for part in parts {
        assert!(low.contains(&part.to_lowercase()), "no {part:?} in:\n{text}");
    }
    assert!(!low.contains("panicked"), "it panicked:\n{text}");
    text
}

#[test]
fn a_taken_port_is_reported() {
    let place = ServerSetup::new();
    let _taken = TcpListener::bind(("127.0.0.1", place.client)).expect("a free port");
    assert_fails(&mut place.command(), &["address already in use", &place.client.to_string()]);
}

/// Opens a pseudoterminal. The first end reads what a process writes to the second.
pub fn terminal() -> (File, OwnedFd) {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let ours = openpt(flags).expect("a terminal");
    unlockpt(&ours).expect("a terminal");
    let theirs = ioctl_tiocgptpeer(&ours, flags).expect("its other end");
    (ours.into(), theirs)
}

#[test]
fn a_terminal_shows_plain_lines() {
    if common::skips_other_server() {
        return;
    }
    let place = ServerSetup::new();
    let (output, stderr) = terminal();
    let open = format!("http://0.0.0.0:{}", place.client);
    let mut command = place.command();
    command.args(["--listen-client-urls", &open]).stderr(Stdio::from(stderr));
    let mut child = command.spawn().expect("the server's binary starts");
    // The command also holds the terminal open, which would keep the reader from seeing EOF.
    drop(command);
    let mut text = String::new();
    for line in BufReader::new(output).lines() {
        // On Linux, reading fails once the other end is closed.
        let Ok(line) = line else { break };
        text.push_str(&line);
        text.push('\n');
        if line.starts_with("warning: ") {
            break;
        }
    }
    child.kill().expect("it runs");
    child.wait().expect("it exits");
    assert!(text.starts_with("cored "), "{text}");
    let data = place.data().display().to_string();
    for part in [&open, &data, " GiB of keys", "coredctl", "warning: anyone who can reach"] {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

#[test]
fn a_data_directory_serves_one_process() {
    let mut server = Server::start();
    if common::skips_other_server() {
        return; // etcd waits for the lock instead.
    }
    let mut second = common::command(&server.place.data(), free_port(), free_port());
    let text = assert_fails(&mut second, &["data.etcd"]).to_lowercase();
    assert!(text.contains("lock") || text.contains("in use"), "{text}");
    server.assert_serves();
}

#[test]
fn a_directory_that_is_not_ours_is_left_alone() {
    if common::skips_other_server() {
        return;
    }
    let place = ServerSetup::new();
    let member = place.data().join("member/snap");
    std::fs::create_dir_all(&member).expect("a directory");
    std::fs::write(member.join("db"), b"of an etcd").expect("a file");
    assert_fails(&mut place.command(), &["data.etcd"]);
    assert_eq!(std::fs::read(member.join("db")).expect("still there"), b"of an etcd");
    let entries = std::fs::read_dir(place.data()).expect("a directory").count();
    assert_eq!(entries, 1, "something was written into a foreign directory");
}

#[test]
fn a_directory_that_can_not_be_created_is_reported() {
    let mut command =
        common::command(std::path::Path::new("/proc/cored-test/data"), free_port(), free_port());
    assert_fails(&mut command, &["/proc/cored-test"]);
}

#[test]
fn the_number_of_lanes_is_fixed() {
    if common::skips_other_server() {
        return;
    }
    let mut server = Server::start_with(|command| {
        command.args(["--lanes", "3"]);
    });
    server.put("k", "1");
    assert!(server.stop().0.success());
    assert_fails(server.place.command().args(["--lanes", "2"]), &["lanes", "3", "2"]);
    // The same value or none is accepted. The number of cores may change.
    for args in [&["--lanes", "3"][..], &[], &["--cores", "1"]] {
        let mut process = Process::spawn(server.place.command().args(args));
        assert!(process.output.wait_for(common::READY, 0), "{args:?}:\n{}", process.output.text());
        assert_eq!(server.get("k").as_deref(), Some("1"), "with {args:?}");
        process.signal(libc::SIGTERM);
        assert!(process.end().0.success(), "with {args:?}");
    }
}

#[test]
fn logs_are_read_completely_after_the_number_of_cores_has_changed() {
    if common::skips_other_server() {
        return;
    }
    // Kill the server, so that all data is in the logs. The mapping of lanes to logs depends on the
    // number of cores.
    let mut server = Server::start_with(|command| {
        command.args(["--lanes", "3"]);
    });
    let keys: Vec<_> = (0..30).map(|n| format!("{}/{n}", n % 7)).collect();
    for (round, cores) in ["1", "2", "1"].into_iter().enumerate() {
        for key in &keys {
            server.put(key, &format!("{round} of {key}"));
        }
        server.process.kill();
        server.restart_with(|command| {
            command.args(["--cores", cores]);
        });
        for key in &keys {
            assert_eq!(server.get(key), Some(format!("{round} of {key}")), "with {cores} cores");
        }
    }
}

#[test]
fn more_cores_than_cpus_work_with_a_warning() {
    if common::skips_other_server() {
        return;
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from).max(63) + 1;
    let server = Server::start_with(|command| {
        command.arg(format!("--cores={cores}"));
    });
    server.put("k", "1");
    assert_eq!(server.get("k").as_deref(), Some("1"));
    assert!(server.process.output.wait_for("--cores exceeds the available CPUs", 0));
}

#[test]
fn cores_without_a_lane_report_the_term() {
    if common::skips_other_server() {
        return;
    }
    let server = Server::start_with(|command| {
        command.args(["--cores=3", "--lanes=1"]);
    });
    server.put("k", "1");
    let (_, status) = server.call("/v3/maintenance/status", &serde_json::json!({}));
    assert!(status["raftTerm"].is_string(), "{status}");
    for mut http in Vec::from_iter((0..12).map(|_| server.http())) {
        let range = serde_json::json!({ "key": "aw==" });
        let (_, response) = http.call("/v3/kv/range", &range).expect("a response");
        assert_eq!(response["header"]["raft_term"], status["raftTerm"], "{response}");
    }
}

#[test]
fn the_default_number_of_cores_respects_a_cpu_quota() {
    if common::skips_other_server() {
        return;
    }
    let Some(cgroup) = common::cgroup::Cgroup::with_cpu("quota", 150) else {
        return common::skip("permission to create a cgroup with a CPU quota");
    };
    let server = Server::start_with(|command| cgroup.add(command));
    let metrics = server.http().request("GET", "/metrics", b"").expect("a response").text();
    assert!(metrics.contains("\ncored_cores 1\n"), "{metrics}");
}

#[test]
fn a_stated_memory_limit_decides_the_plan() {
    if common::skips_other_server() {
        return;
    }
    let server = Server::start_with(|command| _ = command.arg("--memory-limit=268435456"));
    let log = server.process.output.text();
    assert!(log.contains(r#""limit-mib":256"#), "{log}");
    assert_fails(ServerSetup::new().command().arg("--memory-limit=256"), &["--memory-limit"]);
}

#[test]
fn an_unknown_flag_gets_the_usual_error() {
    let place = ServerSetup::new();
    let text = assert_fails(
        place.command().arg("--no-such-flag=1"),
        &["flag provided but not defined: -no-such-flag"],
    );
    let status = Process::spawn(place.command().arg("--no-such-flag=1")).end().0;
    assert_eq!(status.code(), Some(2), "{text}");
}

#[test]
fn version_and_help_exit_successfully() {
    for (flag, part) in [("--version", "etcd Version: 3.7.5"), ("--help", "--listen-client-urls")] {
        let (status, text) = Process::spawn(Command::new(common::binary()).arg(flag)).end();
        assert!(status.success() && text.contains(part), "{flag}: {status}\n{text}");
    }
}

/// The heap keeps the options that it finds when it is created, and mimalloc prints them at that time.
#[test]
fn the_allocator_is_configured_before_it_starts() {
    if common::skips_other_server() {
        return;
    }
    let mut command = Command::new(common::binary());
    let (_, text) = Process::spawn(command.arg("--version").env("MIMALLOC_VERBOSE", "1")).end();
    assert!(text.contains("option 'page_reclaim_on_free': -1"), "{text}");
}

#[test]
fn invalid_flag_values_are_rejected() {
    for args in [
        ["--listen-client-urls", "nonsense"],
        ["--listen-client-urls", "http://127.0.0.1"],
        ["--heartbeat-interval", "many"],
        ["--election-timeout", "100"],
    ] {
        assert_fails(ServerSetup::new().command().args(args), &[]);
    }
}

#[test]
fn a_hangup_does_not_stop_the_server() {
    let mut server = Server::start();
    server.process.signal(libc::SIGHUP);
    server.put("key", "x");
    let (status, log) = server.stop();
    assert!(status.success(), "{log}");
}

/// Threads are still running then. One that dialed a peer after the handler of the TLS library had run
/// used to abort the process.
#[test]
#[cfg(target_env = "gnu")]
fn the_server_exits_without_running_exit_handlers() {
    if common::skips_other_server() {
        return;
    }
    let mut server = Server::start_with(|command| {
        // glibc then reports when it calls the constructors and the destructors of each file.
        command.env("LD_DEBUG", "files");
    });
    let (status, output) = server.stop();
    assert!(status.success(), "{output}");
    assert!(output.contains("calling init") && !output.contains("calling fini"), "{output}");
}

#[test]
fn a_signal_stops_the_server_cleanly_under_load() {
    for signal in [libc::SIGTERM, libc::SIGINT] {
        let mut server = Server::start();
        let port = server.place.client;
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                std::thread::spawn(move || {
                    let mut http = Http::connect(port);
                    let mut acknowledged = 0;
                    while let Ok(Ok(_)) =
                        http.put(&format!("stop/{writer}"), &format!("{}", acknowledged + 1))
                    {
                        acknowledged += 1;
                    }
                    acknowledged
                })
            })
            .collect();
        // Wait until each writer has written something; otherwise its key may not exist.
        wait_until("all have written", || {
            (0..4).all(|writer| server.get(&format!("stop/{writer}")).is_some())
        });
        server.process.signal(signal);
        let (status, text) = server.process.end();
        assert!(stopped_by(status, signal), "{status}:\n{text}");
        let acknowledged: Vec<u64> =
            writers.into_iter().map(|w| w.join().expect("a writer")).collect();
        server.restart();
        for (writer, acknowledged) in acknowledged.into_iter().enumerate() {
            let value = server.get(&format!("stop/{writer}")).expect("a value");
            let value: u64 = value.parse().expect("a number");
            assert!(
                value == acknowledged || value == acknowledged + 1,
                "writer {writer} had {acknowledged} acknowledged, {value} is there"
            );
        }
    }
}

#[test]
fn a_signal_interrupts_a_startup_that_waits_for_the_disk() {
    if common::skips_other_server() {
        return;
    }
    let mut server = Server::start();
    server.put("k", "v");
    server.process.kill();
    // Simulate the kernel, which holds these locks until a killed process's writes complete.
    let logs = std::fs::read_dir(server.place.member().join("wal")).expect("the logs").flatten();
    let held: Vec<_> = logs.map(|log| File::open(log.path()).expect("a segment")).collect();
    held.iter().for_each(|log| log.lock().expect("its process has exited"));
    for signal in [libc::SIGTERM, libc::SIGINT] {
        let mut process = Process::spawn(&mut server.place.command());
        let waits = process.output.wait_for("the writes of a killed process", 0);
        assert!(waits, "{}", process.output.text());
        process.signal(signal);
        let (status, text) = process.end();
        assert!(status.success() && text.contains("during startup"), "{status}:\n{text}");
    }
    drop(held);
    server.restart();
    assert_eq!(server.get("k").as_deref(), Some("v"));
}

/// cored exits with code 0, whereas etcd is terminated by the signal.
fn stopped_by(status: std::process::ExitStatus, signal: i32) -> bool {
    use std::os::unix::process::ExitStatusExt;
    status.success() || (common::is_other_server() && status.signal() == Some(signal))
}

#[test]
fn idle_connections_and_watches_do_not_delay_shutdown() {
    if common::skips_other_server() {
        return; // etcd waits for the gateway's watches for as long as they last.
    }
    let mut server = Server::start();
    let idle: Vec<_> = (0..50).map(|_| server.socket()).collect();
    let body = json!({"create_request": {"key": b64("k")}});
    let mut watch = server.http().stream("/v3/watch", &body).expect("a watch");
    watch.next().expect("created");
    let (status, text) = server.stop();
    assert!(status.success(), "{status}:\n{text}");
    drop((idle, watch));
}

#[test]
fn a_restart_keeps_everything() {
    let mut server = Server::start();
    for i in 0..200 {
        server.put(&format!("keep/{}", i % 50), &format!("{i}"));
    }
    let range = json!({"key": b64("keep/"), "range_end": b64("keep0")});
    let lease = json!({"ID": "77", "TTL": "5000"});
    assert_eq!(server.call("/v3/lease/grant", &lease).0, 200);
    let leased = json!({"key": b64("keep/leased"), "value": b64("x"), "lease": "77"});
    assert_eq!(server.call("/v3/kv/put", &leased).0, 200);
    assert_eq!(server.call("/v3/kv/compaction", &json!({"revision": "100"})).0, 200);
    let before = server.call("/v3/kv/range", &range).1;
    let hash = server.call("/v3/maintenance/hashkv", &json!({})).1["hash"].clone();
    let members = server.call("/v3/cluster/member/list", &json!({})).1["members"].clone();
    for crash in [false, true, true] {
        if crash {
            server.crash();
        } else {
            assert!(stopped_by(server.stop().0, libc::SIGTERM));
            server.restart();
        }
        let after = server.call("/v3/kv/range", &range).1;
        assert_eq!(after["kvs"], before["kvs"]);
        assert_eq!(after["header"]["revision"], before["header"]["revision"]);
        assert_eq!(after["header"]["cluster_id"], before["header"]["cluster_id"]);
        assert_eq!(after["header"]["member_id"], before["header"]["member_id"]);
        assert_eq!(server.call("/v3/maintenance/hashkv", &json!({})).1["hash"], hash);
        assert_eq!(server.call("/v3/cluster/member/list", &json!({})).1["members"], members);
        let (_, old) =
            server.call("/v3/kv/range", &json!({"key": b64("keep/1"), "revision": "99"}));
        assert_eq!(old["message"], "etcdserver: mvcc: required revision has been compacted");
        let (_, ttl) = server.call("/v3/lease/timetolive", &json!({"ID": "77", "keys": true}));
        assert_eq!(ttl["grantedTTL"], "5000", "{ttl}");
        assert_eq!(ttl["keys"], json!([b64("keep/leased")]), "{ttl}");
        assert!(number(&ttl["TTL"]) > 4000, "{ttl}");
    }
    let next = server.put("keep/next", "1");
    assert_eq!(
        next,
        number(&before["header"]["revision"]) + 1,
        "no revision is skipped or used again"
    );
}

#[test]
fn after_a_clean_stop_the_next_start_has_almost_nothing_to_replay() {
    if common::skips_other_server() {
        return;
    }
    let mut server = Server::start();
    let value = "v".repeat(16 << 10);
    for i in 0..200 {
        server.put(&format!("last/{i}"), &value);
    }
    let lease = json!({"ID": "77", "TTL": "5000"});
    assert_eq!(server.call("/v3/lease/grant", &lease).0, 200);
    let hash = server.call("/v3/maintenance/hashkv", &json!({})).1["hash"].clone();
    let (status, text) = server.stop();
    assert!(status.success() && text.contains("created a checkpoint"), "{status}:\n{text}");
    server.restart();
    assert_eq!(server.call("/v3/maintenance/hashkv", &json!({})).1["hash"], hash);
    let (_, ttl) = server.call("/v3/lease/timetolive", &json!({"ID": "77"}));
    assert!(number(&ttl["TTL"]) > 4000, "{ttl}");
    assert_eq!(server.get("last/199"), Some(value));
    // Nothing was written, so no new checkpoint is needed.
    let (status, text) = server.stop();
    assert!(status.success() && !text.contains("created a checkpoint"), "{status}:\n{text}");
}

/// Every client is served again after a 300 ms pause, as happens in virtual machines. `CORED_STOPS`
/// sets the number of pauses.
#[test]
fn the_server_responds_after_a_pause() {
    let stops = common::count("CORED_STOPS", 10);
    // Two servers, with and without io_uring.
    [stops.div_ceil(2), stops / 2].into_iter().for_each(pause_under_load);
}

fn pause_under_load(stops: usize) {
    let (server, is_over) = (Server::start(), AtomicBool::new(false));
    let written = [0; 4].map(AtomicUsize::new);
    let counts = || written.each_ref().map(|count| count.load(SeqCst));
    let wait_for_every_writer = || {
        let before = counts();
        // More than one response, because the first may have been sent before the pause.
        wait_until("every writer is served", || {
            counts().into_iter().zip(before).all(|(now, before)| now >= before + 10)
        });
    };
    let write = |writer: usize| {
        let mut http = server.http();
        while !is_over.load(SeqCst) {
            http.put(&format!("stops/{writer}"), "v").expect("a response").expect("accepted");
            written[writer].fetch_add(1, SeqCst);
        }
    };
    std::thread::scope(|scope| {
        let _over = SetOnDrop(&is_over);
        (0..written.len()).for_each(|writer| _ = scope.spawn(move || write(writer)));
        wait_for_every_writer();
        for _ in 0..stops {
            server.process.signal(libc::SIGSTOP);
            hold_fault(Duration::from_millis(300));
            server.process.signal(libc::SIGCONT);
            wait_for_every_writer();
        }
    });
}

#[test]
fn a_setting_that_is_not_utf8_is_rejected() {
    let place = ServerSetup::new();
    let path = place.directory.path().join(std::ffi::OsStr::from_bytes(b"caf\xe9"));
    for command in
        [place.command().arg("--data-dir").arg(&path), place.command().env("ETCD_WAL_DIR", &path)]
    {
        let mut process = Process::spawn(command);
        assert!(!process.output.wait_for(common::READY, 0), "it has started");
        let (status, text) = process.end();
        assert!(status.code() == Some(2) && text.contains("is not valid UTF-8"), "{text}");
    }
}
