//! Clusters of real processes under client load while the network, processes and disks fail. Peer
//! connections go through proxies that can drop, freeze or delay each direction separately.
//!
//! In every test, clients contend for a few keys and record what they see. The result must be
//! linearizable, and all members must have the same history. The random fault test takes its
//! duration from `CORED_FAULT_SECONDS`, its cluster size from `CORED_FAULT_MEMBERS` and its seed
//! from `CORED_FAULT_SEED`.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::thread;
use std::time::Duration;

use cored_proto::etcdserverpb as pb;
use cored_random::Random;
use serde_json::json;

use crate::common;
use crate::common::client::{Client, Failure};
use crate::common::cluster::{Cluster, LONG_ELECTION_TIMEOUT, Member};
use crate::common::failing_disk::{Disk, Health};
use crate::common::history::{Action, History, Operation, Outcome, Version};
use crate::common::network::{LinkState, Network};
use crate::common::probe::Probe;
use crate::common::wait::{Period, Stopwatch, hold_fault, wait_until};
use crate::common::workload::{PUT, RANGE, Workload, get, put};
use crate::common::{Process, TIMEOUT};

/// How long clients wait for a response before trying the next member.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

const UNAVAILABLE: i32 = 14;

fn others(cluster: &Cluster, member: usize) -> Vec<usize> {
    (0..cluster.members.len()).filter(|at| *at != member).collect()
}

fn all(cluster: &Cluster) -> Vec<usize> {
    (0..cluster.members.len()).collect()
}

fn term(cluster: &Cluster, at: usize) -> String {
    cluster.status(at)["raftTerm"].as_str().expect("a term").to_owned()
}

/// Asserts that the server gives up on a request before the client does, with an error that etcd
/// returns when it has no leader.
fn assert_times_out<A>(response: Result<A, Failure>) {
    let Err(Failure::Status(code, text)) = response else { panic!("expected an error status") };
    assert_eq!(code, UNAVAILABLE, "{text}");
    let is_known =
        text == "etcdserver: leader changed" || text.starts_with("etcdserver: request timed out");
    assert!(is_known, "{text}");
}

/// `flags`, and one that spreads the keys over all cores of the leader.
fn spread<'a>(flags: &[&'a str]) -> Vec<&'a str> {
    let own: &[&str] = if common::is_other_server() { &[] } else { &["--min-shards=4"] };
    [flags, own].concat()
}

fn start_spread() -> Cluster {
    Cluster::start_with("http", |_| spread(&[]).into_iter().map(str::to_owned).collect())
}

#[test]
fn a_partitioned_leader_steps_down_and_the_others_continue() {
    let (cluster, network) = Cluster::start_through_proxies_with(3, &spread(&[]));
    let work = Workload::start(cluster.ports(), SHORT_TIMEOUT);
    work.wait_for(200);
    let old = cluster.leader(&all(&cluster));
    let port = cluster.members[old].place.client;
    network.separate(&[old], LinkState::Frozen);
    // The member does not know yet that it is partitioned.
    let write = thread::spawn(move || {
        let mut client = Client::of(port, TIMEOUT);
        assert_times_out(client.call::<pb::PutResponse>(PUT, &put("alone", "x")));
    });
    cluster.leader(&others(&cluster, old));
    wait_until("the member steps down", || cluster.status(old)["leader"].is_null());
    assert_eq!(cluster.status(old)["errors"], json!(["etcdserver: no leader"]));
    let mut strict = Client::of(port, TIMEOUT).requiring_leader();
    let no_leader = Failure::Status(UNAVAILABLE, "etcdserver: no leader".to_owned());
    let response = strict.call::<pb::RangeResponse>(RANGE, &get(&work.key()));
    assert_eq!(response, Err(no_leader));
    // It still serves serializable reads, which may be stale.
    let serializable = pb::RangeRequest { serializable: true, ..get(&work.key()) };
    let response = Client::of(port, TIMEOUT).call::<pb::RangeResponse>(RANGE, &serializable);
    assert_eq!(response.expect("a response").count, 1);
    let response = Client::of(port, TIMEOUT).call::<pb::RangeResponse>(RANGE, &get(&work.key()));
    assert_times_out(response);
    write.join().expect("the write fails");
    work.wait_for(200);
    network.heal();
    cluster.leader(&all(&cluster));
    work.wait_for(200);
    work.end(&cluster);
}

