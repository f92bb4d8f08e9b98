//! A soak test of three members, each in a cgroup with little memory. [Hostile clients](hostile) and
//! [heavy use](load) overlap in random phases, and a follower falls behind again and again. No member
//! may reach its backstop, and an [honest client](honest) of each must keep being served.
//!
//! `CORED_SOAK_MIB` sets the limit, `CORED_SOAK_CORES` the cores of each member, and
//! `CORED_SOAK_SECONDS` the duration. `CORED_SOAK_SEED` chooses the same phases as in an earlier
//! run, but their timing differs.
//!
//! ```sh
//! CORED_SOAK_MIB=256 cargo test --test integration memory_soak:: -- --ignored --nocapture
//! ```

mod honest;
mod hostile;
mod load;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use cored_random::Random;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::Value;
use socket2::{Domain, Socket, Type};

use crate::common::cgroup::Cgroup;
use crate::common::client::Client;
use crate::common::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use crate::common::wait::{Period, Stopwatch, pace, wait_until};
use crate::common::workload::{self, RANGE};
use crate::common::{self, SetOnDrop, TIMEOUT};

const MEMBERS: usize = 3;

/// How many phases of each kind run concurrently.
const HOSTILE_THREADS: usize = 4;
const LOAD_THREADS: usize = 2;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The timeout of a call that is allowed to fail.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Parts of the members' log lines.
pub const BACKSTOP: &str = "memory is short";
const CLOSED: &str = "closing a connection";
const COPIED: &str = "copied the checkpoint";

/// What the threads of a run share.
struct Soak {
    ports: Vec<u16>,
    limit_mib: usize,
    start: Stopwatch,
    /// Set after the duration, or when a thread fails.
    is_over: AtomicBool,
    /// The member that most attacks go to, so that they add up.
    target: AtomicUsize,
    /// Whether the test has stopped the member, and it has not caught up yet.
    is_absent: [AtomicBool; MEMBERS],
    /// The highest sample of each member's memory.
    peak_bytes: [AtomicU64; MEMBERS],
    /// The number of the next key that the load creates.
    next_key: AtomicU64,
    /// How often each phase and each notable result has occurred.
    counts: Mutex<BTreeMap<String, usize>>,
}

impl Soak {
    fn is_over(&self) -> bool {
        self.is_over.load(SeqCst)
    }

    fn count(&self, what: &str) {
        *self.counts.lock().unwrap().entry(what.to_owned()).or_default() += 1;
    }

    /// Counts an event, and prints it with its time.
    fn note(&self, what: &str, details: &str) {
        self.count(what);
        println!("{} MiB, {:.1?}: {what} {details}", self.limit_mib, self.start.read());
    }

    /// Returns after `period`, or earlier if the run is over.
    fn wait_out(&self, period: &Period) {
        while !period.is_over() && !self.is_over() {
            pace(POLL_INTERVAL);
        }
    }

    /// A client of one member.
    fn client(&self, at: usize) -> Client {
        Client::of(self.ports[at], CALL_TIMEOUT)
    }

    /// The first member from `at` on that is not absent.
    fn present_member(&self, at: usize) -> usize {
        if self.is_absent[at].load(SeqCst) { (at + 1) % MEMBERS } else { at }
    }
}

fn random_period(random: &mut Random, min_seconds: u64, max_seconds: u64) -> Period {
    let extra_ms = random.below((max_seconds - min_seconds) * 1000);
    Period::of(Duration::from_millis(min_seconds * 1000 + extra_ms))
}

/// Connects from a loopback address. Members tell clients apart by their addresses.
fn connect(from: Ipv4Addr, port: u16, receive_bytes: usize) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_recv_buffer_size(receive_bytes)?;
    socket.bind(&SocketAddr::from((from, 0)).into())?;
    let to = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    socket.connect_timeout(&to.into(), Duration::from_secs(2))?;
    let socket = TcpStream::from(socket);
    socket.set_nodelay(true)?;
    Ok(socket)
}

