//! Latches: a shard's key ranges and leases, reserved for a cross-shard operation (R9).
//!
//! A *claim* is an operation's request to latch some of a shard's key ranges and leases. It waits
//! while another operation holds a conflicting claim; an operation never waits for itself. An
//! operation makes non-overlapping claims one at a time, in ascending key order. A transaction
//! includes its leases in its first claim. A revocation claims its leases in all shards before it
//! claims any key. A single-shard write waits like a first claim, but never holds a latch.
//!
//! To prevent starvation, an operation's *first claim* also queues behind earlier conflicting
//! claims that are still waiting. Its later claims do not, because the waiting claims may be
//! blocked by a latch that this operation already holds.
//!
//! This cannot deadlock. An operation that holds no latch blocks only later operations that hold
//! none either. An operation that holds keys waits only for a key above all of them, and the holder
//! of that key can only wait for a still higher key. Keys thus ascend along every chain of waiting
//! operations, so there are no cycles. A revocation can hold a lease while it waits for a lease in
//! another shard. Only one revocation waits at a time, so the holder there is a transaction, which
//! waits only for keys. The other revocations only try their claims, and never wait.
//!
//! Clients can cause any number of claims to wait, so nothing scans the queue: conflicts are found
//! through an index, and a waiting claim is rechecked only when its blocker is released.

use std::collections::{BTreeMap, BTreeSet};

use cored_store::types::intervals::Intervals;
use cored_store::types::{CoreId, KeyRange, LeaseId};

/// Identifies the operation that makes a claim.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClaimId {
    pub core: CoreId,
    /// The operation's number, which is unique on that core.
    pub number: u64,
}

/// The keys and leases of one shard that an operation reserves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// Key ranges that no other operation may write or claim.
    pub ranges: Vec<KeyRange>,
    /// Leases that will be revoked: no other operation may attach a key to them.
    pub revokes: Vec<LeaseId>,
    /// Leases to which keys will be attached: no other operation may revoke them.
    pub binds: Vec<LeaseId>,
}

/// When a claim is granted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Grant {
    /// The operation holds the claim.
    Now,
    /// The claim is queued, and [`Latches::next_granted`] will return its waiter.
    Later,
}

/// One shard's claims. A waiter `W` is stored with each queued claim and returned when it is
/// granted.
#[derive(Debug)]
pub struct Latches<W> {
    /// All claims, held and waiting, by *claim number*. Claim numbers ascend in order of arrival,
    /// and are unrelated to `ClaimId::number`.
    claims: BTreeMap<u64, ClaimEntry<W>>,
    /// The number of the latest claim.
    last: u64,
    /// The numbers of each operation's claims.
    operations: BTreeMap<ClaimId, Vec<u64>>,
    index: ClaimIndex,
    /// Waiting claims with no recorded blocker: they are new, or their blocker was released.
    unchecked: BTreeSet<u64>,
}

#[derive(Debug)]
struct ClaimEntry<W> {
    /// `None` for a single-shard write, which only waits and never holds a latch.
    id: Option<ClaimId>,
    claim: Claim,
    kind: ClaimKind,
    /// `None` if the claim is held.
    waiter: Option<W>,
    /// Claims to recheck when this one is released.
    blocks: Vec<u64>,
}

#[derive(Debug, Default)]
struct ClaimIndex {
    ranges: Intervals<Claims>,
    revokes: BTreeMap<LeaseId, Claims>,
    binds: BTreeMap<LeaseId, Claims>,
}

/// The claims on one key range or lease, by claim number.
#[derive(Debug, Default)]
struct Claims {
    held: BTreeMap<u64, ClaimId>,
    waiting: BTreeSet<u64>,
}

/// What a claim waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClaimKind {
    /// The operation holds nothing yet. It waits for held claims and for earlier waiting ones.
    First,
    /// The operation holds latches, here or on other shards. It waits only for held claims.
    Later,
    /// The claim must not wait. The caller checks [`Latches::held_part`] first.
    Try,
}

