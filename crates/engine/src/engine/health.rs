//! The engine's view of its member's health, from which the server derives the conditions: the
//! problems that it reports to operators.

use cored_proto::coredpb::RosterEntry;
use cored_proto::etcdserverpb as pb;
use cored_store::mvcc::checkpoint::Corruption;
use cored_store::types::Position;

use crate::engine::{Engine, members::roster};

/// The state of a member, as lane 0's core sees it.
#[derive(Clone, Debug, Default)]
pub struct Health {
    /// This member's ID.
    pub id: u64,
    pub members: Vec<pb::Member>,
    pub voters: Vec<u64>,
    /// The progress toward the roster (R18): the state of each member, and of each roster entry
    /// without a member. Empty once the membership matches the roster.
    pub roster: Vec<RosterEntry>,
    pub leader: Option<u64>,
    /// Why the last leader was lost, or `None` if there has been no leader since startup.
    pub why_leader_lost: Option<&'static str>,
    /// Whether the core has the data to serve clients.
    pub is_open: bool,
    /// The current watermark, but only while it should be advancing: when this leader has
    /// unfinished records, or an epoch is pending. Otherwise `None`, so that an idle member does
    /// not look stalled.
    pub awaited_watermark: Option<Position>,
    pub watermark: Position,
    /// On a follower, the leader's watermark, as far as it is known.
    pub leader_watermark: Option<Position>,
    /// When this follower last received or applied a part of a large revision.
    pub last_part_ms: u64,
    /// When one of this member's logs last waited for `--disk-iops`.
    pub paced_ms: u64,
    /// Whether lane 0 has a later term than the last epoch that this member has applied (R6).
    pub is_epoch_pending: bool,
    pub election_ms: u64,
    /// How long a request waits for the leader's entries.
    pub request_ms: u64,
    /// The active alarms as they were logged, including internal kinds.
    pub alarms: Vec<pb::AlarmMember>,
    pub is_disk_full: bool,
    /// Why the memory is full, if it is.
    pub full_memory: Option<&'static str>,
    pub corruption: Option<Corruption>,
}

impl Health {
    /// A member's name, or its ID if the name is unknown.
    pub fn name(&self, id: u64) -> String {
        match self.members.iter().find(|member| member.id == id && !member.name.is_empty()) {
            Some(member) => member.name.clone(),
            None => format!("member {id:x}"),
        }
    }
}

impl Engine {
    /// `None` except on lane 0's core. O(members + alarms).
    pub fn health(&self) -> Option<Health> {
        let coordinator = self.coordinator.as_ref()?;
        let core = &self.core;
        let watermark = core.order.position();
        let is_epoch_pending = core.is_open() && core.term() > core.control.epoch.number;
        let is_awaited =
            is_epoch_pending || (core.is_leading() && core.order.counter() > watermark);
        let alarms = core.control.alarms.logged();
        Some(Health {
            id: core.members.id,
            members: core.control.known_members(&core.members.configuration).members,
            voters: core.members.voters.voters.clone(),
            roster: if core.control.roster.is_empty() { Vec::new() } else { roster::entries(core) },
            leader: core.order.leader().id(),
            why_leader_lost: coordinator.leader_events.why_lost(),
            is_open: core.is_open(),
            awaited_watermark: is_awaited.then_some(watermark),
            watermark,
            leader_watermark: core.follows().then(|| coordinator.follower.upto()),
            last_part_ms: core.order.large_revision().last_part_ms(),
            paced_ms: core.order.paced_ms(),
            is_epoch_pending,
            request_ms: core.timeouts.request_ms,
            election_ms: core.timeouts.election_ms,
            alarms: alarms.map(|(alarm, member_id)| pb::AlarmMember { member_id, alarm }).collect(),
            is_disk_full: coordinator.own.space.is_disk_full,
            full_memory: coordinator.checkpoint.full_memory(),
            corruption: if coordinator.corruption.is_corrupt {
                coordinator.checkpoint.fault()
            } else {
                None
            },
        })
    }
}