#[test]
#[ignore = "takes minutes, and needs permission to create cgroups"]
fn no_member_is_killed_and_honest_clients_are_served() {
    let limit_mib = common::count("CORED_SOAK_MIB", 256);
    let seconds = common::count("CORED_SOAK_SECONDS", 60) as u64;
    let seed = common::count("CORED_SOAK_SEED", std::process::id() as usize) as u64;
    println!("CORED_SOAK_MIB={limit_mib} CORED_SOAK_SECONDS={seconds} CORED_SOAK_SEED={seed}");
    let create = |at| Cgroup::with_memory(&format!("soak-{at}"), (limit_mib as u64) << 20);
    let Some(cgroups) = (0..MEMBERS).map(create).collect::<Option<Vec<_>>>() else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("a soft limit");

    let mut members = Members::start(&cgroups);
    let soak = &Soak {
        ports: members.cluster.ports(),
        limit_mib,
        start: Stopwatch::start(),
        is_over: AtomicBool::new(false),
        target: AtomicUsize::new(0),
        is_absent: Default::default(),
        peak_bytes: Default::default(),
        next_key: AtomicU64::new(0),
        counts: Mutex::default(),
    };
    load::prepare(soak);
    let lease = honest::grant_lease(soak);
    let duration = Period::of(Duration::from_secs(seconds));

    let has_failed = thread::scope(|scope| {
        let mut jobs: Vec<Box<dyn FnOnce(Random) + Send>> = vec![
            Box::new(|random| monitor(soak, &cgroups, &duration, random)),
            Box::new(|random| members.disturb(soak, random)),
            Box::new(|random| load::maintain(soak, random)),
            Box::new(|random| load::back_up(soak, random)),
        ];
        for at in 0..MEMBERS {
            jobs.push(Box::new(move |_| honest::run(soak, at, lease)));
        }
        for _ in 0..HOSTILE_THREADS {
            jobs.push(Box::new(|random| hostile::run(soak, random)));
        }
        for _ in 0..LOAD_THREADS {
            jobs.push(Box::new(|random| load::run(soak, random)));
        }
        let mut threads = Vec::new();
        for (stream, job) in jobs.into_iter().enumerate() {
            threads.push(scope.spawn(move || {
                let _over = SetOnDrop(&soak.is_over);
                job(Random::stream(seed, stream as u64));
            }));
        }
        let results: Vec<_> = threads.into_iter().map(|thread| thread.join()).collect();
        results.iter().any(Result::is_err)
    });

    let logs: Vec<String> = (0..MEMBERS).map(|at| members.cluster.log(at)).collect();
    print_summary(soak, &logs);
    members.assert_alive();
    assert!(!has_failed, "a thread has failed, with the message above");
    load::wait_until_recovered(soak);
    members.cluster.wait_equal();
    members.assert_alive();
    let lines = || logs.iter().flat_map(|log| log.lines());
    let honest_address = format!("\"{}:", honest::ADDRESS);
    let closed = lines().find(|line| line.contains(CLOSED) && line.contains(&honest_address));
    assert_eq!(closed, None, "an honest client was closed");
    assert!(lines().any(|line| line.contains(CLOSED)), "no attack has exhausted a budget");
    let backstop = lines().find(|line| line.contains(BACKSTOP));
    assert_eq!(backstop, None, "the budgets did not keep a member within its memory");
}

/// Samples the members' memory and moves the target, until the run is over.
fn monitor(soak: &Soak, cgroups: &[Cgroup], duration: &Period, mut random: Random) {
    let mut same_target = random_period(&mut random, 15, 40);
    while !duration.is_over() && !soak.is_over() {
        for (at, cgroup) in cgroups.iter().enumerate() {
            assert_eq!(cgroup.oom_kills(), 0, "m{at} was killed at {:?}", soak.start.read());
            soak.peak_bytes[at].fetch_max(cgroup.used_bytes(), SeqCst);
        }
        if same_target.is_over() {
            soak.target.store(random.index(MEMBERS), SeqCst);
            same_target = random_period(&mut random, 15, 40);
        }
        pace(POLL_INTERVAL);
    }
}

