//! A cluster under test: several members, each a process with its own directory and ports.

use std::path::Path;
use std::process::Command;

use cored_store::format_version::Release;
use serde_json::{Value, json};

use super::http::number;
use super::network::Network;
use super::wait::{TIMEOUT, wait_until};
use super::{Http, Process, READY, ServerSetup, ctl};

/// Keeps a busy machine from causing elections. A leader that exits is still replaced immediately.
pub const LONG_ELECTION_TIMEOUT: &str = "--election-timeout=5000";

pub const AUTO_MEMBERSHIP: &str = "--membership=auto";

pub struct Member {
    pub place: ServerSetup,
    /// Flags in addition to those common to all members.
    pub flags: Vec<String>,
    pub process: Process,
    /// The output of this member's previous processes.
    before: String,
}

pub struct Cluster {
    pub members: Vec<Member>,
    /// `--initial-cluster`.
    pub list: String,
}

impl Cluster {
    /// Starts three members with [`LONG_ELECTION_TIMEOUT`], and waits until each serves.
    pub fn start() -> Cluster {
        Cluster::start_with("http", |_| Vec::new())
    }

    /// Like [`Cluster::start`], for tests that wait for the election timeout. Any member can become
    /// leader at any time.
    pub fn start_with_default_timeouts() -> Cluster {
        Cluster::start_many(3, |_| Vec::new())
    }

    /// Starts three members, the first with an existing directory and extra flags.
    pub fn start_in(place: ServerSetup, flags: &[&str]) -> Cluster {
        let places = vec![place, ServerSetup::new(), ServerSetup::new()];
        let peers = places.iter().map(|place| place.peer).collect();
        let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let member_flags = |at| if at == 0 { flags.clone() } else { Vec::new() };
        Cluster::launch(places, peers, "http", member_flags, |_| ())
    }

    /// Like [`Cluster::start`], with existing directories.
    pub fn start_all_in(places: Vec<ServerSetup>) -> Cluster {
        let peers = places.iter().map(|place| place.peer).collect();
        Cluster::launch(places, peers, "http", |_| vec![LONG_ELECTION_TIMEOUT.to_owned()], |_| ())
    }

    /// Like [`Cluster::start`], with this peer URL scheme and extra flags for each member.
    pub fn start_with(scheme: &str, flags: impl Fn(usize) -> Vec<String>) -> Cluster {
        Cluster::start_three(&super::binary(), scheme, flags)
    }

    /// The same, with this server.
    pub fn start_three(
        binary: &Path,
        scheme: &str,
        flags: impl Fn(usize) -> Vec<String>,
    ) -> Cluster {
        let place = |_| ServerSetup { binary: binary.to_owned(), ..ServerSetup::new() };
        let places: Vec<ServerSetup> = (0..3).map(place).collect();
        let peers = places.iter().map(|place| place.peer).collect();
        let flags = |at| [vec![LONG_ELECTION_TIMEOUT.to_owned()], flags(at)].concat();
        Cluster::launch(places, peers, scheme, flags, |_| ())
    }

    /// Starts `count` members with these flags.
    pub fn start_many(count: usize, flags: impl Fn(usize) -> Vec<String>) -> Cluster {
        Cluster::start_many_with(count, flags, |_| ())
    }

    /// The same, but lets `change` modify each member's first command.
    pub fn start_many_with(
        count: usize,
        flags: impl Fn(usize) -> Vec<String>,
        change: impl Fn(&mut Command),
    ) -> Cluster {
        let places: Vec<ServerSetup> = (0..count).map(|_| ServerSetup::new()).collect();
        let peers = places.iter().map(|place| place.peer).collect();
        Cluster::launch(places, peers, "http", flags, change)
    }

    /// Starts `count` members whose connections go through a network that the test controls. They
    /// have different numbers of cores.
    pub fn start_through_proxies(count: usize) -> (Cluster, Network) {
        Cluster::start_through_proxies_with(count, &[])
    }

    /// The same, with extra flags.
    pub fn start_through_proxies_with(count: usize, flags: &[&str]) -> (Cluster, Network) {
        let network = Network::default();
        let places: Vec<ServerSetup> = (0..count).map(|_| ServerSetup::new()).collect();
        let peers = places.iter().map(|place| network.before(place.peer)).collect();
        let flags = |at: usize| {
            let cores =
                (!super::is_other_server()).then(|| format!("--cores={}", [2, 4, 1][at % 3]));
            flags.iter().map(ToString::to_string).chain(cores).collect()
        };
        let cluster = Cluster::launch(places, peers, "http", flags, |_| ());
        network.set_ids((0..count).map(|at| cluster.id(at)).collect());
        (cluster, network)
    }

