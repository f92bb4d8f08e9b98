//! An impostor takes addresses of the real cluster or its standby for a while.

use cored_proto::etcdserverpb as pb;

use super::Rule;
use super::archive::{Archiver, SNAPSHOT_INTERVAL_MS};
use super::history::FOREIGN_VALUE;
use super::host::{Host, PASSWORD, Session, copy_directory, coredctl, coredctl_at, has_text};
use super::stranger::{STRANGERS_PASSWORD, attack};
use super::world::World;
use crate::common::{Process, ctl, free_port};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Impostor {
    /// A process with the flags of the member whose address it takes, and no data.
    Empty,
    /// Another cluster with the founder's flags, and so the same cluster ID.
    Foreign,
    /// Restored from a backup of the real cluster.
    Restored,
    /// An earlier state of the real cluster, with the same incarnation ID.
    RolledBack,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Addresses {
    Client(usize),
    /// Every other connection to this client address, as behind a load balancer with a stale target.
    SharedClient(usize),
    AllClients,
    Peer(usize),
    ClientAndPeer(usize),
    OfStandby(usize),
}

/// What else happens while the impostor is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Nothing,
    RestartArchiver,
    RestartStandby,
    /// The real cluster compacts past the standby.
    Outrun,
}

#[derive(Clone, Copy, Debug)]
struct Visit {
    impostor: Impostor,
    addresses: Addresses,
    is_strangers: bool,
    /// Whether the impostor gets ahead of the real cluster, and compacts its history.
    compacts: bool,
    closes_connections: bool,
    /// Whether nothing responds at the address first, so that the tools have moved to another.
    was_vacant: bool,
    event: Event,
}

impl Visit {
    fn choose(world: &mut World, impostor: Impostor) -> Visit {
        let random = &mut world.random;
        // Tools try the first endpoint first.
        let at = if random.coin() { 0 } else { random.index(3) };
        let mut addresses = vec![Addresses::Client(at), Addresses::SharedClient(at)];
        addresses.extend([Addresses::AllClients; 2]);
        // To its peers, a rolled-back directory is the member itself. The docs forbid starting one.
        if impostor != Impostor::RolledBack {
            let of_standby = Addresses::OfStandby(random.index(world.standby.len()));
            addresses.extend([Addresses::Peer(at), Addresses::ClientAndPeer(at), of_standby]);
        }
        let addresses = addresses[random.index(addresses.len())];

        let events = [Event::Nothing, Event::RestartStandby, Event::RestartArchiver, Event::Outrun];
        let is_single = matches!(addresses, Addresses::Client(_) | Addresses::ClientAndPeer(_));
        let is_strangers = impostor != Impostor::Empty && random.coin();
        Visit {
            impostor,
            addresses,
            is_strangers,
            compacts: random.coin(),
            closes_connections: !random.one_in(4),
            event: events[random.index(events.len())],
            was_vacant: is_single && random.coin(),
        }
    }

    /// Whether no archiver can tell the impostor from the real cluster after a long outage.
    fn is_undetectable(&self) -> bool {
        self.impostor == Impostor::RolledBack && self.compacts
    }
}

impl World {
    pub fn visit(&mut self, impostor: Impostor) {
        let visit = Visit::choose(self, impostor);
        println!("    {visit:?}");
        let mut host = self.start_impostor(&visit);
        // The impostor does not have the secret that this writes.
        self.settle();
        if impostor != Impostor::Empty {
            self.write_foreign_history(&host, &visit);
        }
        if visit.is_undetectable() {
            self.archiver.stop(libc::SIGTERM);
        }
        if visit.was_vacant {
            self.vacate(&visit);
        }
        self.hand_over(&host, &visit);
        self.write();
        self.hold(1000, 3000);
        if visit.was_vacant {
            // The archiver takes a snapshot, which must not come from the impostor.
            self.hold(SNAPSHOT_INTERVAL_MS, SNAPSHOT_INTERVAL_MS + 1000);
        }
        match visit.event {
            Event::Nothing => {}
            Event::RestartArchiver if visit.is_undetectable() => {}
            Event::RestartArchiver => {
                self.archiver.stop(libc::SIGKILL);
                self.archiver.start();
            }
            Event::RestartStandby => {
                self.standby.iter_mut().for_each(|it| it.host.stop(libc::SIGKILL));
                self.standby.iter_mut().for_each(|it| it.host.start());
            }
            Event::Outrun => self.outrun_standby(),
        }
        self.write();
        self.hold(1000, 2000);
        if visit.is_strangers {
            for what in attack(self, host.port()) {
                self.violate(Rule::NoStrangerIsServed, what);
            }
        }
        if impostor == Impostor::Empty && !matches!(visit.addresses, Addresses::OfStandby(_)) {
            self.check_empty_process(&host);
        }
        self.check_copies(&visit);

        host.stop(libc::SIGKILL);
        self.members.iter().chain(&self.standby).for_each(|it| it.reclaim());
    }