#[test]
fn a_leader_that_only_sends_or_only_receives_is_replaced() {
    let (cluster, network) = Cluster::start_through_proxies_with(3, &spread(&[]));
    let work = Workload::start(cluster.ports(), SHORT_TIMEOUT);
    work.wait_for(200);
    for receives in [false, true] {
        let old = cluster.leader(&all(&cluster));
        for other in others(&cluster, old) {
            let (from, to) = if receives { (old, other) } else { (other, old) };
            network.set(from, to, LinkState::Frozen);
        }
        let new = cluster.leader(&others(&cluster, old));
        assert_ne!(new, old);
        work.wait_for(200);
        network.heal();
        cluster.leader(&all(&cluster));
        work.wait_for(200);
    }
    work.end(&cluster);
}

/// A follower that receives no messages campaigns. The others still have a leader and reject it.
#[test]
fn a_follower_with_a_broken_network_does_not_disturb_the_others() {
    let (cluster, network) =
        Cluster::start_through_proxies_with(3, &spread(&[LONG_ELECTION_TIMEOUT]));
    let work = Workload::start(cluster.ports(), SHORT_TIMEOUT);
    work.wait_for(200);
    let leader = cluster.leader(&all(&cluster));
    let before = term(&cluster, leader);
    let follower = (leader + 1) % 3;
    let break_network = |way, senders: &[usize]| {
        senders.iter().for_each(|from| network.set(*from, follower, way));
        wait_until("the follower has no leader", || cluster.status(follower)["leader"].is_null());
        work.wait_for(200);
        network.heal();
        assert_eq!(cluster.leader(&all(&cluster)), leader);
        work.wait_for(200);
    };
    break_network(LinkState::Frozen, &others(&cluster, follower));
    break_network(LinkState::Frozen, &[leader]);
    break_network(LinkState::Closed, &[leader]);
    assert_eq!(term(&cluster, leader), before, "there was an election");
    work.end(&cluster);
}

/// The clients' timeout is long, so their requests to a paused member are still pending when it
/// resumes with outdated state. The keys span several lanes.
#[test]
fn resumed_members_never_serve_stale_data() {
    let flags = ["--log-level=debug", "--cores=2", "--min-shards=2"].map(str::to_owned);
    let count = if common::is_other_server() { 1 } else { flags.len() };
    let mut cluster = Cluster::start_many(3, |_| flags[..count].to_vec());
    let work = Workload::start(cluster.ports(), TIMEOUT);
    let leader = cluster.leader(&all(&cluster));
    if !common::is_other_server() {
        work.wait_for_lanes(&cluster.members[leader].process);
    }
    for paused in [leader, (leader + 1) % 3] {
        let process = &cluster.members[paused].process;
        process.signal(libc::SIGSTOP);
        cluster.leader(&others(&cluster, paused));
        work.wait_for(200);
        process.signal(libc::SIGCONT);
        cluster.leader(&all(&cluster));
        work.wait_for(200);
    }
    work.end(&cluster);
    if !common::is_other_server() {
        let lanes = lanes_with_writes(&mut cluster.members[0]);
        assert!(lanes.len() > 1, "{lanes:?}");
    }
}

/// Kills a member and returns the lanes that have writes in its log.
fn lanes_with_writes(member: &mut Member) -> BTreeSet<String> {
    member.process.kill();
    let mut dump = Command::new(common::binary());
    let (status, text) = Process::spawn(dump.arg("dump").arg(member.place.data())).end();
    assert!(status.success(), "{text}");
    let writes = text.lines().filter(|line| line.contains(": write at "));
    writes.filter_map(|line| Some(line.split_once(" entry ")?.0.to_owned())).collect()
}

