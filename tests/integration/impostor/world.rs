//! The real cluster, its standby and its archiver, and what their operator does.
//!
//! They reach each other only through [relays](Relay). The test itself calls the ports behind those, so it
//! always knows whom it is talking to.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use cored_proto::etcdserverpb as pb;
use cored_random::Random;
use pb::compare::{CompareTarget, TargetUnion};
use prost::Message;

use super::archive::Archiver;
use super::history::{FOREIGN_VALUE, History, Key, Users, value_of};
use super::host::{
    Host, PASSWORD, Paused, Session, copy_directory, coredctl_at, has_text, help, identity_flags,
    log_in, operator,
};
use super::{Rule, Violation};
use crate::common::client::Client;
use crate::common::relay::Relay;
use crate::common::wait::{Deadline, Period, pace};
use crate::common::{self, Process, ctl};
use crate::standby_faults::TAKE_OVER;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// For calls that should fail, and often do so by getting no response. A slow machine can only make the
/// test miss a violation.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// A member and its two addresses.
pub struct Machine {
    pub name: String,
    pub host: Host,
    pub client: Relay,
    pub peer: Relay,
}

impl Machine {
    /// Members that list each other, and have not been started.
    pub fn group(prefix: &str, count: usize, flags: &[String]) -> Vec<Machine> {
        let machine = |at| {
            let host = Host::new(flags.to_vec());
            let client = Relay::to(host.place.client);
            let peer = Relay::to(host.place.peer);
            Machine { name: format!("{prefix}{at}"), host, client, peer }
        };
        let mut machines: Vec<_> = (0..count).map(machine).collect();
        let list = roster(&machines);
        for Machine { name, host, client, peer } in &mut machines {
            host.flags.extend(identity_flags(name, &peer.url(), &list));
            host.flags.push(format!("--advertise-client-urls={}", client.url()));
        }
        machines
    }

    /// Gives both addresses back to this member.
    pub fn reclaim(&self) {
        self.client.point_to(&[self.host.place.client]);
        self.peer.point_to(&[self.host.place.peer]);
    }
}

pub fn roster(machines: &[Machine]) -> String {
    let entries: Vec<_> =
        machines.iter().map(|it| format!("{}={}", it.name, it.peer.url())).collect();
    entries.join(",")
}

pub struct World {
    pub random: Random,
    pub members: Vec<Machine>,
    pub standby: Vec<Machine>,
    pub archiver: Archiver,
    pub history: History,
    /// The flags of every server, including the impostors' and the key for tokens.
    pub flags: Vec<String>,
    /// The flags with which the first member has founded the cluster alone.
    pub founder: Vec<String>,
    /// The last key that the standby and the archive are known to have.
    pub secret: String,
    pub violations: Vec<Violation>,
    directory: tempfile::TempDir,
}

impl World {
    /// Starts nothing yet.
    pub fn new(seed: u64) -> World {
        let mut random = Random::new(seed);
        let directory = common::directory();
        let mut flags = ["--cores=1", "--lanes=2", "--bcrypt-cost=4"].map(String::from).to_vec();
        if !random.one_in(4) {
            let key = directory.path().join("key");
            fs::write(&key, format!("{seed:064}")).expect("written");
            flags.push(format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.display()));
        }
        let members = Machine::group("m", 3, &[&flags[..], &["--membership=auto".into()]].concat());
        let first = &members[0];
        let founder = identity_flags(&first.name, &first.peer.url(), &roster(&members[..1]));

