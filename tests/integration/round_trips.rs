//! A random history travels between etcd and cored, through random chains of backups, conversions and
//! live migrations. After each step, it must behave like an etcd that never left: the same further
//! operations get the same responses. `CORED_ROUND_TRIPS` sets the number of chains.

use std::process::Command;

use cored_random::Random;
use serde_json::{Value, json};

use crate::common::ctl::without_timeouts as coredctl;
use crate::common::http::{b64, number};
use crate::common::wait::wait_until;
use crate::common::{self, Server, ServerSetup};
use crate::follow::etcd;
use crate::standby_faults::{standby, take_over};

const LEASES: u64 = 4;
const STEPS: usize = 5;

struct Trip {
    random: Random,
    /// The etcd that never leaves.
    reference: Server,
    traveler: Server,
    /// After a revision bump, etcd hashes a placeholder that cored does not have.
    was_bumped: bool,
    limits: Vec<String>,
}

fn run(command: &mut Command) -> String {
    common::ctl::output(command).unwrap_or_else(|text| panic!("{command:?}: {text}"))
}

fn is_etcd(server: &Server) -> bool {
    server.place.binary != common::binary()
}

fn endpoint(server: &Server) -> String {
    format!("--endpoints=127.0.0.1:{}", server.port())
}

/// Restores a backup of `from` into a new directory for etcd or cored.
fn restore(
    from: &Server,
    to_etcd: bool,
    by_etcdutl: bool,
    is_native: bool,
    more: &[&str],
) -> ServerSetup {
    let binary = if to_etcd { common::etcd() } else { common::binary() };
    let place = ServerSetup { binary, ..ServerSetup::new() };
    let backup = place.directory.path().join("backup");
    run(coredctl()
        .args(["snapshot", "save", &endpoint(from)])
        .arg(&backup)
        .args(is_native.then_some("--native")));
    let mut tool = if by_etcdutl {
        Command::new(common::etcd().with_file_name("etcdutl"))
    } else {
        coredctl()
    };
    let peer = format!("http://127.0.0.1:{}", place.peer);
    tool.args(["snapshot", "restore"]).arg(backup).arg("--name=under-test");
    tool.arg(format!("--initial-advertise-peer-urls={peer}"));
    tool.arg(format!("--initial-cluster=under-test={peer}"));
    tool.arg("--data-dir").arg(place.data());
    run(tool.args(more));
    place
}

fn start(place: ServerSetup) -> Server {
    Server::start_in(place, |_| ())
}

impl Trip {
    /// Makes a call at both, and returns the response without what identifies the server.
    fn call(&self, path: &str, body: Value) -> Value {
        let [expected, found] = [&self.reference, &self.traveler].map(|server| {
            let (_, mut response) = server.call(&format!("/v3/{path}"), &body);
            if let Some(result) = response.get_mut("result") {
                response = result.take();
            }
            response["header"] = response["header"]["revision"].take();
            if path == "lease/timetolive" {
                response["TTL"] =
                    (number(&response["TTL"]) > number(&response["grantedTTL"]) / 2).into();
                response["keys"]
                    .as_array_mut()
                    .into_iter()
                    .for_each(|keys| keys.sort_by_key(Value::to_string));
            }
            response
        });
        assert_eq!(found, expected, "{path} {body}");
        found
    }

    fn operate(&mut self) {
        let (key, lease) =
            (b64(format!("k{}", self.random.below(8))), self.random.below(LEASES + 1));
        let name = format!("n{}", self.random.below(3));
        let (path, body) = match self.random.below(16) {
            0..=5 => (
                "kv/put",
                json!({ "key": key, "value": b64(&name), "lease": lease, "prev_kv": true }),
            ),
            6 => ("kv/deleterange", json!({ "key": key, "range_end": b64("k6"), "prev_kv": true })),
            7..=9 => (
                "lease/grant",
                json!({ "ID": lease.max(1), "TTL": 10_000 + self.random.below(10_000) }),
            ),
            10 => ("lease/revoke", json!({ "ID": lease })),
            11 => {
                let latest = number(&self.call("kv/range", json!({ "key": key }))["header"]);
                let revision = (latest - self.random.below(3) as i64).max(1);
                ("kv/compaction", json!({ "revision": revision, "physical": true }))
            }
            12 => ("auth/user/add", json!({ "name": name, "options": { "no_password": true } })),
            13 => ("auth/role/add", json!({ "name": name })),
            14 => ("auth/user/grant", json!({ "user": name, "role": name })),
            _ => return self.change_what_only_the_traveler_has(),
        };
        self.call(path, body);
    }

