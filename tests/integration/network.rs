//! Clusters on [hosts](Hosts) with a faulty network between them. Through every fault, a majority
//! keeps accepting writes, the history stays linearizable, a watcher misses nothing, and the first
//! line of `coredctl report` names the cause. These tests need root:
//!
//! ```sh
//! cargo test --test integration network:: -- --ignored --nocapture --test-threads 1
//! ```
//!
//! They print the time until writes resumed. `CORED_ROUNDS` repeats each fault.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use cored_proto::etcdserverpb as pb;
use serde_json::json;

use crate::common::client::Client;
use crate::common::cluster::Cluster;
use crate::common::hosts::{Faults, Hosts};
use crate::common::http::number;
use crate::common::wait::{Deadline, Period, Stopwatch, Timing, pace, wait_until};
use crate::common::workload::{PUT, Workload, put};
use crate::common::{self, Http, SetOnDrop, TIMEOUT, ctl};
use crate::repair::{ACCOUNTS, NO_CACHE, REPAIRED, account, flip_balance, write_accounts};

/// A value that needs several full packets.
const PACKETS_BYTES: usize = 5000;

struct Network {
    hosts: Hosts,
    cluster: Cluster,
    all: Vec<usize>,
}

impl Network {
    fn start(count: usize) -> Option<Network> {
        let (hosts, next) = (Hosts::start(count)?, Cell::new(0));
        let cores = |at: usize| {
            let cores = format!("--cores={}", 1 + at % 2);
            let flags = vec![cores, "--min-shards=2".to_owned(), NO_CACHE.to_owned()];
            if common::is_other_server() { Vec::new() } else { flags }
        };
        let cluster = Cluster::start_many_with(count, cores, |command| {
            hosts.place(next.replace(next.get() + 1), command)
        });
        cluster.ports().into_iter().enumerate().for_each(|(at, port)| hosts.forward(at, port));
        Some(Network { hosts, cluster, all: (0..count).collect() })
    }

    /// Removes all faults. Returns the leader and the others, once every member can write.
    fn heal(&self) -> (usize, Vec<usize>) {
        self.hosts.set(Faults::default());
        self.all.iter().for_each(|at| _ = self.time_until_written(*at, PACKETS_BYTES));
        let leader = self.cluster.leader(&self.all);
        (leader, self.all.iter().copied().filter(|at| *at != leader).collect())
    }

    /// Starts a write through member `at` every 20 ms, until one succeeds.
    fn time_until_written(&self, at: usize, bytes: usize) -> Timing {
        let deadline = Deadline::start();
        let (began, (done, times), port) =
            (Stopwatch::start(), mpsc::channel(), self.cluster.ports()[at]);
        loop {
            let (done, request) = (done.clone(), put("probe", &"x".repeat(bytes)));
            thread::spawn(move || {
                if Client::of(port, Duration::from_secs(2))
                    .call::<pb::PutResponse>(PUT, &request)
                    .is_ok()
                {
                    let _ = done.send(began.read());
                }
            });
            match times.recv_timeout(Duration::from_millis(20)) {
                Ok(took) => return took,
                Err(_) => deadline.check(&format!("m{at} accepts a write")),
            }
        }
    }

    fn term(&self) -> i64 {
        self.all
            .iter()
            .map(|at| number(&self.cluster.status(*at)["raftTerm"]))
            .max()
            .expect("members")
    }

    fn expect_report(&self, parts: &[&str]) -> String {
        if common::is_other_server() {
            String::new()
        } else {
            ctl::wait_for_report(&self.cluster.ports(), parts)
        }
    }

    /// Runs `check` while `count` clients write values of this size through member `at`. Returns how
    /// many writes succeeded and failed.
    fn with_writers(
        &self,
        (at, count, bytes): (usize, usize, usize),
        check: impl FnOnce(),
    ) -> (usize, usize) {
        let (stops, [written, failed]) = (AtomicBool::new(false), [0, 0].map(AtomicUsize::new));
        let timeout = if count > 1 { TIMEOUT } else { Duration::from_secs(1) };
        let write = |number: usize| {
            let mut client = Client::of(self.cluster.ports()[at], timeout);
            let request = put(&format!("large/{number}"), &"x".repeat(bytes));
            while !stops.load(SeqCst) {
                let is_written = client.call::<pb::PutResponse>(PUT, &request).is_ok();
                if is_written { &written } else { &failed }.fetch_add(1, SeqCst);
                pace(Duration::from_millis(20));
            }
        };
        thread::scope(|scope| {
            let _stop = SetOnDrop(&stops);
            (0..count).for_each(|number| _ = scope.spawn(move || write(number)));
            check();
        });
        (written.into_inner(), failed.into_inner())
    }
}

