//! What must hold in every state, and which states must be reachable. The definitions here use only
//! the lanes' committed entries, and are independent of how members apply them.

use stateright::Property;

use crate::cluster::{Cluster, Member};
use crate::raft::{Entry, Index};
use crate::snapshot::{Records, Snapshot, records};
use crate::{Bounds, LANES, Rule, Spec};

type Condition = fn(&Spec, &Cluster) -> bool;

pub fn all(spec: &Spec) -> Vec<Property<Spec>> {
    let Bounds { records, elections, restarts, .. } = spec.bounds;
    let always = [
        Property::always("one history", one_history),
        Property::always("nothing seen is lost", |_, it: &Cluster| it.seen & !valid(it, !0) == 0),
        Property::always("replay is complete", replay_is_complete),
        Property::always("reads are linearizable", reads_are_linearizable),
        Property::always("no member goes back", |_, it: &Cluster| {
            it.members.iter().all(|it| !it.is_readable() || it.state.position >= it.served)
        }),
        Property::always("equal cuts at equal positions", equal_cuts_at_equal_positions),
        Property::always("cuts are as defined and never fall", cuts_are_as_defined_and_never_fall),
        Property::always("every member can catch up", every_member_can_catch_up),
        Property::always("acknowledged entries stay", acknowledged_entries_stay),
    ];
    // Each with the bounds that it needs.
    let sometimes: [(bool, _, Condition); _] = [
        (elections > 0, "two leaders serve", |spec, it| {
            it.members.iter().filter(|it| it.is_serving_leader(spec)).count() > 1
        }),
        (elections > 0 && records > 1, "an epoch voids a committed record", |_, it| {
            it.committed().into_iter().flatten().any(|entry| unvoided(it, entry) != entry.positions)
        }),
        (elections > 0 && records > 2, "an entry is partly void", |_, it| {
            let is_split = |entry: &Entry| ![0, entry.positions].contains(&unvoided(it, entry));
            it.committed().into_iter().flatten().any(is_split)
        }),
        (elections > 1, "a leader inherits an uncommitted epoch record", |_, it| {
            let lane = &it.lanes[0];
            let mut uncommitted = lane.log.iter().skip(lane.commit.into());
            uncommitted.any(|entry| entry.barriers.is_some() && entry.term < lane.term)
        }),
        (elections > 1, "a term commits all barriers but no epoch record", |spec, it| {
            let has_barriers = it.committed().iter().all(|log| log.iter().any(|e| e.term == 2));
            has_barriers && it.announced.epoch == 3 && it.history(spec).all(|it| it.epoch != 2)
        }),
        (restarts, "a member recovers less than it served", |_, it| {
            it.members.iter().any(|it| it.state.position < it.served)
        }),
        (restarts && records > 1, "an installed checkpoint splits an entry", |_, it| {
            let splits = |e: &Entry, n| e.has(n) && e.last_position() > Some(n);
            let mut entries = it.committed().into_iter().flatten();
            entries.any(|entry| splits(entry, it.members[0].checkpoint.position))
        }),
    ];
    let sometimes = sometimes.into_iter().filter(|(is_reachable, ..)| *is_reachable);
    always.into_iter().chain(sometimes.map(|(_, name, it)| Property::sometimes(name, it))).collect()
}

/// The positions of a committed entry that are not void. A record is void if a later epoch, whose
/// record is committed, resumed below it.
fn unvoided(cluster: &Cluster, entry: &Entry) -> u8 {
    let is_later_epoch = |it: &&Entry| it.barriers.is_some() && it.term > entry.term;
    let epochs = cluster.lanes[0].committed().iter().filter(is_later_epoch);
    // An epoch record has only bit P + 1, so subtracting 1 gives the bits up to P.
    epochs.fold(entry.positions, |positions, epoch| positions & (epoch.positions - 1))
}

/// The records at the positions in the bit set `positions` that are committed and not void.
fn valid(cluster: &Cluster, positions: u8) -> Records {
    let entries = Snapshot::INITIAL.rest(cluster.committed());
    entries.fold(0, |all, (lane, it)| all | records(lane, it, positions & unvoided(cluster, it)))
}