    fn change_what_only_the_traveler_has(&mut self) {
        let add = json!({ "peerURLs": ["http://127.0.0.1:1"], "isLearner": true });
        if let (200, added) = self.traveler.call("/v3/cluster/member/add", &add) {
            let remove = json!({ "ID": added["member"]["ID"] });
            assert_eq!(self.traveler.call("/v3/cluster/member/remove", &remove).0, 200);
        }
    }

    fn compare(&mut self) {
        self.call("kv/put", json!({ "key": b64("last"), "value": b64("x") }));
        let all = self.call("kv/range", json!({ "key": b64("\0"), "range_end": b64("\0") }));
        let earlier = (number(&all["header"]) - 5).max(1);
        self.call(
            "kv/range",
            json!({ "key": b64("\0"), "range_end": b64("\0"), "revision": earlier }),
        );
        for id in 1..=LEASES {
            self.call("lease/keepalive", json!({ "ID": id }));
            self.call("lease/timetolive", json!({ "ID": id, "keys": true }));
        }
        for path in ["auth/status", "auth/user/list", "auth/role/list"] {
            self.call(path, json!({}));
        }
        if !self.was_bumped {
            self.call("maintenance/hashkv", json!({}));
        }
        if !is_etcd(&self.traveler) {
            let limit = |words: &[&str]| {
                run(coredctl().args([&endpoint(&self.traveler), "limit"]).args(words))
            };
            let listed = limit(&["list"]);
            assert!(self.limits.iter().all(|prefix| listed.contains(prefix)), "{listed}");
            self.limits.push(format!("p{}/", self.limits.len()));
            limit(&["set", "--keys=9", "--prefix", &self.limits[self.limits.len() - 1]]);
        }
    }

    /// Moves the traveler to another server, and returns how.
    fn travel(&mut self) -> &'static str {
        let (from, to_etcd) = (&self.traveler, self.random.one_in(2));
        let (next, how) = match self.random.below(5) {
            0 | 1 => {
                let next = standby(&[from.port()], &[]);
                wait_until("it takes over", || {
                    take_over(&next, &[]).inspect_err(|it| println!("{it}")).is_ok()
                });
                (next, "standby")
            }
            2 if is_etcd(from) => {
                self.traveler.stop();
                self.traveler.place.binary = common::binary();
                self.traveler.restart();
                return "conversion";
            }
            3 if self.random.one_in(2) => {
                let bump = ["--bump-revision=1000", "--mark-compacted"];
                self.reference = start(restore(&self.reference, true, true, false, &bump));
                self.was_bumped = true;
                (start(restore(from, to_etcd, to_etcd, false, &bump)), "restore with a bump")
            }
            _ => {
                let by_etcdutl = to_etcd || self.random.one_in(2);
                let is_native = !by_etcdutl && self.random.one_in(2);
                let alarm = |action| json!({ "action": action, "memberID": 1, "alarm": "NOSPACE" });
                self.call("maintenance/alarm", alarm("ACTIVATE"));
                let keep: &[&str] = if by_etcdutl { &[] } else { &["--keep-revision"] };
                self.traveler = start(restore(from, to_etcd, by_etcdutl, is_native, keep));
                self.call("kv/put", json!({ "key": b64("rejected") }));
                self.call("maintenance/alarm", alarm("DEACTIVATE"));
                return "restore";
            }
        };
        self.traveler = next;
        how
    }
}

#[test]
#[ignore = "needs an etcd"]
fn a_history_behaves_the_same_wherever_it_has_been() {
    for seed in 0..common::count("CORED_ROUND_TRIPS", 6) as u64 {
        let (reference, traveler, limits) = (etcd(), etcd(), Vec::new());
        let mut trip =
            Trip { random: Random::new(seed), reference, traveler, was_bumped: false, limits };
        for step in 0..=STEPS {
            if step > 0 {
                let how = trip.travel();
                println!(
                    "seed {seed}: {how}, now in {}",
                    if is_etcd(&trip.traveler) { "etcd" } else { "cored" }
                );
                trip.compare();
            }
            (0..25).for_each(|_| trip.operate());
            trip.compare();
        }
    }
}
