//! Runs members in rounds, without faults or randomness. In a round, each core with work takes one
//! turn. Messages between members arrive in the next round.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use cored_engine::order::Role;
use cored_engine::request::{Request, RequestId};
use cored_engine::{BackgroundWork, Effect, Effects, Input, PeerMessage};
use cored_proto::etcdserverpb as pb;
use cored_store::redo::Configuration;
use cored_store::types::{CoreId, KeyRange, LaneId};

use crate::member::Member;
use crate::notation;

/// What a core or, without one, the whole member did.
type Event = (Option<usize>, String);

#[derive(Default)]
pub struct Cluster {
    lanes: u16,
    members: BTreeMap<u64, Member>,
    /// The latest membership that a member has reported.
    membership: Configuration,
    /// Sender, receiver and message.
    in_flight: Vec<(u64, u64, PeerMessage)>,
    pub disconnected: Vec<(u64, Option<LaneId>)>,
    now_ms: u64,
    requests: u64,
    output: String,
}

impl Cluster {
    pub fn member(&mut self, id: u64) -> &mut Member {
        self.members.get_mut(&id).expect("a member")
    }

    pub fn found(&mut self, cores: &[u16], lanes: u16, is_standby: bool) {
        let ids = 1..=cores.len() as u64;
        self.lanes = lanes;
        self.membership.members =
            ids.clone().map(|id| pb::Member { id, ..Default::default() }).collect();
        for (id, cores) in ids.zip(cores) {
            let mut member = Member::new(id, *cores, lanes, self.membership.clone());
            member.first_state.control.standby.is_active = is_standby;
            self.members.insert(id, member);
            self.start(id);
        }
    }

    pub fn start(&mut self, id: u64) {
        if !self.members.contains_key(&id) {
            let Configuration { version, members, joining, .. } = self.membership.clone();
            let first = Configuration { version, members, joining, ..Configuration::default() };
            let mut member = Member::new(id, 1, self.lanes, first);
            member.checkpoint = self.member(1).checkpoint.clone();
            let shown = notation::checkpoint(&member.checkpoint);
            writeln!(self.output, "m{id:<6} copies from m1 {shown}").expect("a string");
            self.members.insert(id, member);
        }
        self.member(id).start();
        // The handshakes exchange the directory IDs. A member learns its own first.
        let running = self.members.values().filter(|it| it.id != id && !it.cores.is_empty());
        let pairs: Vec<_> = running.flat_map(|other| [(id, other.id), (other.id, id)]).collect();
        for (to, member) in [(id, id)].into_iter().chain(pairs) {
            self.member(to).input(Input::DirectoryId { member, directory_id: 100 + member });
        }
    }

    pub fn kill(&mut self, id: u64) {
        self.member(id).cores.clear();
        let cores = self.members.values_mut().flat_map(|member| &mut member.cores);
        cores.for_each(|core| core.inputs.push(Input::PeerGone(id)));
    }

    pub fn request(&mut self, at: u64, request: Request) {
        self.requests += 1;
        let id = RequestId::of_member(self.requests);
        self.member(at).input(Input::Request(id, request));
    }

    pub fn tick(&mut self) {
        self.now_ms += 100;
        let cores = self.members.values_mut().flat_map(|member| &mut member.cores);
        cores.for_each(|core| {
            core.inputs.push(Input::Tick { logged_bytes: 0, busy_us: 0, turns_us: 0 })
        });
        self.settle();
    }

    pub fn await_leader(&mut self, id: u64) {
        let by_ms = self.now_ms + 10_000;
        while !self.member(id).cores[0].engine.is_serving() {
            assert!(self.now_ms < by_ms, "member {id} does not lead:\n{}", self.output);
            self.tick();
        }
    }

    /// Lets time pass, and shows only the new leaders.
    pub fn show_leaders(&mut self, seconds: u64) -> String {
        let mut shown = String::new();
        for tick in 1..=seconds * 10 {
            self.tick();
            for line in self.run_until_idle().lines().filter(|line| line.contains("== leads")) {
                writeln!(shown, "{:>5.1} s  {line}", tick as f64 / 10.0).expect("a string");
            }
        }
        shown
    }

    /// Returns what has happened since the last call.
    pub fn run_until_idle(&mut self) -> String {
        self.settle();
        std::mem::take(&mut self.output)
    }

    fn settle(&mut self) {
        for _ in 0..1000 {
            if !self.round() {
                return;
            }
        }
        panic!("the cluster does not become idle");
    }