fn print_summary(soak: &Soak, logs: &[String]) {
    let mut summary = format!("--- {} MiB, after {:.0?}\n", soak.limit_mib, soak.start.read());
    for (what, count) in soak.counts.lock().unwrap().iter() {
        summary += &format!("{count:>7}  {what}\n");
    }
    let mut warnings: BTreeMap<String, [usize; MEMBERS]> = BTreeMap::new();
    for (at, log) in logs.iter().enumerate() {
        summary += &format!("m{at} used up to {} MiB\n", soak.peak_bytes[at].load(SeqCst) >> 20);
        for line in log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
            let message = line["msg"].as_str().unwrap_or_default();
            if line["level"] != "info" || message == COPIED {
                let reason = line["reason"].as_str().unwrap_or_default();
                warnings.entry(format!("{message}  {reason}")).or_default()[at] += 1;
            }
        }
    }
    for (warning, counts) in warnings {
        summary += &format!("{counts:>5?}  {}\n", warning.trim_end());
    }
    print!("{summary}");
}

/// The processes, and the faults that the test injects into them.
struct Members<'a> {
    cluster: Cluster,
    cgroups: &'a [Cgroup],
}

impl Members<'_> {
    fn start(cgroups: &[Cgroup]) -> Members<'_> {
        let cores = common::count("CORED_SOAK_CORES", 2);
        let flags = |_| vec![LONG_ELECTION_TIMEOUT.to_owned(), format!("--cores={cores}")];
        let started = Cell::new(0);
        let cluster = Cluster::start_many_with(MEMBERS, flags, |command| {
            cgroups[started.replace(started.get() + 1)].add(command);
        });
        cluster.wait_for_latest_version();
        Members { cluster, cgroups }
    }

    fn assert_alive(&mut self) {
        for (at, member) in self.cluster.members.iter_mut().enumerate() {
            assert_eq!(self.cgroups[at].oom_kills(), 0, "m{at} was killed for its memory");
            assert_eq!(member.process.child.try_wait().expect("a child"), None, "m{at} exited");
        }
    }

    /// Makes one follower after another fall behind, until the run is over.
    fn disturb(&mut self, soak: &Soak, mut random: Random) {
        loop {
            let calm = random_period(&mut random, 15, 45);
            while !calm.is_over() {
                self.assert_alive();
                if soak.is_over() {
                    return;
                }
                pace(POLL_INTERVAL);
            }
            let at = (self.cluster.leader(&[0, 1, 2]) + 1 + random.index(MEMBERS - 1)) % MEMBERS;
            soak.is_absent[at].store(true, SeqCst);
            self.fall_behind(soak, at, &mut random);
            let catch_up = Stopwatch::start();
            wait_until("the follower has caught up", || {
                self.assert_alive();
                pace(POLL_INTERVAL);
                soak.client(at).call::<()>(RANGE, &workload::get("any")).is_ok()
            });
            soak.note("follower caught up", &format!("(m{at}, in {:.1?})", catch_up.read()));
            soak.is_absent[at].store(false, SeqCst);
        }
    }

    /// Stops or kills a member until the others have only a checkpoint for it. The load soon
    /// exceeds the entries that they retain with so little memory.
    fn fall_behind(&mut self, soak: &Soak, at: usize, random: &mut Random) {
        let is_killed = random.coin();
        if is_killed {
            soak.note("follower killed", &format!("(m{at})"));
            self.cluster.members[at].process.kill();
        } else {
            soak.note("follower stopped", &format!("(m{at})"));
            self.cluster.members[at].process.signal(libc::SIGSTOP);
        }
        for _ in 0..3 {
            soak.wait_out(&random_period(random, 2, 6));
            for other in (0..MEMBERS).filter(|other| *other != at && !soak.is_over()) {
                let mut client = Client::of(soak.ports[other], TIMEOUT);
                if client.call::<()>("/etcdserverpb.Maintenance/Defragment", &()).is_err() {
                    soak.count("failed defragmentation");
                }
            }
        }
        if is_killed {
            self.cluster.restart_with(at, |command| self.cgroups[at].add(command));
        } else {
            self.cluster.members[at].process.signal(libc::SIGCONT);
        }
    }
}