#[test]
fn a_rolling_restart_causes_no_client_errors() {
    let mut cluster = start_spread();
    let work = Workload::start(cluster.ports(), TIMEOUT);
    work.wait_for(200);
    // Restart the leader last, so that leadership also moves to a restarted member.
    let leader = cluster.leader(&all(&cluster));
    for at in others(&cluster, leader).into_iter().chain([leader]) {
        cluster.members[at].process.signal(libc::SIGTERM);
        let (status, log) = cluster.members[at].process.end();
        assert!(status.success(), "{log}");
        work.wait_for(100);
        cluster.restart(at);
        cluster.wait_ready(at);
        work.wait_for(100);
    }
    assert_eq!(work.failures(), []);
    assert_eq!(cluster.election_timeouts(), 0, "a stopping leader transfers leadership");
    work.end(&cluster);
}

#[test]
fn five_members_survive_losing_two() {
    let (mut cluster, _network) = Cluster::start_through_proxies_with(5, &spread(&[]));
    let work = Workload::start(cluster.ports(), SHORT_TIMEOUT);
    work.wait_for(200);
    let leader = cluster.leader(&all(&cluster));
    let ended = [leader, (leader + 1) % 5];
    ended.iter().for_each(|at| cluster.members[*at].process.kill());
    let rest: Vec<usize> = (0..5).filter(|at| !ended.contains(at)).collect();
    cluster.leader(&rest);
    work.wait_for(200);
    ended.iter().for_each(|at| cluster.restart(*at));
    ended.iter().for_each(|at| cluster.wait_ready(*at));
    work.wait_for(200);
    work.end(&cluster);
}

/// Restarts a member with disk fault injection.
fn restart_with_failing_disk(cluster: &mut Cluster, at: usize) -> Disk {
    cluster.members[at].process.signal(libc::SIGTERM);
    let (status, log) = cluster.members[at].process.end();
    assert!(status.success(), "{log}");
    let disk = start_with_failing_disk(cluster, at);
    cluster.wait_ready(at);
    disk
}

/// Starts a stopped member with disk fault injection.
fn start_with_failing_disk(cluster: &mut Cluster, at: usize) -> Disk {
    let mut disk = None;
    let data = cluster.members[at].place.data();
    cluster.restart_with(at, |command| disk = Some(Disk::of(command, &data)));
    disk.expect("just created")
}

#[test]
fn a_member_whose_disk_fails_exits_and_the_others_continue() {
    let mut cluster = start_spread();
    let disks: Vec<Disk> = (0..3).map(|at| restart_with_failing_disk(&mut cluster, at)).collect();
    let work = Workload::start(cluster.ports(), SHORT_TIMEOUT);
    work.wait_for(200);
    let leader = cluster.leader(&all(&cluster));
    for at in [leader, (leader + 1) % 3] {
        disks[at].set(Health::Broken);
        let (status, log) = cluster.members[at].process.end();
        assert_eq!(status.code(), Some(20), "{log}");
        cluster.leader(&others(&cluster, at));
        work.wait_for(200);
        // Restart with the same files on a healthy disk.
        cluster.restart(at);
        cluster.wait_ready(at);
        cluster.leader(&all(&cluster));
        work.wait_for(200);
    }
    work.end(&cluster);
}

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// Restarts all members with disk fault injection, and starts a workload.
fn restart_all_with_failing_disks(cluster: &mut Cluster) -> (Vec<Disk>, Workload) {
    let disks = (0..3).map(|at| restart_with_failing_disk(cluster, at)).collect();
    let work = Workload::start(cluster.ports(), SHORT_TIMEOUT);
    work.wait_for(200);
    (disks, work)
}

