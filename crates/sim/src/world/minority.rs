//! Liveness checks. From whatever state the random phase has left, a minority stays faulty
//! permanently, and the other voters must accept writes.

use bytes::Bytes;
use cored_engine::lane::Voters;
use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;
use cored_store::redo::Configuration;
use cored_wal::testing::{Crash, FaultRates};

use super::finish::EarlyStop;
use super::{CoreIndex, Fault, World};
use crate::client;
use crate::network::Behavior;
use crate::trace::Actor;

const WRITE_WITHIN_MS: u64 = 60_000;

/// A client retries after this long without a response, and after `RETRY_MS` if it got an error.
const TIMEOUT_MS: u64 = 8000;
const RETRY_MS: u64 = 200;

pub(super) const FAULTS: [Fault; 13] = [
    Fault::Down,
    Fault::Down,
    Fault::Down,
    Fault::Isolate,
    Fault::DropIncoming,
    Fault::DropOutgoing,
    Fault::PauseMember,
    Fault::PauseCore,
    Fault::StallDisk,
    Fault::StallDisks,
    Fault::CutBothWays,
    Fault::CutCore,
    Fault::StallLane,
];

/// A client that writes through one member until it succeeds.
struct Writer {
    member: usize,
    /// The latest request, and when it was sent.
    request: Option<(u64, u64)>,
}

impl World {
    /// Does nothing if the cluster cannot tolerate a faulty member.
    pub(super) fn write_with_faulty_minority(&mut self) -> Result<(), EarlyStop> {
        self.calm_down();
        let (faulty, faults) = self.disable_minority(&FAULTS);
        self.write_without(&faulty, &faults)?;
        self.end_faults();
        Ok(())
    }

    /// Writes through each voter that is not among the `faulty` members, which have these `faults`.
    pub(super) fn write_without(
        &mut self,
        faulty: &[usize],
        faults: &[Fault],
    ) -> Result<(), EarlyStop> {
        let voters = Voters::from(&self.configuration).voters;
        let is_healthy =
            |at: &usize| !faulty.contains(at) && voters.contains(&self.members[*at].id);
        let healthy = self.present().filter(is_healthy);
        let mut writers: Vec<_> = healthy.map(|member| Writer { member, request: None }).collect();
        // With a fault between two members, the faulty one may keep leading. As in etcd, the other
        // one is then cut off.
        let is_partial = faults.iter().any(|it| matches!(it, Fault::CutBothWays | Fault::CutCore));
        let may_fail = if is_partial { faults.len() } else { 0 };
        let by_ms = self.now_ms + WRITE_WITHIN_MS;
        while !faulty.is_empty() && writers.len() > may_fail {
            if self.now_ms > by_ms {
                // A membership change that was in flight may have made the minority essential.
                if !self.has_quorum_without(faulty) {
                    break;
                }
                let members: Vec<_> = writers.iter().map(|writer| writer.member + 1).collect();
                let what = format!("a faulty minority {faults:?} blocks writes at {members:?}");
                return Err(self.stuck(&what).into());
            }
            self.advance()?;
            writers.retain_mut(|writer| !self.poll_writer(writer));
        }
        Ok(())
    }

    /// Ends all faults, and makes all parts reliable and equally fast.
    pub(super) fn calm_down(&mut self) {
        self.end_faults();
        self.plan.disk_faults = false;
        let disks = self.members.iter().flat_map(|member| &member.disks);
        disks.for_each(|disk| disk.set_odds(FaultRates::default()));
        self.network.behavior = Behavior::RELIABLE;
        let settings = &mut self.settings;
        settings.step_us = settings.step_us.min(100);
        settings.skew = 0;
        settings.background_period = 5;
        settings.deschedule_period = 0;
        settings.late_kinds_percent = 0;
    }

    /// Gives up to two members a permanent fault of these kinds. Returns the members and their faults.
    pub(super) fn disable_minority(&mut self, kinds: &[Fault]) -> (Vec<usize>, Vec<Fault>) {
        let mut faulty = Vec::new();
        let mut faults = Vec::new();
        for _ in 0..2 {
            let (member, core) = self.fault_target();
            if faulty.contains(&member)
                || !self.has_quorum_without(&[&faulty, &[member][..]].concat())
            {
                continue;
            }
            let fault = kinds[self.random.index(kinds.len())];
            self.disable(fault, (member, core));
            faulty.push(member);
            faults.push(fault);
        }
        (faulty, faults)
    }

    pub(super) fn disable(&mut self, fault: Fault, place: CoreIndex) {
        self.log(Actor::Member(self.members[place.0].id), format_args!("stays faulty"));
        if fault == Fault::Down {
            self.crash(place.0, Crash::Kill);
        }
        self.start_permanent_fault(fault, place);
    }

    /// Whether the other members are a quorum in every membership that some member knows.
    pub(super) fn has_quorum_without(&self, faulty: &[usize]) -> bool {
        let mut lists = self.present().map(|at| self.members[at].list());
        self.is_quorum(&self.configuration, faulty) && lists.all(|it| self.is_quorum(it, faulty))
    }

    /// Whether the running voters of `list`, other than the `faulty` members, are a quorum.
    pub(super) fn is_quorum(&self, list: &Configuration, faulty: &[usize]) -> bool {
        // A founding member whose directory ID is not yet recorded cannot vote (R14).
        let can_vote = |id: &&u64| {
            let at = **id as usize - 1;
            let is_listed = list.incarnation == 0 || list.directory_ids.contains_key(id);
            is_listed
                && !faulty.contains(&at)
                && self.members.get(at).is_some_and(|it| !it.is_removed)
        };
        let voters = Voters::from(list).voters;
        2 * voters.iter().filter(can_vote).count() > voters.len()
    }

    /// Sends the writer's next attempt if that is due. Returns whether it needs no more.
    fn poll_writer(&mut self, writer: &mut Writer) -> bool {
        let has_written = writer.request.is_some_and(|(id, _)| self.checker.is_replied(id));
        if has_written || self.members[writer.member].is_removed {
            return true;
        }
        let is_due = writer.request.is_none_or(|(id, sent_ms)| {
            self.now_ms
                >= sent_ms + if self.pending.contains_key(&id) { TIMEOUT_MS } else { RETRY_MS }
        });
        if is_due {
            let key =
                Bytes::from_static(client::KEYS[self.random.index(client::KEYS.len())].as_bytes());
            let put = Request::Put(pb::PutRequest { key, ..Default::default() });
            writer.request = Some((self.send_to_member(writer.member, 0, put), self.now_ms));
        }
        false
    }
}
