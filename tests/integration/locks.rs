//! The work under `coredctl lock` and `elect` ends with the lock, and not before.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

use crate::common::relay::Relay;
use crate::common::wait::wait_until;
use crate::common::{self, Process, Server, ctl};

/// All its processes ignore SIGTERM, and have the file `$0` locked. One leaves the session, and is an
/// orphan. They exit by themselves once the test has removed that file.
const STUBBORN: &str = r#"
    trap '' TERM; exec 9> "$0"; flock 9
    work='while [ -e "$0" ]; do sleep 0.1; done'
    (setsid sh -c "$work" "$0" &)
    echo "guard $PPID key $ETCD_LOCK_KEY entered"
    sh -c "$work" "$0""#;

/// Runs until the file `$0` is removed.
const PATIENT: &str = r#"touch "$0"; echo entered; while [ -e "$0" ]; do sleep 0.1; done"#;

/// Starts `lock` in a process group of its own. `script` gets `file` as `$0`.
fn lock(port: u16, ttl_s: u32, script: &str, file: &Path) -> Process {
    let words = ["lock", &format!("--ttl={ttl_s}"), "job", "--", "sh", "-c", script];
    Process::spawn(ctl::command(&[port], &words).arg(file).process_group(0))
}

fn entered(process: Process) -> Process {
    expect(&process, "entered");
    process
}

#[track_caller]
pub fn expect(process: &Process, text: &str) {
    assert!(process.output.wait_for(text, 0), "no {text:?} in {}", process.output.text());
}

fn word_after(process: &Process, word: &str) -> String {
    let text = process.output.text();
    text.split_whitespace().skip_while(|it| *it != word).nth(1).expect("printed").to_owned()
}

fn wait_for_queue(server: &Server, len: usize) {
    wait_until("the queue has that length", || {
        let keys = ctl::run(&[server.port()], &["get", "--prefix", "job/", "--keys-only"]);
        keys.is_ok_and(|keys| keys.matches("job/").count() == len)
    });
}