    /// Returns whether any core had work.
    fn round(&mut self) -> bool {
        for (from, to, message) in std::mem::take(&mut self.in_flight) {
            let lane = notation::lane_of(&message).unwrap_or(LaneId(0));
            if let Some(member) = self.members.get_mut(&to).filter(|it| !it.cores.is_empty()) {
                member.core_of(lane).inputs.push(Input::Peer(from, message));
            }
        }
        // Members that do the same in a round are shown together.
        let mut groups: Vec<(Vec<u64>, Vec<Event>)> = Vec::new();
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            let Some(events) = self.run_member(id) else { continue };
            match groups.iter_mut().find(|(_, others)| *others == events) {
                Some((ids, _)) => ids.push(id),
                None => groups.push((vec![id], events)),
            }
        }
        for (ids, events) in &groups {
            for (core, text) in events {
                let core = core.map_or(String::new(), |core| format!(" c{core}"));
                let who = format!("m{}{core}", notation::list(ids));
                writeln!(self.output, "{who:<7} {text}").expect("a string");
            }
        }
        !groups.is_empty()
    }

    /// Gives each core of a member a turn. Returns `None` if none had work.
    fn run_member(&mut self, id: u64) -> Option<Vec<Event>> {
        let (mut events, now_ms, count) = (None, self.now_ms, self.member(id).cores.len());
        for core in 0..count {
            let member = self.member(id);
            let before = notation::watermark(&member.order);
            let Some(mut fx) = member.turn(core, now_ms) else { continue };
            let after = notation::watermark(&member.order);
            let mut lines: Vec<String> = (after != before).then_some(after).into_iter().collect();
            lines.extend(notation::log_writes(&fx.records));
            self.send(id, core, &mut fx, &mut lines);
            // Each lane may ask for the checkpoint, but the member copies it once.
            let is_copy =
                |it: &Effect| matches!(it, Effect::Background(BackgroundWork::CatchUp(_)));
            fx.rare.dedup_by(|next, first| is_copy(next) && is_copy(first));
            fx.rare.into_iter().for_each(|effect| self.carry_out(id, effect, &mut lines));
            let shown = (count > 1).then_some(core);
            let events: &mut Vec<_> = events.get_or_insert_default();
            events.extend(lines.into_iter().map(|line| (shown, line)));
            if self.member(id).cores.is_empty() {
                break;
            }
        }
        if let Some(role) = self.member(id).change_role(now_ms) {
            let text = match role {
                Role::Leading(epoch) => format!("== leads epoch {epoch} =="),
                Role::Following => "== follows ==".to_owned(),
            };
            events.get_or_insert_default().push((None, text));
        }
        events
    }

    /// Delivers a turn's messages and responses.
    fn send(&mut self, id: u64, core: usize, fx: &mut Effects, lines: &mut Vec<String>) {
        let mut sent = Vec::new();
        for (to, message) in fx.mesh.drain(..) {
            sent.push((to.0.to_string(), notation::core_message(&message)));
            self.member(id).cores[usize::from(to.0)].inbox.push((CoreId(core as u16), message));
        }
        lines.extend(notation::sent('c', sent.drain(..)));
        for to in fx.wake.drain(..) {
            self.member(id).cores[usize::from(to.0)].is_woken = true;
        }
        for (to, message) in fx.peers.drain(..) {
            let is_lost = self.disconnected.iter().any(|(member, lane)| match lane {
                None => [id, to].contains(member),
                Some(_) => *member == id && *lane == notation::lane_of(&message),
            }) || self.members.get(&to).is_none_or(|member| member.cores.is_empty());
            let receiver = format!("{to}{}", if is_lost { "✗" } else { "" });
            sent.push((receiver, notation::peer_message(&message)));
            self.in_flight.extend((!is_lost).then_some((id, to, message)));
        }
        lines.extend(notation::sent('m', sent));
        for (request, reply) in &fx.replies {
            lines.push(format!("→ client  request {}: {}", request.number, notation::reply(reply)));
        }
    }

    fn carry_out(&mut self, id: u64, effect: Effect, lines: &mut Vec<String>) {
        match effect {
            Effect::Fail(_, error) => {
                lines.push(format!("→ client  all pending requests fail: {error}"));
            }
            Effect::Background(BackgroundWork::Build(build)) => {
                let member = self.member(id);
                let checkpoint = member.checkpoint.build(&build);
                member.input(Input::Built(checkpoint));
                lines.push(format!("writes {}", notation::checkpoint(&member.checkpoint)));
            }
            Effect::Recycle(cuts) => {
                lines.push(format!("may delete its log up to {}", notation::cuts(&cuts)));
            }
            Effect::Members(membership) if membership.replaces(&self.membership) => {
                self.membership = (*membership).clone();
            }
            Effect::Background(BackgroundWork::CatchUp(needs)) => {
                let checkpoint = self.member(needs.member).checkpoint.clone();
                let shown = notation::checkpoint(&checkpoint);
                lines.push(format!("copies from m{} {shown}, and restarts", needs.member));
                self.member(id).checkpoint = checkpoint;
                self.kill(id);
                self.start(id);
            }
            Effect::Removed => {
                lines.push("exits, because it was removed".to_owned());
                self.kill(id);
            }
            Effect::Contradiction(contradiction) => panic!("{contradiction}"),
            _ => {}
        }
    }

    pub fn status(&self) -> String {
        let mut status = String::new();
        for Member { id, cores, order, .. } in self.members.values() {
            let Some(first) = cores.first() else { continue };
            let role = if first.engine.is_serving() { "leads  " } else { "follows" };
            write!(status, "m{id} {role}  {}", notation::watermark(order)).expect("a string");
            let mut shards: Vec<_> =
                cores.iter().flat_map(|it| it.engine.settled_shards()).collect();
            shards.sort_by_key(|(lane, _)| *lane);
            for (lane, shard) in shards {
                let mut keys = Vec::new();
                let owned: Vec<KeyRange> = first.engine.control().map.of_lane(lane).collect();
                for range in &owned {
                    shard.store().scan(range, None, &mut |it| {
                        keys.push(notation::key_value(it.key, it.value.bytes()));
                        true
                    });
                }
                write!(status, "  shard {} [{}]", lane.0, keys.join(" ")).expect("a string");
            }
            let leases: Vec<_> = first.engine.control().leases.iter().map(|(id, _)| id.0).collect();
            let leases =
                if leases.is_empty() { String::new() } else { format!("  leases {leases:?}") };
            writeln!(status, "{leases}").expect("a string");
        }
        status
    }
}