fn names(members: &[usize]) -> String {
    let mut names: Vec<_> = members.iter().map(|at| format!("m{at}")).collect();
    names.sort();
    names.join(", ")
}

/// The faults of this name, and what the first line of the report must contain.
fn fault(name: &str, leader: usize, others: &[usize]) -> (Faults, Vec<String>) {
    let from_leader = || others.iter().map(|to| (leader, *to)).collect();
    let cut = |these: &[usize], those: &[usize]| {
        vec![
            "The network is cut between".to_owned(),
            names(these),
            names(those),
            "Check the network".to_owned(),
        ]
    };
    let parts = |parts: &[&str]| parts.iter().map(ToString::to_string).collect();
    let (far, near) = others.split_last().expect("others");
    let (majority, minority) = others.split_at(others.len() / 2 + 1);
    let minority = [minority, &[leader]].concat();
    match name {
        "leader in a black hole" => (Faults::between(&[leader], others), cut(&[leader], others)),
        "follower in a black hole" => {
            let rest = [near, &[leader]].concat();
            (Faults::between(&[*far], &rest), cut(&[*far], &rest))
        }
        "leader in a minority" => (Faults::between(&minority, majority), cut(&minority, majority)),
        "leader and one follower cut" => {
            (Faults::between(&[leader], &[*far]), cut(&[leader], &[*far]))
        }
        // Without acknowledgements, TCP stops in both directions.
        "leader's packets dropped" => {
            (Faults { dropped: from_leader(), ..<_>::default() }, cut(&[leader], others))
        }
        // The leader soon sends over connections that the others open, so no link stays cut.
        "leader's connections blocked" => (
            Faults { blocked: from_leader(), ..<_>::default() },
            parts(&[&format!("m{leader} cannot dial"), "depends on the connections that"]),
        ),
        "leader in an MTU hole" => (
            Faults { mtu_hole: Some(leader), ..<_>::default() },
            parts(&["Large packets", &format!("m{leader}"), "Check the MTU"]),
        ),
        "5 % loss" => (
            Faults { loss_percent: 5, ..<_>::default() },
            parts(&["loses packets", "Check that path"]),
        ),
        "40 ms round trips" => (
            Faults { delay: Duration::from_millis(20), ..<_>::default() },
            parts(&["A round trip", "Check the route"]),
        ),
        _ => unreachable!("{name}"),
    }
}

fn survives(count: usize, faults: &[&str]) {
    let Some(network) = Network::start(count) else { return };
    let workload = Workload::start(network.cluster.ports(), Duration::from_secs(1));
    for name in faults {
        for _ in 0..common::count("CORED_ROUNDS", 1) {
            let (leader, others) = network.heal();
            let (faults, parts) = fault(name, leader, &others);
            network.hosts.set(faults);
            // Only large packets reveal an MTU hole.
            network.with_writers((leader, 1, PACKETS_BYTES), || {
                let took = network.time_until_written(others[0], PACKETS_BYTES);
                println!("{count} members, {name}: writes after {took:.2?}");
                network.expect_report(&parts.iter().map(String::as_str).collect::<Vec<_>>());
                workload.wait_for(10);
            });
        }
    }
    network.heal();
    workload.end(&network.cluster);
}

#[test]
#[ignore = "needs root"]
fn three_members_survive_every_fault() {
    let partitions =
        ["leader in a black hole", "follower in a black hole", "leader and one follower cut"];
    let one_way = ["leader's packets dropped", "leader's connections blocked"];
    let degraded = ["leader in an MTU hole", "5 % loss", "40 ms round trips"];
    survives(3, &[&partitions[..], &one_way, &degraded].concat());
}