/// A second job, which fails if a process of the first one is left when it enters.
fn successor(server: &Server, file: &Path) -> Process {
    let second = lock(server.port(), 600, r#"flock -n "$0" true"#, file);
    wait_for_queue(server, 2);
    second
}

#[track_caller]
fn assert_exit(process: &mut Process, code: i32, text: &str) {
    let (status, printed) = process.end();
    assert!(status.code() == Some(code) && printed.contains(text), "{status}: {printed}");
}

/// Lets `fault` hit a holder, or its connection. Returns the holder once its successor has succeeded.
fn hand_over_after(fault: impl FnOnce(&Process, &Relay)) -> Process {
    let server = Server::start();
    let relay = Relay::to(server.port());
    let directory = common::directory();
    let file = directory.path().join("work");
    let first = entered(lock(relay.port, 10, STUBBORN, &file));
    let mut second = successor(&server, &file);
    fault(&first, &relay);
    assert_exit(&mut second, 0, "");
    first
}

#[test]
fn a_holder_that_is_cut_off_kills_its_work_before_the_next_one_enters() {
    let mut first = hand_over_after(|_, relay| {
        relay.point_to(&[common::free_port()]);
        relay.close_connections();
    });
    assert_exit(&mut first, 1, "session expired: the lease was not renewed in time");
}

#[test]
fn the_work_ends_if_its_holder_is_killed() {
    hand_over_after(|first, _| first.signal(libc::SIGKILL));
}

#[test]
fn the_work_ends_if_the_process_group_is_stopped() {
    let signal = |holder: &Process, signal| {
        kill_process_group(Pid::from_child(&holder.child), signal).expect("it exists");
    };
    let mut first = hand_over_after(|first, _| signal(first, Signal::STOP));
    signal(&first, Signal::CONT);
    assert_exit(&mut first, 1, "session expired");
}

#[test]
fn the_work_ends_if_its_guard_is_killed() {
    let mut first = hand_over_after(|first, _| {
        let guard = Pid::from_raw(word_after(first, "guard").parse().expect("a PID"));
        kill_process(guard.expect("a PID"), Signal::KILL).expect("it runs");
    });
    assert_exit(&mut first, 1, "the command was killed");
}

#[test]
fn the_work_ends_if_its_key_is_deleted_or_its_lease_revoked() {
    let server = Server::start();
    let directory = common::directory();
    let file = directory.path().join("work");
    for revokes in [false, true] {
        let mut holder = entered(lock(server.port(), 6000, STUBBORN, &file));
        let key = word_after(&holder, "key");
        let lease = key.trim_start_matches("job/");
        let words = if revokes { vec!["lease", "revoke", lease] } else { vec!["del", &key] };
        ctl::run(&[server.port()], &words).expect("done");
        assert_exit(&mut holder, 1, "was deleted, or its lease revoked");
        assert!(std::fs::File::open(&file).expect("it exists").try_lock().is_ok());
    }
}

#[test]
fn signals_reach_the_command_which_keeps_the_lock_until_its_children_have_exited() {
    let server = Server::start();
    let directory = common::directory();
    let file = directory.path().join("work");
    let script = r#"
        exec 9> "$0"; flock 9
        trap 'echo hangup' HUP; trap 'echo user' USR1; trap 'exit 7' TERM
        while [ -e "$0" ]; do sleep 0.1; done &
        echo entered
        while [ -e "$0" ]; do sleep 0.1; done"#;
    let mut first = entered(lock(server.port(), 600, script, &file));
    let mut second = successor(&server, &file);
    for (signal, text) in [(libc::SIGHUP, "hangup"), (libc::SIGUSR1, "user")] {
        first.signal(signal);
        expect(&first, text);
    }
    first.signal(libc::SIGTERM);
    assert_exit(&mut first, 7, "exit status 7");
    assert_exit(&mut second, 0, "");
}

#[test]
fn a_background_process_keeps_the_lock_but_a_daemon_does_not() {
    let server = Server::start();
    let directory = common::directory();
    let file = directory.path().join("work");
    let script = r#"
        work='while [ -e "$0" ]; do sleep 0.1; done'
        touch "$0"; exec 9> "$0.daemon"; flock 9
        setsid sh -c "$work" "$0.daemon" > /dev/null 2>&1 &
        sh -c "$work" "$0" 9>&- &"#;
    let mut holder = lock(server.port(), 600, script, &file);
    expect(&holder, "the lock is held until");
    wait_for_queue(&server, 1);
    std::fs::remove_file(&file).expect("it exists");
    assert_exit(&mut holder, 0, "");
    wait_for_queue(&server, 0);
    let daemon = std::fs::File::open(file.with_extension("daemon")).expect("it exists");
    assert!(daemon.try_lock().is_err(), "the daemon was terminated");
}

#[test]
fn a_command_reads_the_terminal_and_gets_its_interrupt() {
    let server = Server::start();
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC);
    let terminal = terminal.expect("a terminal");
    grantpt(&terminal).and_then(|()| unlockpt(&terminal)).expect("unlocked");
    let path = ptsname(&terminal, Vec::new()).expect("a name").into_string().expect("text");
    let script = r#"trap 'exit 7' INT; read -r line; echo "got $line"; read -r line"#;
    let mut command = Command::new("sh");
    command.env_clear().args(["-c", r#"exec setsid -c "$@" < "$0""#, &path]).arg(ctl::binary());
    command.arg(format!("--endpoints=127.0.0.1:{}", server.port()));
    let mut holder =
        Process::spawn(command.args(["lock", "--ttl=600", "job", "--", "sh", "-c", script]));
    let mut keyboard = std::fs::File::from(terminal);
    keyboard.write_all(b"yes\n").expect("typed");
    expect(&holder, "got yes");
    keyboard.write_all(b"\x03").expect("typed");
    assert_exit(&mut holder, 7, "exit status 7");
}

#[test]
fn a_holder_and_its_waiters_keep_their_places_through_an_outage() {
    let mut server = Server::start();
    let directory = common::directory();
    let file = directory.path().join("work");
    let mut jobs = vec![entered(lock(server.port(), 60, PATIENT, &file))];
    for (len, script) in [(2, r#"touch "$0.second""#), (3, r#"test -e "$0.second""#)] {
        jobs.push(lock(server.port(), 60, script, &file));
        wait_for_queue(&server, len);
    }
    server.stop();
    jobs.iter().for_each(|job| expect(job, "cannot reach the cluster"));
    server.restart();
    wait_for_queue(&server, 3);
    std::fs::remove_file(&file).expect("it exists");
    jobs.iter_mut().for_each(|job| assert_exit(job, 0, ""));
}

#[test]
fn a_leader_and_a_keep_alive_fail_if_an_outage_outlasts_their_ttl() {
    let mut server = Server::start();
    let ports = [server.port()];
    let mut leader = Process::spawn(&mut ctl::command(&ports, &["elect", "--ttl=10", "e", "mine"]));
    expect(&leader, "mine");
    let granted = ctl::run(&ports, &["lease", "grant", "10"]).expect("a lease");
    let lease = granted.split(' ').nth(1).expect("an ID");
    let mut keeper = Process::spawn(&mut ctl::command(&ports, &["lease", "keep-alive", lease]));
    expect(&keeper, "keepalived");
    server.process.kill();
    assert_exit(&mut leader, 1, "elect: session expired: the lease was not renewed in time");
    assert_exit(&mut keeper, 2, "was not renewed within its TTL");
}