/// Whether a member reports that its disk is full.
fn is_full(cluster: &Cluster, at: usize) -> bool {
    let errors = &cluster.status(at)["errors"];
    errors.as_array().is_some_and(|it| it.contains(&json!("the disk of this member is full")))
}

fn alarms(cluster: &Cluster) -> serde_json::Value {
    cluster.call(0, "/v3/maintenance/alarm", &json!({ "action": "GET" })).1["alarms"].take()
}

/// Writes a large value to push the log towards its next segment. Returns whether the write was
/// rejected for lack of space.
fn put_large(client: &mut Client) -> bool {
    let large = put("large", &"x".repeat(256 << 10));
    let no_space = Failure::Status(8, NO_SPACE.to_owned());
    client.call::<pb::PutResponse>(PUT, &large).err() == Some(no_space)
}

#[test]
fn a_leader_with_a_full_disk_transfers_leadership_and_rejects_no_writes() {
    let mut cluster = start_spread();
    let (disks, work) = restart_all_with_failing_disks(&mut cluster);
    let full = cluster.leader(&all(&cluster));
    disks[full].set(Health::Full);
    let mut client = Client::new(cluster.ports(), 0, TIMEOUT);
    wait_until("the member finds its disk full", || {
        assert!(!put_large(&mut client), "two members have space");
        is_full(&cluster, full)
    });
    wait_until("another member leads", || cluster.leader(&all(&cluster)) != full);
    work.wait_for(200);
    assert!(!put_large(&mut client), "two members have space");
    assert!(alarms(&cluster).is_null(), "no alarm is raised");
    let port = cluster.members[full].place.client;
    let health = common::Http::connect(port).request("GET", "/health", b"").expect("a response");
    let reason = "the disk of this member is full";
    assert_eq!(health.text(), format!("{{\"health\":\"true\",\"reason\":\"{reason}\"}}"));
    disks[full].set(Health::Healthy);
    wait_until("the disk has space", || !is_full(&cluster, full));
    work.end(&cluster);
}

#[test]
fn writes_wait_for_space_only_while_a_majority_has_none() {
    let mut cluster = start_spread();
    let (disks, work) = restart_all_with_failing_disks(&mut cluster);
    let full = others(&cluster, cluster.leader(&all(&cluster)));
    full.iter().for_each(|at| disks[*at].set(Health::Full));
    let mut client = Client::new(cluster.ports(), 0, TIMEOUT);
    wait_until("writes are rejected", || put_large(&mut client));
    let mut ids: Vec<u64> = full.iter().map(|at| cluster.id(*at)).collect();
    ids.sort_unstable();
    let raised = ids.iter().map(|id| json!({"memberID": id.to_string(), "alarm": "NOSPACE"}));
    assert_eq!(alarms(&cluster), raised.collect::<serde_json::Value>());
    for port in cluster.ports() {
        // Reads and deletes still work on every member.
        let mut client = Client::of(port, TIMEOUT);
        let response = client.call::<pb::RangeResponse>(RANGE, &get(&work.key()));
        assert_eq!(response.expect("a response").count, 1);
        let delete = pb::DeleteRangeRequest { key: "large".into(), ..<_>::default() };
        let response =
            client.call::<pb::DeleteRangeResponse>("/etcdserverpb.KV/DeleteRange", &delete);
        response.expect("a response");
    }
    disks[full[0]].set(Health::Healthy);
    // The alarm clears without operator action.
    work.wait_for(200);
    assert!(alarms(&cluster).is_null(), "no alarm is raised");
    disks[full[1]].set(Health::Healthy);
    work.end(&cluster);
}

/// Restarts a killed member.
fn start_killed(cluster: &mut Cluster, disks: &mut [Option<Disk>], at: usize) {
    match &mut disks[at] {
        Some(disk) => *disk = start_with_failing_disk(cluster, at),
        None => cluster.restart(at),
    }
}

