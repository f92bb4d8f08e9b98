//! Two more migrations from the real cluster race for its takeover, beside the standby.

use std::time::Duration;

use cored_proto::etcdserverpb as pb;

use super::Rule;
use super::host::{Host, PASSWORD, Session, identity_flags, operator};
use super::world::{World, has_caught_up, is_in_state};
use crate::common::Process;
use crate::common::wait::pace;
use crate::standby_faults::TAKE_OVER;

impl World {
    /// At most one may win, and the cluster must then stay fenced. Afterwards, the operator stops both,
    /// and goes back to the cluster.
    pub fn race_migrations(&mut self) {
        let mut rivals = [self.start_rival(), self.start_rival()];
        self.wait_until("both migrations have caught up", |world| {
            rivals.iter().all(|it| has_caught_up(it, world.history.revision))
        });
        let is_serving = |rival: &Host| is_in_state(rival, "serving");
        self.wait_until("one migration takes over", |world| {
            world.race_once(&mut rivals);
            rivals.iter().any(is_serving)
        });
        // The losers poll the cluster meanwhile, and try again.
        self.race_once(&mut rivals);
        self.hold(1500, 3000);

        let winners: Vec<u16> = rivals.iter().filter(|it| is_serving(it)).map(Host::port).collect();
        if winners.len() > 1 {
            self.violate(Rule::NoSecondCluster, "two migrations have taken over");
        }
        let ports: Vec<_> = self.members.iter().map(|it| it.host.port()).collect();
        let put = pb::PutRequest { key: "after the takeover".into(), ..<_>::default() };
        if Session::new(ports[0], PASSWORD).try_call::<pb::PutResponse>("KV/Put", &put).is_ok() {
            self.violate(Rule::NoSecondCluster, "the cluster accepts writes after a takeover");
        }
        for port in winners {
            if let Err(why) = self.history.compare(port, self.history.revision) {
                self.violate(Rule::NoCopyIsMixed, format!("a migration after its takeover: {why}"));
            }
        }
        rivals.iter_mut().for_each(|it| it.stop(libc::SIGKILL));
        self.run("the fence is lifted", operator(&ports).args(["alarm", "disarm"]));
    }

    /// Both have the same flags, which are also those of a standby of one member.
    fn start_rival(&self) -> Host {
        let first = &self.standby[0];
        let url = first.peer.url();
        let own = identity_flags(&first.name, &url, &format!("{}={url}", first.name));
        let mut host = Host::new([&first.host.flags[..], &own].concat());
        host.start_alone();
        host
    }

    /// Starts both takeovers concurrently, and often restarts a migration at some point of its attempt.
    fn race_once(&mut self, rivals: &mut [Host; 2]) {
        let take_over = |rival: &Host| Process::spawn(operator(&[rival.port()]).args(TAKE_OVER));
        let attempts = rivals.each_ref().map(take_over);
        if self.random.coin() {
            pace(Duration::from_millis(self.random.below(200)));
            let signal = self.any_signal();
            let rival = &mut rivals[self.random.index(2)];
            rival.stop(signal);
            rival.start_alone();
        }
        for mut attempt in attempts {
            attempt.end();
        }
    }
}
