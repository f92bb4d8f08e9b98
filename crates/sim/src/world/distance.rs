//! A scenario in which the members are far apart, with an election timeout to match.

use bytes::Bytes;
use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;
use cored_wal::testing::Crash;

use super::World;
use super::finish::EarlyStop;
use crate::member::RAFT_TICK_MS;
use crate::network::Behavior;
use crate::trace::Actor;

/// A request must succeed within this many Raft ticks: thirty election timeouts.
const TICKS_MAX: u64 = 300;

impl World {
    /// Restarts all members with round trips of up to a fifth of the election timeout. Each must
    /// serve a write and a linearizable read, also after the leader has crashed.
    pub(super) fn spread_members(&mut self) -> Result<(), EarlyStop> {
        let tick_ms = RAFT_TICK_MS * [1, 2, 5][self.random.index(3)];
        let latency_ms = RAFT_TICK_MS * (1 + self.random.below(tick_ms / RAFT_TICK_MS));
        let what = format_args!("takes {latency_ms} ms, with Raft ticks of {tick_ms} ms");
        self.log(Actor::Network, what);
        self.restart_with(tick_ms, Behavior::with_latency(latency_ms));
        let key = Bytes::from_static(b"a");
        let put = Request::Put(pb::PutRequest { key: key.clone(), ..Default::default() });
        let read = Request::Range(pb::RangeRequest { key, ..Default::default() });
        for _ in 0..2 {
            for member in self.present() {
                self.insist(member, &put, tick_ms)?;
                self.insist(member, &read, tick_ms)?;
            }
            self.leader().into_iter().for_each(|leader| self.crash(leader, Crash::Kill));
        }
        self.restart_with(RAFT_TICK_MS, Behavior::default());
        Ok(())
    }

    fn restart_with(&mut self, raft_tick_ms: u64, behavior: Behavior) {
        self.members.iter_mut().for_each(|member| member.raft_tick_ms = raft_tick_ms);
        self.network.behavior = behavior;
        self.crash_all(Crash::Kill);
    }

    /// Retries a request at `member` until it succeeds.
    fn insist(&mut self, member: usize, request: &Request, tick_ms: u64) -> Result<(), EarlyStop> {
        let by_ms = self.now_ms + TICKS_MAX * tick_ms;
        let mut id = self.send_to_member(member, 0, request.clone());
        while !self.checker.is_replied(id) && !self.members[member].is_removed {
            if self.now_ms > by_ms {
                return Err(self.stuck("distant members make no progress").into());
            }
            if !self.pending.contains_key(&id) {
                id = self.send_to_member(member, 0, request.clone());
            }
            self.work_for(RAFT_TICK_MS)?;
            self.network.release(self.now_ms);
        }
        Ok(())
    }
}