/// The fault injector and the faults currently in effect.
struct Faults {
    network: Network,
    disks: Vec<Option<Disk>>,
    /// Members affected by a network fault. All others can reach each other.
    cut_off: BTreeSet<usize>,
    random: Random,
}

impl Faults {
    /// Injects one random fault for a while and then repairs it; network faults last until `heal`.
    /// Returns the fault's description if a majority stayed healthy throughout.
    fn inject(&mut self, cluster: &mut Cluster) -> Option<String> {
        let Faults { network, disks, cut_off, random } = self;
        let count = cluster.members.len();
        let at = random.index(count);
        let other = (at + 1 + random.index(count - 1)) % count;
        let way = [LinkState::Frozen, LinkState::Lost, LinkState::Closed][random.index(3)];
        let duration = Duration::from_millis(100 + random.index(3000) as u64);
        let last = |what: String| {
            println!("{what}, for {duration:?}");
            hold_fault(duration);
            what
        };
        let mut faulty = BTreeSet::from([at]);
        let what = match random.index(10) {
            0 => {
                network.separate(&[at], way);
                cut_off.insert(at);
                last(format!("m{at} is separated, {way:?}"))
            }
            1 => {
                network.separate(&[at, other], way);
                cut_off.extend([at, other]);
                last(format!("m{at} and m{other} are separated, {way:?}"))
            }
            2 => {
                network.set(at, other, way);
                cut_off.insert(at);
                last(format!("from m{at} to m{other}: {way:?}"))
            }
            3 => {
                network.separate(&[at], LinkState::Slow(duration / 30));
                cut_off.insert(at);
                last(format!("m{at} is delayed by {:?}", duration / 30))
            }
            4 => {
                cluster.members[at].process.signal(libc::SIGSTOP);
                let what = last(format!("m{at} is paused"));
                cluster.members[at].process.signal(libc::SIGCONT);
                what
            }
            5 => {
                let what = format!("m{at} is killed, and restarted");
                println!("{what}");
                cluster.members[at].process.kill();
                start_killed(cluster, disks, at);
                what
            }
            kind @ 6..=8 => {
                let health = [Health::Stalled, Health::Slow, Health::Full][kind - 6];
                let disk = disks[at].as_ref()?;
                disk.set(health);
                let what = last(format!("the disk of m{at} is {health:?}"));
                disk.set(Health::Healthy);
                what
            }
            _ => {
                faulty.insert(other);
                faulty.iter().for_each(|at| cluster.members[*at].process.kill());
                let what = last(format!("m{at} and m{other} are killed"));
                faulty.iter().for_each(|at| start_killed(cluster, disks, *at));
                what
            }
        };
        (faulty.union(cut_off).count() <= (count - 1) / 2).then_some(what)
    }

    fn heal(&mut self) {
        self.network.heal();
        self.cut_off.clear();
    }
}