impl<W> Default for Latches<W> {
    fn default() -> Latches<W> {
        Latches {
            claims: BTreeMap::new(),
            last: 0,
            operations: BTreeMap::new(),
            index: ClaimIndex::default(),
            unchecked: BTreeSet::new(),
        }
    }
}

impl<W> Latches<W> {
    /// Whether there are no claims, so that any write may run.
    pub fn is_idle(&self) -> bool {
        self.claims.is_empty()
    }

    /// Makes a claim for operation `id`. Calls `waiter` only if the claim must wait.
    pub fn claim(
        &mut self,
        id: ClaimId,
        claim: Claim,
        kind: ClaimKind,
        waiter: impl FnOnce() -> W,
    ) -> Grant {
        let is_free =
            self.is_idle() || self.index.blocker(&claim, Some(id), kind, u64::MAX).is_none();
        assert!(is_free || kind != ClaimKind::Try, "a claim waits that must not");
        let waiter = if is_free { None } else { Some(waiter()) };
        self.add(ClaimEntry { id: Some(id), claim, kind, waiter, blocks: Vec::new() });
        if is_free { Grant::Now } else { Grant::Later }
    }

    /// Whether a single-shard write may run now.
    pub fn may_pass(&self, claim: &Claim) -> bool {
        self.is_idle() || self.index.blocker(claim, None, ClaimKind::First, u64::MAX).is_none()
    }

    /// Whether an operation holds a latch that conflicts with `claim`. Unlike `may_pass`, this
    /// ignores waiting claims.
    pub fn is_held(&self, claim: &Claim) -> bool {
        self.index.blocker(claim, None, ClaimKind::Later, u64::MAX).is_some()
    }

    /// The ranges and the revoked leases of `claim` for which an operation other than `id` holds a
    /// conflicting latch, or `None` if there are none.
    pub fn held_part(&self, id: ClaimId, claim: &Claim) -> Option<Claim> {
        let is_held =
            |part: &Claim| self.index.blocker(part, Some(id), ClaimKind::Try, u64::MAX).is_some();
        if !is_held(claim) {
            return None;
        }
        let mut held = claim.clone();
        held.ranges.retain(|it| is_held(&Claim { ranges: vec![it.clone()], ..Claim::default() }));
        held.revokes.retain(|it| is_held(&Claim { revokes: vec![*it], ..Claim::default() }));
        Some(held)
    }

    /// Whether operation `id` has a claim that is not granted yet.
    pub fn is_waiting(&self, id: ClaimId) -> bool {
        let mut numbers = self.operations.get(&id).into_iter().flatten();
        numbers.any(|number| self.claims[number].waiter.is_some())
    }

    /// Queues a single-shard write that may not run yet.
    pub fn wait(&mut self, claim: Claim, waiter: W) {
        self.add(ClaimEntry {
            id: None,
            claim,
            kind: ClaimKind::First,
            waiter: Some(waiter),
            blocks: Vec::new(),
        });
    }

    /// Releases all claims of operation `id`, including waiting ones.
    pub fn release(&mut self, id: ClaimId) {
        for number in self.operations.remove(&id).unwrap_or_default() {
            self.remove(number);
        }
    }

    /// Whether some waiting claims must be rechecked. If not, [`Latches::next_granted`] returns
    /// `None`.
    pub fn has_unchecked(&self) -> bool {
        !self.unchecked.is_empty()
    }

    /// Grants the next unblocked claim, and returns its operation (`None` for a single-shard write)
    /// and its waiter. After each release, call this until it returns `None`. Other methods may be
    /// called between those calls.
    pub fn next_granted(&mut self) -> Option<(Option<ClaimId>, W)> {
        while let Some(number) = self.unchecked.pop_first() {
            let ClaimEntry { id, claim, kind, .. } = &self.claims[&number];
            if let Some(other) = self.index.blocker(claim, *id, *kind, number) {
                self.claims
                    .get_mut(&other)
                    .expect("the index has only known claims")
                    .blocks
                    .push(number);
                continue;
            }
            let id = *id;
            let entry = self.claims.get_mut(&number).expect("just seen");
            let waiter = entry.waiter.take().expect("only waiting claims are checked");
            match id {
                Some(id) => self.index.change(&entry.claim, |claims| claims.hold(number, id)),
                None => self.remove(number),
            }
            return Some((id, waiter));
        }
        None
    }