    /// `peers` are the ports at which the members reach each other.
    fn launch(
        places: Vec<ServerSetup>,
        peers: Vec<u16>,
        scheme: &str,
        flags: impl Fn(usize) -> Vec<String>,
        change: impl Fn(&mut Command),
    ) -> Cluster {
        let url = |port: u16| format!("{scheme}://127.0.0.1:{port}");
        let named = peers.iter().enumerate();
        let named = named.map(|(at, port)| format!("m{at}={}", url(*port)));
        let list = named.collect::<Vec<_>>().join(",");
        let members = places.into_iter().enumerate();
        let members = members.map(|(at, place)| {
            let mut flags = flags(at);
            flags.push(format!("--listen-peer-urls={}", url(place.peer)));
            flags.push(format!("--initial-advertise-peer-urls={}", url(peers[at])));
            let process = launch(&place, at, &list, &flags, &change);
            Member { place, flags, process, before: String::new() }
        });
        let cluster = Cluster { members: members.collect(), list };
        if cluster.members[0].flags.iter().any(|flag| flag == AUTO_MEMBERSHIP) {
            cluster.init(&[]).expect("the cluster is created");
        }
        (0..cluster.members.len()).for_each(|at| cluster.wait_ready(at));
        cluster
    }

    /// Starts a single-member cluster.
    pub fn alone() -> Cluster {
        let place = ServerSetup::new();
        let list = format!("m0=http://127.0.0.1:{}", place.peer);
        let process = launch(&place, 0, &list, &[], |_| ());
        let (flags, before) = (Vec::new(), String::new());
        let cluster = Cluster { members: vec![Member { place, flags, process, before }], list };
        cluster.wait_ready(0);
        cluster
    }

    /// Runs `coredctl cluster init`, and returns what it has printed.
    pub fn init(&self, arguments: &[&str]) -> Result<String, String> {
        let timeout = format!("--command-timeout={TIMEOUT:?}");
        ctl::output(ctl::command(&self.ports(), &["cluster", "init", &timeout]).args(arguments))
    }

    /// Restarts a member that has exited.
    pub fn restart(&mut self, at: usize) {
        self.restart_with(at, |_| ());
    }

    /// Like [`Cluster::restart`], with a modified command.
    pub fn restart_with(&mut self, at: usize, change: impl FnOnce(&mut Command)) {
        let Member { place, flags, process, before } = &mut self.members[at];
        *before += &process.output.text();
        *process = launch(place, at, &self.list, flags, change);
    }

    /// Adds a member via member `through`, starts it, and waits until it is ready. Returns its
    /// member ID.
    pub fn grow(&mut self, through: usize, is_learner: bool) -> Value {
        let id = self.join(through, is_learner);
        self.wait_ready(self.members.len() - 1);
        id
    }

    /// Like [`Cluster::grow`], without waiting.
    pub fn join(&mut self, through: usize, is_learner: bool) -> Value {
        let place = ServerSetup::new();
        let url = format!("http://127.0.0.1:{}", place.peer);
        let body = json!({ "peerURLs": [url], "isLearner": is_learner });
        let (status, response) = self.call(through, "/v3/cluster/member/add", &body);
        assert_eq!(status, 200, "{response}");
        let mut flags = self.members[through].flags.clone();
        flags.retain(|flag| flag == LONG_ELECTION_TIMEOUT);
        self.start_added(place, flags);
        response["member"]["ID"].clone()
    }

    /// Starts a member that has been added, without waiting for it.
    pub fn start_added(&mut self, place: ServerSetup, mut flags: Vec<String>) {
        let at = self.members.len();
        self.list += &format!(",m{at}=http://127.0.0.1:{}", place.peer);
        flags.push("--initial-cluster-state=existing".to_owned());
        let process = launch(&place, at, &self.list, &flags, |_| ());
        self.members.push(Member { place, flags, process, before: String::new() });
    }