/// Also prints the longest write pauses while a majority was healthy, from the start of a fault to
/// the start of the next. They depend on the machine, so they are not asserted.
#[test]
fn random_faults_preserve_linearizability() {
    let duration = Duration::from_secs(common::count("CORED_FAULT_SECONDS", 5) as u64);
    let (mut cluster, network) =
        Cluster::start_through_proxies_with(common::count("CORED_FAULT_MEMBERS", 3), &spread(&[]));
    // Disk fault injection disables io_uring, so use it only on every second member.
    let can_fail = |at: usize| at.is_multiple_of(2);
    let count = cluster.members.len();
    let disks = (0..count)
        .map(|at| can_fail(at).then(|| restart_with_failing_disk(&mut cluster, at)))
        .collect();
    let seed = common::count("CORED_FAULT_SEED", getrandom::u32().expect("a seed") as usize);
    println!("CORED_FAULT_SEED={seed}");
    let random = Random::new(seed as u64);
    let mut faults = Faults { network, disks, cut_off: BTreeSet::new(), random };
    let (probe, mut pauses) = (Probe::start(cluster.ports()), Vec::new());
    let (run, began) = (Period::of(duration), Stopwatch::start());
    while !run.is_over() {
        // Start a new workload every minute, and check its history when it finishes.
        let work = Workload::start(cluster.ports(), 3 * SHORT_TIMEOUT);
        let part = Period::of(Duration::from_secs(60));
        while !run.is_over() && !part.is_over() {
            probe.take_longest_pause();
            let tolerated = faults.inject(&mut cluster);
            // A third of the time, the next fault overlaps this one.
            match faults.random.index(3) {
                0 => {}
                1 => faults.heal(),
                _ => {
                    faults.heal();
                    work.wait_for(100);
                }
            }
            if let Some(what) = tolerated {
                let pause = probe.take_longest_pause();
                println!("  the longest pause was {pause:.2?}");
                pauses.push((pause, format!("{what}, until {:.0?}", began.read())));
            }
        }
        faults.heal();
        work.wait_for(100);
        work.end(&cluster);
    }
    pauses.sort_unstable();
    println!("the longest pauses of {} faults that left a majority healthy:", pauses.len());
    pauses.iter().rev().take(5).for_each(|(pause, what)| println!("{pause:.2?}: {what}"));
}

/// Tests the linearizability checker itself.
#[test]
fn the_checker_rejects_invalid_histories() {
    let change = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
    let history = History(BTreeMap::from([(2, change("k", "a")), (3, change("k", "b"))]));
    let operation = |began, ended, action, outcome| Operation { began, ended, action, outcome };
    let write = |began, value: &str, revision| {
        let action = Action::Put { key: "k".to_owned(), value: value.to_owned() };
        operation(began, began + 1, action, Outcome::Wrote { revision })
    };
    let read = |began, revision, found: Option<(i64, &str)>| {
        let action = Action::Get { key: "k".to_owned(), serializable: false };
        let found = found.map(|(revision, value)| Version { revision, value: value.to_owned() });
        let found = vec![found];
        operation(began, began + 1, action, Outcome::Read { revision, found })
    };
    let swap = |known, outcome| {
        let (keys, value) = (vec!["k".to_owned()], "b".to_owned());
        operation(2, 3, Action::Swap { keys, known, value }, outcome)
    };
    let (a, b) = (write(0, "a", 2), write(2, "b", 3));
    let check = |more: &[Operation]| history.check(more);
    let new = read(4, 3, Some((3, "b")));
    let swapped = swap(2, Outcome::Wrote { revision: 3 });
    for right in [
        vec![a.clone(), b.clone(), new.clone()],
        vec![a.clone(), Operation { outcome: Outcome::Unknown, ..b.clone() }],
        vec![a.clone(), b.clone(), read(2, 2, Some((2, "a")))],
        vec![a.clone(), swapped.clone()],
    ] {
        assert_eq!(check(&right), Ok(()));
    }
    for (wrong, why) in [
        (vec![a.clone(), b.clone(), write(4, "c", 4)], "lost"),
        (vec![a.clone()], "nobody made"),
        (vec![a.clone(), Operation { outcome: Outcome::Rejected, ..b.clone() }], "was told"),
        (vec![a.clone(), b.clone(), read(4, 2, Some((2, "a")))], "began after"),
        (vec![a.clone(), b.clone(), read(4, 3, Some((2, "a")))], "should have found"),
        (vec![a.clone(), b.clone(), read(4, 3, None)], "should have found"),
        (vec![write(2, "a", 2), write(0, "b", 3)], "began after"),
        (vec![a.clone(), swap(1, Outcome::Wrote { revision: 3 })], "does not hold"),
    ] {
        let found = check(&wrong).expect_err(why);
        assert!(found.contains(why), "{found}");
    }
    let twice = History(BTreeMap::from([(2, change("k", "a")), (3, change("k", "a"))]));
    assert!(twice.check(&[a]).expect_err("twice").contains("happened before"));
}