    fn add(&mut self, entry: ClaimEntry<W>) {
        self.last += 1;
        let number = self.last;
        if let Some(id) = entry.id {
            self.operations.entry(id).or_default().push(number);
        }
        match entry.id {
            Some(id) if entry.waiter.is_none() => {
                self.index.change(&entry.claim, |claims| claims.hold(number, id));
            }
            _ => {
                self.index.change(&entry.claim, |claims| claims.wait(number));
                self.unchecked.insert(number);
            }
        }
        self.claims.insert(number, entry);
    }

    /// Removes a claim, and schedules the claims that it blocked for a recheck.
    fn remove(&mut self, number: u64) {
        let gone = self.claims.remove(&number).expect("a claim is removed once");
        self.index.change(&gone.claim, |claims| claims.remove(number));
        self.unchecked.remove(&number);
        let blocked = gone.blocks.into_iter().filter(|other| self.claims.contains_key(other));
        self.unchecked.extend(blocked);
    }
}

impl ClaimIndex {
    /// Calls `change` on the index entry of each key range and lease of `claim`. Entries are
    /// created as needed, and removed once they are empty.
    fn change(&mut self, claim: &Claim, change: impl Fn(&mut Claims)) {
        for range in claim.ranges.iter().filter(|range| !range.is_empty()) {
            let claims = self.ranges.entry(range);
            change(claims);
            if claims.is_empty() {
                self.ranges.remove(range);
            }
        }
        for (leases, index) in
            [(&claim.revokes, &mut self.revokes), (&claim.binds, &mut self.binds)]
        {
            for lease in leases {
                let claims = index.entry(*lease).or_default();
                change(claims);
                if claims.is_empty() {
                    index.remove(lease);
                }
            }
        }
    }

    /// Returns the number of a claim that blocks claim `number` of operation `id`. For a claim that
    /// is not queued yet, `number` is `u64::MAX`, so that all waiting claims count as earlier.
    fn blocker(
        &self,
        claim: &Claim,
        id: Option<ClaimId>,
        kind: ClaimKind,
        number: u64,
    ) -> Option<u64> {
        let blocker = |claims: &Claims| claims.blocker(id, kind, number);
        // Two claims on the same lease conflict if at least one of them revokes it.
        let revoked = claim.binds.iter().chain(&claim.revokes);
        let revoked = revoked.filter_map(|lease| self.revokes.get(lease));
        let bound = claim.revokes.iter().filter_map(|lease| self.binds.get(lease));
        if let Some(other) = revoked.chain(bound).find_map(blocker) {
            return Some(other);
        }
        claim
            .ranges
            .iter()
            .find_map(|range| self.ranges.find_overlapping(range, &mut |_, claims| blocker(claims)))
    }
}

impl Claims {
    fn is_empty(&self) -> bool {
        self.held.is_empty() && self.waiting.is_empty()
    }

    fn wait(&mut self, number: u64) {
        self.waiting.insert(number);
    }

    fn hold(&mut self, number: u64, id: ClaimId) {
        self.waiting.remove(&number);
        self.held.insert(number, id);
    }

    fn remove(&mut self, number: u64) {
        self.waiting.remove(&number);
        self.held.remove(&number);
    }

    /// Returns one of these claims that blocks claim `number` of operation `id` (`None` for a
    /// single-shard write). Waiting claims block only a `First` claim. The last one ahead of
    /// `number` is preferred: it will probably be released last, so waiting for it saves rechecks.
    fn blocker(&self, id: Option<ClaimId>, kind: ClaimKind, number: u64) -> Option<u64> {
        let earlier = match kind {
            ClaimKind::First => self.waiting.range(..number).next_back(),
            ClaimKind::Later | ClaimKind::Try => None,
        };
        if let Some(earlier) = earlier {
            return Some(*earlier);
        }
        let (held, _) = self.held.iter().find(|(_, holder)| Some(**holder) != id)?;
        Some(*held)
    }
}