    pub fn member_ids(&self, at: usize) -> Vec<Value> {
        let (_, response) = self.call(at, "/v3/cluster/member/list", &json!({}));
        let members = response["members"].as_array().expect("members").iter();
        members.map(|member| member["ID"].clone()).collect()
    }

    pub fn wait_ready(&self, at: usize) {
        let output = &self.members[at].process.output;
        assert!(output.wait_for(READY, 0), "m{at} did not become ready:\n{}", output.text());
    }

    /// The client ports of all members.
    pub fn ports(&self) -> Vec<u16> {
        self.members.iter().map(|member| member.place.client).collect()
    }

    pub fn call(&self, at: usize, path: &str, body: &Value) -> (u16, Value) {
        Http::connect(self.members[at].place.client).call(path, body).expect("a response")
    }

    pub fn status(&self, at: usize) -> Value {
        let (status, response) = self.call(at, "/v3/maintenance/status", &json!({}));
        assert_eq!(status, 200, "{response}");
        response
    }

    /// Waits until the cluster version allows the latest formats.
    pub fn wait_for_latest_version(&self) {
        let latest = Release::OWN.to_string();
        let is_latest = |at| self.status(at)["coredClusterVersion"] == latest;
        wait_until("the cluster version is the latest", || (0..self.members.len()).all(is_latest));
    }

    pub fn id(&self, at: usize) -> u64 {
        let id = &self.status(at)["header"]["member_id"];
        id.as_str().and_then(|id| id.parse().ok()).expect("a member ID")
    }

    /// Waits until one of these members is the leader and all of them agree. Returns its index.
    pub fn leader(&self, of: &[usize]) -> usize {
        let mut found = None;
        wait_until("the members agree on a leader", || {
            let all: Vec<Value> = of.iter().map(|at| self.status(*at)).collect();
            let leads = |response: &Value| response["leader"] == response["header"]["member_id"];
            found = all.iter().position(leads);
            found.is_some_and(|leader| all.iter().all(|it| it["leader"] == all[leader]["leader"]))
        });
        of[found.expect("just found")]
    }

    /// The output of all processes of a member.
    pub fn log(&self, at: usize) -> String {
        self.members[at].before.clone() + &self.members[at].process.output.text()
    }

    /// How often a member has logged that it lost its leader to the election timeout.
    pub fn election_timeouts(&self) -> usize {
        let logs = (0..self.members.len()).map(|at| self.log(at));
        logs.map(|log| log.matches("for an election timeout").count()).sum()
    }

    /// Waits until all members have the same data at the latest revision.
    pub fn wait_equal(&self) {
        self.wait_equal_among(&(0..self.members.len()).collect::<Vec<_>>());
    }

    /// Like [`Cluster::wait_equal`], for a subset of the members.
    pub fn wait_equal_among(&self, members: &[usize]) {
        let hash = |at: usize, revision: i64| {
            let body = json!({ "revision": revision.to_string() });
            // A member that has fallen behind restarts once it has copied a checkpoint.
            let mut http = Http::try_connect(self.members[at].place.client).ok()?;
            let (status, response) = http.call("/v3/maintenance/hashkv", &body).ok()?;
            (status == 200).then(|| (response["hash"].clone(), number(&response["hash_revision"])))
        };
        wait_until("the members are equal", || {
            let latest = members.iter().filter_map(|at| hash(*at, 0)).max_by_key(|it| it.1);
            let Some((_, latest)) = latest else { return false };
            let hashes: Vec<_> = members.iter().map(|at| hash(*at, latest)).collect();
            hashes.iter().all(Option::is_some) && hashes.iter().all(|hash| *hash == hashes[0])
        });
    }
}

impl Drop for Cluster {
    /// Prints the logs if the test has failed.
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (at, member) in self.members.iter().enumerate() {
                println!("--- m{at}\n{}{}", member.before, member.process.output.text());
            }
        }
    }
}

fn launch(
    place: &ServerSetup,
    at: usize,
    list: &str,
    flags: &[String],
    change: impl FnOnce(&mut Command),
) -> Process {
    let mut command = place.command();
    // The last occurrence of a flag wins.
    command.args(["--name", &format!("m{at}"), "--initial-cluster", list]);
    if !super::is_other_server() {
        command.args(["--cores", "1"]);
    }
    command.args(flags);
    change(&mut command);
    Process::spawn(&mut command)
}