    fn start_impostor(&mut self, visit: &Visit) -> Host {
        let mut flags = [&self.flags[..], &self.founder].concat();
        if visit.impostor == Impostor::Empty {
            let victim = match visit.addresses {
                Addresses::Client(at)
                | Addresses::SharedClient(at)
                | Addresses::Peer(at)
                | Addresses::ClientAndPeer(at) => &self.members[at],
                Addresses::AllClients => &self.members[0],
                Addresses::OfStandby(at) => &self.standby[at],
            };
            flags.clone_from(&victim.host.flags);
        }
        let mut host = Host::new(flags);
        match visit.impostor {
            Impostor::Empty => {
                host.start();
                return host;
            }
            Impostor::Foreign => {}
            Impostor::Restored => {
                let backup = self.save_backup();
                let mut restore = coredctl();
                restore
                    .args(["snapshot", "restore", "--lanes=2", "--keep-revision"])
                    .arg(backup)
                    .args(&self.founder);
                restore.args(visit.is_strangers.then_some("--without-auth"));
                ctl::output(restore.arg("--data-dir").arg(host.place.data())).expect("restored");
            }
            Impostor::RolledBack => {
                copy_directory(&self.early_copy(!visit.is_strangers), &host.place.data());
            }
        }
        host.start_alone();
        if visit.is_strangers {
            Session::new(host.port(), STRANGERS_PASSWORD).enable_authentication();
        } else if visit.impostor == Impostor::Foreign && self.random.coin() {
            Session::new(host.port(), PASSWORD).enable_authentication();
        }
        host
    }

    /// Leaves the impostor a little behind the real cluster, level with it, or ahead.
    fn write_foreign_history(&mut self, host: &Host, visit: &Visit) {
        let password = if visit.is_strangers { STRANGERS_PASSWORD } else { PASSWORD };
        let mut session = Session::new(host.port(), password);
        let lead = if visit.compacts { 10 } else { [-2, 0, 10][self.random.index(3)] };
        let revision = write_foreign_keys(&mut session, self.history.revision + lead);
        if visit.compacts {
            session.change("KV/Compact", &pb::CompactionRequest { revision, physical: false });
        }
    }

    fn vacate(&mut self, visit: &Visit) {
        let (Addresses::Client(at) | Addresses::ClientAndPeer(at)) = visit.addresses else {
            unreachable!("the cluster would have no address left")
        };
        self.members[at].client.point_to(&[free_port()]);
        self.members[at].client.close_connections();
        self.write();
        if self.archiver.is_running() {
            self.wait_for_archiver();
        }
    }

    fn hand_over(&mut self, host: &Host, visit: &Visit) {
        let client = vec![host.place.client];
        let peer = vec![host.place.peer];
        let members = &self.members;
        let changes = match visit.addresses {
            Addresses::Client(at) => vec![(&members[at].client, client)],
            Addresses::SharedClient(at) => {
                vec![(&members[at].client, vec![host.port(), members[at].host.port()])]
            }
            Addresses::AllClients => {
                members.iter().map(|it| (&it.client, client.clone())).collect()
            }
            Addresses::Peer(at) => vec![(&members[at].peer, peer)],
            Addresses::ClientAndPeer(at) => {
                vec![(&members[at].client, client), (&members[at].peer, peer)]
            }
            Addresses::OfStandby(at) => {
                vec![(&self.standby[at].client, client), (&self.standby[at].peer, peer)]
            }
        };
        for (relay, targets) in changes {
            relay.point_to(&targets);
            if visit.closes_connections {
                relay.close_connections();
            }
        }
    }

    /// An empty process may become a member of the real cluster, but no cluster of its own.
    fn check_empty_process(&mut self, host: &Host) {
        let list = host.flags.iter().rfind(|flag| flag.starts_with("--initial-cluster="));
        // With flags that name only itself, this would create a cluster on purpose.
        let _init = list
            .is_some_and(|list| list.contains(','))
            .then(|| Process::spawn(coredctl_at(&[host.port()]).args(["cluster", "init"])));
        self.hold(500, 1000);
        self.check_is_no_other_cluster(host.port(), "an empty process has founded one");
    }

    fn check_copies(&mut self, visit: &Visit) {
        // The two other endpoints are enough to keep up.
        if matches!(visit.addresses, Addresses::Client(_))
            && visit.impostor != Impostor::RolledBack
            && self.archiver.is_running()
        {
            self.wait_until("the archiver passes over an impostor, or exits", |world| {
                !world.archiver.is_running() || world.archiver.end() >= Some(world.history.revision)
            });
        }
        self.check_standby();
        let chain = self.archiver.directory.join(self.archiver.incarnation());
        if has_text(&chain, FOREIGN_VALUE, &[]) {
            self.violate(Rule::NoCopyIsMixed, "the archive has keys of an impostor");
        }
    }

    /// Returns the archive of another cluster with the same ID.
    pub fn foreign_archive(&mut self) -> tempfile::TempDir {
        let mut host = Host::new([&self.flags[..], &self.founder].concat());
        host.start_alone();
        let mut session = Session::new(host.port(), PASSWORD);
        let directory = crate::common::directory();
        let mut archiver = Archiver::new(directory.path().into(), vec![host.port()]);
        for revision in [2, self.history.revision] {
            let revision = write_foreign_keys(&mut session, revision);
            self.wait_until("another cluster is archived", |_| {
                archiver.supervise();
                archiver.end() >= Some(revision)
            });
        }
        archiver.stop(libc::SIGTERM);
        directory
    }
}

/// Writes at least one key, and until the server has `revision`. Returns its revision.
fn write_foreign_keys(session: &mut Session, revision: i64) -> i64 {
    loop {
        let put =
            pb::PutRequest { key: "foreign".into(), value: FOREIGN_VALUE.into(), ..<_>::default() };
        let response: pb::PutResponse = session.call("KV/Put", &put);
        let reached = response.header.expect("a header").revision;
        if reached >= revision {
            return reached;
        }
    }
}