#[cfg(test)]
mod tests {
    use cored_random::Random;

    use super::*;

    fn keys(keys: &[&str]) -> Claim {
        let ranges = keys.iter().map(|key| KeyRange::single(key.as_bytes())).collect();
        Claim { ranges, ..Claim::default() }
    }

    fn id(number: u64) -> ClaimId {
        ClaimId { core: CoreId(0), number }
    }

    #[test]
    fn claims_wait_only_for_conflicts_and_in_order() {
        let mut latches = Latches::default();
        assert_eq!(latches.claim(id(1), keys(&["a", "b"]), ClaimKind::First, || 1), Grant::Now);
        assert_eq!(latches.claim(id(2), keys(&["b", "c"]), ClaimKind::First, || 2), Grant::Later);
        assert_eq!(
            latches.claim(id(3), keys(&["c"]), ClaimKind::First, || 3),
            Grant::Later,
            "2 came first"
        );
        assert_eq!(latches.claim(id(4), keys(&["d"]), ClaimKind::First, || 4), Grant::Now);
        assert!(!latches.may_pass(&keys(&["c"])));
        assert_eq!(latches.next_granted(), None);
        latches.release(id(1));
        assert_eq!(latches.next_granted(), Some((Some(id(2)), 2)));
        assert_eq!(latches.next_granted(), None);
        latches.release(id(2));
        assert_eq!(latches.next_granted(), Some((Some(id(3)), 3)));
    }

    #[test]
    fn a_latch_holder_does_not_queue_behind_its_own_waiters() {
        let mut latches = Latches::default();
        latches.claim(id(1), keys(&["a"]), ClaimKind::First, || 1);
        latches.claim(id(2), keys(&["a", "n"]), ClaimKind::First, || 2);
        assert_eq!(latches.claim(id(1), keys(&["n"]), ClaimKind::Later, || 1), Grant::Now);
        assert_eq!(latches.claim(id(3), keys(&["n"]), ClaimKind::First, || 3), Grant::Later);
        latches.release(id(1));
        assert_eq!(latches.next_granted(), Some((Some(id(2)), 2)));
    }

    #[test]
    fn releasing_a_waiting_claim_unblocks_others() {
        let mut latches = Latches::default();
        latches.claim(id(1), keys(&["a"]), ClaimKind::First, || 1);
        latches.claim(id(2), keys(&["a", "b"]), ClaimKind::First, || 2);
        latches.wait(keys(&["b"]), 3);
        latches.release(id(2));
        assert_eq!(latches.next_granted(), Some((None, 3)));
    }

    #[test]
    fn a_lease_is_bound_or_revoked_but_not_both() {
        let lease = LeaseId(5);
        let revoke = Claim { revokes: vec![LeaseId(3), lease], ..Claim::default() };
        let bind = Claim { binds: vec![lease], ..Claim::default() };
        let mut latches = Latches::default();
        assert_eq!(latches.claim(id(1), bind.clone(), ClaimKind::First, || ()), Grant::Now);
        assert!(latches.may_pass(&bind), "two may bind");
        assert_eq!(latches.claim(id(2), revoke, ClaimKind::First, || ()), Grant::Later);
        assert!(!latches.may_pass(&bind));
        latches.release(id(1));
        assert_eq!(latches.next_granted(), Some((Some(id(2)), ())));
    }

    /// A reference model that compares every claim with every other.
    #[derive(Default)]
    struct Model {
        held: Vec<(ClaimId, Claim)>,
        waiting: Vec<(Option<ClaimId>, Claim, ClaimKind, u64)>,
    }

    impl Model {
        fn is_free(
            &self,
            claim: &Claim,
            id: Option<ClaimId>,
            kind: ClaimKind,
            before: usize,
        ) -> bool {
            let earlier = if kind == ClaimKind::First { &self.waiting[..before] } else { &[] };
            let mut held = self.held.iter().filter(|(holder, _)| Some(*holder) != id);
            !held.any(|(_, held)| conflict(held, claim))
                && !earlier.iter().any(|w| conflict(&w.1, claim))
        }