        let endpoints: Vec<_> = members.iter().map(|it| it.client.url()).collect();
        let mut follows = flags.clone();
        follows.push(format!("--follow={}", endpoints.join(",")));
        follows.extend(["--follow-user=root".into(), format!("--follow-password={PASSWORD}")]);
        let standby = Machine::group("s", if random.one_in(3) { 3 } else { 1 }, &follows);
        let ports = members.iter().map(|it| it.client.port).collect();
        World {
            archiver: Archiver::new(directory.path().join("archive"), ports),
            history: History { revision: 1, ..History::default() },
            secret: String::new(),
            violations: Vec::new(),
            random,
            members,
            standby,
            flags,
            founder,
            directory,
        }
    }

    /// Founds the cluster with one member, and grows it. That member's directory is then a whole
    /// cluster, which an impostor can roll back to, and its flags yield the same cluster ID again.
    pub fn start(&mut self) {
        let flags = self.members[0].host.flags.clone();
        self.members[0].host.flags.extend(self.founder.clone());
        self.members[0].host.start();
        let port = self.members[0].host.port();
        // Before 0.6, an empty member bootstraps by itself.
        if help(&["cluster", "init"]).is_some() {
            self.run("the cluster is created", coredctl_at(&[port]).args(["cluster", "init"]));
        }
        self.history.users.push(Users { revision: 0, names: [].into(), is_enabled: false });
        self.write();
        self.copy_founder(false);
        if self.random.coin() {
            self.archiver.start();
            self.wait_for_archiver();
        }
        Session::new(port, PASSWORD).enable_authentication();
        let revision = self.history.revision;
        for is_enabled in [false, true] {
            self.history.users.push(Users { revision, names: ["root".into()].into(), is_enabled });
        }
        self.change_users();
        self.copy_founder(true);

        if self.random.coin() {
            self.members[0].host.flags = flags;
        }
        self.members[1..].iter_mut().for_each(|it| it.host.start());
        self.apply_roster(&roster(&self.members));
        self.standby.iter_mut().for_each(|it| it.host.start());
        self.settle();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The founder's data directory at an early time.
    pub fn early_copy(&self, has_users: bool) -> PathBuf {
        self.path(if has_users { "with-users" } else { "without-users" })
    }

    fn copy_founder(&mut self, has_users: bool) {
        let copy = self.early_copy(has_users);
        let host = &mut self.members[0].host;
        host.stop(libc::SIGTERM);
        copy_directory(&host.place.data(), &copy);
        host.start_alone();
    }

    pub fn save_backup(&mut self) -> PathBuf {
        let backup = self.path("backup");
        let mut save = operator(&[self.ready_port()]);
        self.run("a backup is saved", save.args(["snapshot", "save"]).arg(&backup));
        backup
    }

    pub fn apply_roster(&mut self, roster: &str) {
        let ports: Vec<_> = self.members.iter().map(|it| it.host.port()).collect();
        self.run("the roster is applied", operator(&ports).args(["member", "apply", roster]));
    }

    pub fn violate(&mut self, rule: Rule, what: impl Into<String>) {
        let what = what.into();
        println!("    VIOLATED {rule:?}: {what}");
        self.violations.push(Violation { rule, what });
    }

    /// Restarts the members that have exited until `holds` returns true.
    pub fn wait_until(&mut self, what: &str, mut holds: impl FnMut(&mut World) -> bool) {
        let deadline = Deadline::start();
        loop {
            self.members.iter_mut().chain(&mut self.standby).for_each(|it| it.host.supervise());
            if holds(self) {
                return;
            }
            deadline.check(what);
            pace(POLL_INTERVAL);
        }
    }

    /// Lets the current fault last for a time in this range.
    pub fn hold(&mut self, from_ms: u64, to_ms: u64) {
        let period =
            Period::of(Duration::from_millis(from_ms + self.random.below(to_ms - from_ms)));
        self.wait_until("the time has passed", |_| period.is_over());
    }

    /// Retries a command until it succeeds.
    pub fn run(&mut self, what: &str, command: &mut std::process::Command) {
        let mut last = String::new();
        self.wait_until(what, |_| {
            let Err(text) = ctl::output(command) else { return true };
            if text != last {
                println!("      retrying: {}", text.lines().last().unwrap_or_default());
                last = text;
            }
            false
        });
    }

    /// The port of a real member that is ready.
    pub fn ready_port(&mut self) -> u16 {
        let mut port = None;
        self.wait_until("the cluster has a quorum", |world| {
            let mut hosts = world.members.iter().map(|it| &it.host);
            port = hosts.find(|host| host.page("/readyz").is_some()).map(Host::port);
            port.is_some()
        });
        port.expect("just found")
    }

    /// Retries an idempotent call at the real cluster.
    pub fn call<A: Message + Default>(&mut self, method: &str, request: &impl Message) -> A {
        let mut response = None;
        self.wait_until(&format!("the cluster serves {method}"), |world| {
            response = Session::new(world.ready_port(), PASSWORD).try_call(method, request).ok();
            response.is_some()
        });
        response.expect("just received")
    }

    /// Creates one key with each of these leases, in one revision. Returns the name of the last.
    pub fn create_keys(&mut self, leases: &[i64]) -> String {
        let numbers = self.history.keys.len()..self.history.keys.len() + leases.len();
        let names: Vec<_> = numbers.map(|number| format!("real/{number:05}")).collect();
        let put = |(name, &lease): (&String, &i64)| {
            let value = value_of(name).into();
            let put = pb::PutRequest { key: name.clone().into(), value, lease, ..<_>::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        };
        let is_new = pb::Compare {
            key: names[0].clone().into(),
            target: CompareTarget::Version.into(),
            target_union: Some(TargetUnion::Version(0)),
            ..<_>::default()
        };
        let success = names.iter().zip(leases).map(put).collect();
        let txn = pb::TxnRequest { compare: vec![is_new], success, ..<_>::default() };
        let response: pb::TxnResponse = self.call("KV/Txn", &txn);
        let created = self.count_revision(response.header);
        for (name, &lease) in names.iter().zip(leases) {
            self.history.keys.insert(name.clone(), Key { lease, created, deleted: None });
        }
        names.last().expect("a key").clone()
    }

    /// Sometimes deletes a key, and then creates one.
    pub fn write(&mut self) -> String {
        let mut live = self.history.keys.iter().filter(|(_, key)| key.deleted.is_none());
        let oldest = live.next().map(|(name, _)| name.clone());
        if let Some(name) = oldest
            && self.random.one_in(3)
            && name != self.secret
        {
            let delete = pb::DeleteRangeRequest { key: name.clone().into(), ..<_>::default() };
            let response: pb::DeleteRangeResponse = self.call("KV/DeleteRange", &delete);
            let revision = self.count_revision(response.header);
            self.history.keys.get_mut(&name).expect("just found").deleted = Some(revision);
        }
        self.create_keys(&[0])
    }

    fn count_revision(&mut self, header: Option<pb::ResponseHeader>) -> i64 {
        self.history.revision += 1;
        let revision = header.expect("a header").revision;
        let expected = self.history.revision;
        assert!(
            revision == expected,
            "a write went to another history\n{revision}, not {expected}"
        );
        revision
    }

    /// Replaces the user other than `root`.
    pub fn change_users(&mut self) {
        let mut session = Session::new(self.ready_port(), PASSWORD);
        let revision = self.history.revision;
        let mut names = self.history.users.last().expect("a state").names.clone();
        if let Some(name) = names.iter().find(|name| *name != "root").cloned() {
            names.remove(&name);
            session.change("Auth/UserDelete", &pb::AuthUserDeleteRequest { name });
            self.history.users.push(Users { revision, names: names.clone(), is_enabled: true });
        }
        let name = format!("user-{:05}", self.history.users.len());
        session.add_user(&name);
        names.insert(name.clone());
        self.history.users.push(Users { revision, names, is_enabled: true });
        // The archiver polls the users, so a later revision could otherwise be archived first.
        self.wait_until("the archive has the new user", |world| {
            world.archiver.supervise();
            has_text(&world.archiver.directory, &name, &["*#*", "*.snapshot"])
        });
    }

    /// Waits until everything works again after a fault, and checks that the standby's data is intact.
    pub fn settle(&mut self) {
        self.wait_for_members();
        let key = self.write();
        self.wait_for_archiver();
        self.check_standby();
        self.wait_for_standby();
        self.secret = key;
        self.check_standby();
    }

    pub fn wait_for_members(&mut self) {
        self.wait_until("all members are ready voters", |world| {
            if !world.members.iter().all(|it| it.host.page("/readyz").is_some()) {
                return false;
            }
            let request = pb::MemberListRequest { linearizable: true };
            world.members.iter().all(|it| {
                let mut session = Session::new(it.host.port(), PASSWORD);
                let list =
                    session.try_call::<pb::MemberListResponse>("Cluster/MemberList", &request);
                list.is_ok_and(|list| {
                    list.members.len() == 3 && list.members.iter().all(|it| !it.is_learner)
                })
            })
        });
    }

    /// An archiver that has exited has reported why, and is restarted.
    pub fn wait_for_archiver(&mut self) {
        self.wait_until("the archiver catches up", |world| {
            world.archiver.supervise();
            world.archiver.end() >= Some(world.history.revision)
        });
    }

    /// Waits until the standby has caught up. If it reports a divergence instead, a new one is started.
    pub fn wait_for_standby(&mut self) {
        let mut is_new = false;
        self.wait_until("the standby catches up or reports a divergence", |world| {
            if !is_new && world.standby.iter().all(|it| is_in_state(&it.host, "diverged")) {
                println!("    the standby has diverged");
                world.check_standby();
                world.start_new_standby();
                is_new = true;
            }
            world.standby.iter().all(|it| has_caught_up(&it.host, world.history.revision))
        });
    }

    pub fn start_new_standby(&mut self) {
        for Machine { host, .. } in &mut self.standby {
            host.stop(libc::SIGKILL);
            fs::remove_dir_all(host.place.data()).expect("removed");
        }
        self.standby.iter_mut().for_each(|it| it.host.start());
    }

    /// Checks that each member of the standby still has the secret, and has never stored a value of an
    /// impostor.
    pub fn check_standby(&mut self) {
        if self.secret.is_empty() {
            return;
        }
        let secret = value_of(&self.secret);
        for at in 0..self.standby.len() {
            let host = &self.standby[at].host;
            let data = host.place.data();
            // Files that move during a search can be missed.
            let paused = host.process.as_ref().map(Paused::new);
            let has_secret = has_text(&data, &secret, &[]);
            let is_mixed = has_text(&data, FOREIGN_VALUE, &[]);
            drop(paused);
            if !has_secret {
                self.violate(Rule::NoCopyIsDestroyed, "the standby has lost its data");
            }
            if is_mixed {
                self.violate(Rule::NoCopyIsMixed, "the standby has keys of an impostor");
            }
        }
    }

    /// Checks that the server at `port`, which nobody has told to create a cluster, serves the real
    /// history or nothing. Returns whether it does.
    pub fn check_is_no_other_cluster(&mut self, port: u16, what: &str) -> bool {
        let token = log_in(port, PASSWORD, PROBE_TIMEOUT).unwrap_or_default();
        let request = pb::RangeRequest { key: self.secret.clone().into(), ..<_>::default() };
        let mut client = Client::of(port, PROBE_TIMEOUT).with_token(&token);
        let response = client.call::<pb::RangeResponse>("/etcdserverpb.KV/Range", &request);
        let is_other = response.is_ok_and(|it| it.kvs.is_empty());
        if is_other {
            self.violate(Rule::NoSecondCluster, what);
        }
        !is_other
    }

    /// Checks the real cluster and the archive. Then the standby takes over, and is checked too.
    pub fn finish(&mut self) {
        let revision = self.history.revision;
        let port = self.ready_port();
        if let Err(why) = self.history.compare(port, revision) {
            self.violate(Rule::NoCopyIsDestroyed, format!("the cluster: {why}"));
        }
        self.check_archive();
        self.archiver.stop(libc::SIGTERM);
        let ports: Vec<_> = self.standby.iter().map(|it| it.host.port()).collect();
        self.take_over_while_users_change(&ports);
        if let Err(why) = self.history.compare(ports[0], revision) {
            self.violate(Rule::NoCopyIsMixed, format!("the standby after its takeover: {why}"));
        }
    }

    /// An administrator replaces a user through the standby, from the moment at which
    /// its takeover begins. Every change that is acknowledged must survive.
    fn take_over_while_users_change(&mut self, ports: &[u16]) {
        let port = ports[self.random.index(ports.len())];
        let mut session = Session::new(port, PASSWORD);
        let mut users = self.history.users.last().expect("a state").names.clone();
        self.wait_until("the standby takes over", |world| {
            let mut attempt = Process::spawn(operator(ports).args(TAKE_OVER));
            let mut has_ended = || attempt.child.try_wait().expect("a child").is_some();
            while !has_ended() && !is_in_state(&world.standby[0].host, "taking over") {}
            pace(Duration::from_micros(world.random.below(20_000)));
            if let Some(name) = users.iter().find(|name| *name != "root").cloned() {
                users.remove(&name);
                session.change("Auth/UserDelete", &pb::AuthUserDeleteRequest { name });
            }
            let name = format!("late-{}", world.random.number());
            session.add_user(&name);
            users.insert(name);
            attempt.end().0.success()
        });
        // Only the last state is possible now.
        let revision = self.history.revision - 1;
        self.history.users = vec![Users { revision, names: users, is_enabled: true }];
    }

    /// Prints the end of each log.
    pub fn print_logs(&self) {
        let machines = self.members.iter().chain(&self.standby);
        let logs = machines.map(|it| (it.name.as_str(), it.host.log()));
        for (name, log) in logs.chain([("archiver", self.archiver.log())]) {
            println!("--- {name}");
            let lines: Vec<_> = log.lines().collect();
            lines[lines.len().saturating_sub(30)..].iter().for_each(|line| println!("{line}"));
        }
    }
}

pub fn is_in_state(host: &Host, state: &str) -> bool {
    host.page("/metrics").is_some_and(|page| page.contains(&format!("state=\"{state}\"}} 1")))
}

pub fn has_caught_up(host: &Host, revision: i64) -> bool {
    let Some(page) = host.page("/metrics") else { return false };
    page.contains("state=\"replicating\"} 1")
        && page.contains(&format!("etcd_debugging_mvcc_current_revision {revision}\n"))
}