#[test]
#[ignore = "needs root"]
fn five_members_survive_every_fault() {
    let partitions =
        ["leader in a black hole", "leader in a minority", "leader and one follower cut"];
    let others =
        ["leader's connections blocked", "leader in an MTU hole", "5 % loss", "40 ms round trips"];
    survives(5, &[&partitions[..], &others].concat());
}

#[test]
#[ignore = "needs root"]
fn a_slow_link_slows_the_writers_and_causes_no_election() {
    for (count, megabits) in [(3, 20), (5, 100)] {
        let Some(network) = Network::start(count) else { return };
        let (leader, others) = network.heal();
        let lease = json!({ "ID": 1, "TTL": 60 });
        assert_eq!(network.cluster.call(leader, "/v3/lease/grant", &lease).0, 200);
        let (term, began) = (network.term(), Stopwatch::start());
        let period = Period::of(Duration::from_secs(6));
        network.hosts.set(Faults { bits_per_s: Some(megabits * 1_000_000), ..<_>::default() });
        let (written, failed) = network.with_writers((leader, 10, 1_000_000), || {
            network.expect_report(&[
                &format!("The link from m{leader} to"),
                "is saturated",
                "more bandwidth",
            ]);
            while !period.is_over() {
                // Neither a renewal nor the confirmation of a read waits for the entries.
                let (_, renewed) =
                    network.cluster.call(others[1], "/v3/lease/keepalive", &json!({ "ID": 1 }));
                assert_eq!(renewed["result"]["TTL"], "60", "{renewed}");
                let port = network.cluster.ports()
                    [if common::is_other_server() { others[0] } else { leader }];
                let _ = Http::connect(port).call("/v3/kv/range", &json!({ "key": "eA==" }));
                pace(Duration::from_millis(20));
            }
        });
        let (took, elections) = (began.read(), network.term() - term);
        println!(
            "{count} members, {megabits} Mbit/s: {written} writes in {took:.1?}, {failed} failed, {elections} elections"
        );
        // A leader whose real disk stalls is right to hand over.
        let mut outputs = network.cluster.members.iter().map(|it| it.process.output.text());
        let is_disk = outputs.any(|it| it.contains("a write to its disk has stalled"));
        assert!(common::is_other_server() || is_disk || (failed, elections) == (0, 0));
    }
}

/// The link is slow, so that the repair takes long enough to be seen.
#[test]
#[ignore = "needs root"]
fn the_report_names_corrupt_data_and_a_member_that_copies_a_checkpoint() {
    if common::skips_other_server() {
        return;
    }
    let Some(mut network) = Network::start(3) else { return };
    let (leader, others) = network.heal();
    write_accounts(&network.cluster, leader);
    network.hosts.set(Faults { bits_per_s: Some(2_000_000), ..<_>::default() });
    let (corrupt, port) = (others[0], network.cluster.ports()[others[0]]);
    (0..ACCOUNTS).for_each(|number| flip_balance(&network.cluster.members[corrupt].place, number));
    assert!(Http::connect(port).get(&account(ACCOUNTS / 2)).expect("a response").is_some());
    let text = network.expect_report(&[&format!("m{corrupt} has corrupt data"), "repairs itself"]);
    assert!(text.contains("REACHES"), "{text}");
    network.hosts.set(Faults::default());
    assert!(network.cluster.members[corrupt].process.output.wait_for(REPAIRED, 0));
    let (leader, others) = network.heal();

    let (lost, ports) = (others[0], network.cluster.ports());
    network.cluster.members[lost].process.kill();
    std::fs::remove_dir_all(network.cluster.members[lost].place.data()).expect("removed");
    wait_until("it is replaced", || {
        let words = ["member", "replace", "--yes", &format!("m{lost}")];
        ctl::run(&[ports[leader]], &words).inspect_err(|error| println!("{error}")).is_ok()
    });
    network.hosts.set(Faults { bits_per_s: Some(2_000_000), ..<_>::default() });
    network.cluster.restart_with(lost, |command| {
        network.hosts.place(lost, command);
        command.arg("--initial-cluster-state=existing");
    });
    network.expect_report(&["is copying the checkpoint of", "Wait"]);
    network.hosts.set(Faults::default());
    network.cluster.wait_ready(lost);
}