        fn next_granted(&mut self) -> Option<(Option<ClaimId>, u64)> {
            let at = (0..self.waiting.len()).find(|&at| {
                let (id, claim, kind, _) = &self.waiting[at];
                self.is_free(claim, *id, *kind, at)
            })?;
            let (id, claim, _, waiter) = self.waiting.remove(at);
            self.held.extend(id.map(|id| (id, claim)));
            Some((id, waiter))
        }
    }

    fn conflict(a: &Claim, b: &Claim) -> bool {
        let revoke = |a: &Claim, b: &Claim| {
            a.revokes.iter().any(|lease| b.binds.contains(lease) || b.revokes.contains(lease))
        };
        revoke(a, b)
            || revoke(b, a)
            || a.ranges.iter().any(|r| b.ranges.iter().any(|o| r.overlaps(o)))
    }

    #[test]
    fn grants_match_a_brute_force_model() {
        let mut random = Random::new(3);
        let mut next = |below| random.below(below);
        let (mut latches, mut model) = (Latches::default(), Model::default());
        for step in 0..20_000 {
            let range = |start: u64, len: u64| KeyRange {
                start: vec![start as u8],
                end: (len < 9).then(|| vec![(start + len) as u8]),
            };
            let ranges = (0..next(3)).map(|_| range(next(30), next(10))).collect();
            let mut lease = || (0..next(8) / 6).map(|_| LeaseId(next(3) as i64)).collect();
            let claim = Claim { ranges, revokes: lease(), binds: lease() };
            let id = id(next(12));
            if model.waiting.iter().any(|waiting| waiting.0 == Some(id)) || next(3) == 0 {
                latches.release(id);
                model.held.retain(|held| held.0 != id);
                model.waiting.retain(|waiting| waiting.0 != Some(id));
                loop {
                    let granted = model.next_granted();
                    assert_eq!(latches.next_granted(), granted, "step {step}");
                    if granted.is_none() {
                        break;
                    }
                }
            } else if next(2) == 0 {
                let is_free = model.is_free(&claim, None, ClaimKind::First, model.waiting.len());
                assert_eq!(latches.may_pass(&claim), is_free, "step {step}");
                if !is_free {
                    latches.wait(claim.clone(), step);
                    model.waiting.push((None, claim, ClaimKind::First, step));
                }
            } else {
                let holds = model.held.iter().any(|held| held.0 == id);
                let kind = if holds { ClaimKind::Later } else { ClaimKind::First };
                let is_free = model.is_free(&claim, Some(id), kind, model.waiting.len());
                let granted = latches.claim(id, claim.clone(), kind, || step);
                assert_eq!(granted == Grant::Now, is_free, "step {step}");
                if is_free {
                    model.held.push((id, claim));
                } else {
                    model.waiting.push((Some(id), claim, kind, step));
                }
            }
        }
        (0..12).for_each(|number| latches.release(id(number)));
        while latches.next_granted().is_some() {}
        let ClaimIndex { ranges, revokes, binds } = &latches.index;
        assert!(latches.is_idle() && ranges.is_empty() && revokes.is_empty() && binds.is_empty());
    }

    /// Each operation claims one shared key, and one that only a later write needs. Comparing
    /// claims pairwise would take hours.
    #[test]
    fn a_long_wait_queue_does_not_stall_the_shard() {
        const COUNT: u64 = 20_000;
        let mut latches = Latches::default();
        for number in 0..COUNT {
            let own = format!("own {number}");
            latches.claim(id(number), keys(&["all", &own]), ClaimKind::First, || number);
            latches.wait(keys(&[&own]), COUNT + number);
        }
        for number in 0..COUNT {
            latches.release(id(number));
            assert_eq!(latches.next_granted(), Some((None, COUNT + number)));
            let next = (number + 1 < COUNT).then(|| (Some(id(number + 1)), number + 1));
            assert_eq!(latches.next_granted(), next);
            assert_eq!(latches.next_granted(), None);
        }
    }
}