/// A member at position n has exactly the valid records up to n, and there are n of them.
fn one_history(_: &Spec, cluster: &Cluster) -> bool {
    cluster.members.iter().all(|Member { state, .. }| {
        state.records == valid(cluster, u8::MAX >> (7 - state.position))
            && state.records.count_ones() == u32::from(state.position)
    })
}

/// Replay, from the start and so from any checkpoint, stops only at a position that no valid record
/// has. That is never below a committed epoch record.
fn replay_is_complete(spec: &Spec, cluster: &Cluster) -> bool {
    let last = cluster.history(spec).last().expect("the initial state");
    let mut epochs = cluster.lanes[0].committed().iter().filter(|it| it.barriers.is_some());
    valid(cluster, 2 << last.position) == 0 && epochs.all(|it| it.term <= last.epoch)
}

/// A read that arrives now returns everything that any client has seen. It is enough to check reads
/// that take no time: a slower one is confirmed in a later state, or returns a later W.
fn reads_are_linearizable(spec: &Spec, cluster: &Cluster) -> bool {
    let is_confirmed = |it: &&Member| {
        let is_latest = it.leader.is_some_and(|it| it.term == cluster.lanes[0].term);
        it.is_serving_leader(spec) && (is_latest || !spec.has(Rule::ReadConfirmed))
    };
    cluster.members.iter().filter(is_confirmed).all(|leader| {
        let awaited = if spec.has(Rule::ReadAtLeadersPosition) { leader.state.position } else { 0 };
        let responds = |it: &&Member| it.is_readable() && it.state.position >= awaited;
        cluster.members.iter().filter(responds).all(|it| cluster.seen & !it.state.records == 0)
    })
}

/// A member's cuts do not depend on what it had received when it reached its position.
fn equal_cuts_at_equal_positions(spec: &Spec, cluster: &Cluster) -> bool {
    cluster.members.iter().all(|member| cluster.history(spec).any(|it| it == member.state))
}

/// The cut of a lane at position n is its last entry of n's epoch that has positions, all of them
/// at most n. If there is none, it is that epoch's barrier. Of two checkpoints, one therefore
/// contains the other.
fn cuts_are_as_defined_and_never_fall(spec: &Spec, cluster: &Cluster) -> bool {
    let defined = |Snapshot { epoch, position, .. }: Snapshot, log: &[Entry]| {
        let is_applied = |it: &Entry| it.last_position().is_some_and(|n| n <= position);
        let last = log.iter().rposition(|it| it.term == epoch && is_applied(it));
        let barrier = if epoch > 1 { log.iter().position(|it| it.term == epoch) } else { None };
        last.or(barrier).map_or(0, |offset| offset as Index + 1)
    };
    let mut before = Snapshot::INITIAL.cuts;
    cluster.history(spec).all(|state| {
        let before = std::mem::replace(&mut before, state.cuts);
        state.cuts == cluster.committed().map(|log| defined(state, log))
            && (0..LANES).all(|lane| before[lane] <= state.cuts[lane])
    })
}

/// If a member lacks an entry that another may have forgotten, the other's state is a checkpoint
/// that contains the entry and that the member may install. So two never wait for each other.
fn every_member_can_catch_up(spec: &Spec, cluster: &Cluster) -> bool {
    let can_supply = |source: &Member, member: &Member, lane: usize| {
        let cut = source.state.cuts[lane];
        let stored = member.acknowledged[lane];
        let committed = source.acknowledged[lane].min(cluster.lanes[lane].commit);
        let forgotten = if spec.has(Rule::ForgetUpToCuts) { cut } else { committed };
        stored >= forgotten || cut > stored && source.state.position > member.state.position
    };
    let members = || cluster.members.iter();
    members().all(|a| members().all(|b| (0..LANES).all(|lane| can_supply(a, b, lane))))
}

/// Raft's assumption about its storage: an entry stays until a later leader overwrites it.
fn acknowledged_entries_stay(_: &Spec, cluster: &Cluster) -> bool {
    cluster.members.iter().all(|Member { logs, acknowledged, .. }| {
        (0..LANES).all(|lane| logs[lane].matched(&cluster.lanes[lane].log) >= acknowledged[lane])
    })
}
