//! Randomized test of range moves between several stores, interleaved with checkpoints.
//!
//! Each store has its own [`World`], whose model holds the keys that the store owns. The stores
//! share the revisions and the checkpoint.

use std::sync::Arc;

use cored_random::Random;

use super::{World, checkpoints};
use crate::mvcc::tests::{Checkpoints, read_missing};
use crate::mvcc::{HashWalk, Layer};
use crate::types::{KeyRange, Revision};

struct Member {
    random: Random,
    shards: Vec<World>,
    /// The ranges of each shard.
    owned: Vec<Vec<KeyRange>>,
    checkpoints: Checkpoints,
    /// The layers for the build, as of the freeze.
    frozen: Vec<Arc<Layer>>,
    frozen_at: Revision,
    frozen_moves: usize,
}

impl Member {
    fn new(seed: u64, shards: usize, keys: usize) -> Member {
        let mut random = Random::new(seed);
        let mut owned = vec![Vec::new(); shards];
        owned[0].push(KeyRange::all());
        let world = |owned: &Vec<KeyRange>| {
            let mut world = World::new(random.index(usize::MAX) as u64, keys, 40);
            world.store.own(owned.clone());
            world
        };
        let shards = owned.iter().map(world).collect();
        let checkpoints = checkpoints(seed);
        Member {
            random,
            shards,
            owned,
            checkpoints,
            frozen: Vec::new(),
            frozen_at: Revision::ZERO,
            frozen_moves: 0,
        }
    }

    fn any(&mut self) -> &mut World {
        let at = self.random.index(self.shards.len());
        &mut self.shards[at]
    }

    fn write(&mut self) {
        let at = self.random.index(self.shards.len());
        self.shards[at].write(&self.owned[at]);
        let revision = self.shards[at].revision;
        self.shards.iter_mut().for_each(|shard| shard.revision = revision);
    }

    fn compact(&mut self) {
        let at = self.any().readable();
        for shard in &mut self.shards {
            shard.store.compact(at);
            shard.model.compacted = at;
        }
    }

    fn collect(&mut self) {
        let World { store, model, random, .. } = self.any();
        store.collect(model.compacted, random.index(30));
    }

    fn drop_above(&mut self) {
        let through = self.any().readable().max(self.shards[0].floor);
        self.shards.iter_mut().for_each(|shard| shard.drop_above_revision(through));
    }

    /// Freezes all stores, or, if they are frozen, swaps in a new checkpoint.
    fn checkpoint(&mut self) {
        let (floor, compacted) = (self.shards[0].floor, self.shards[0].model.compacted);
        if self.frozen.is_empty() {
            let at = self.any().readable().max(floor);
            for shard in &mut self.shards {
                shard.store.freeze(at);
                shard.floor = at;
                self.frozen.extend(shard.store.frozen());
            }
            self.frozen_at = at;
            return;
        }
        let layers: Vec<&Layer> = self.frozen.iter().map(|layer| &**layer).collect();
        if self.checkpoints.loading.is_none() {
            self.checkpoints.vary(&mut self.random);
        }
        let checkpoint =
            self.checkpoints.step(self.frozen_at, &layers, compacted.min(self.frozen_at));
        let references = |layers: &[Arc<Layer>]| layers.iter().map(Arc::strong_count).sum();
        let before: usize = references(&self.frozen);
        let swap = |shard: &mut World| shard.store.swap(Arc::clone(&checkpoint));
        let replaced: Vec<_> = self.shards.iter_mut().map(swap).collect();
        assert_eq!(references(&self.frozen), before, "a swap drops no reference");
        drop(replaced);
        if !checkpoint.is_partial() {
            assert_eq!(references(&self.frozen), self.frozen.len(), "no store keeps a reference");
            self.frozen.clear();
        }
    }

    fn move_range(&mut self) {
        let count = self.shards.len();
        let from = self.random.index(count);
        let to = (from + 1 + self.random.index(count - 1)) % count;
        let (wanted, skip) = (self.any().range(), self.random.index(self.owned[from].len() + 1));
        let owned = &self.owned[from];
        let candidates = owned.iter().cycle().skip(skip).take(owned.len());
        let Some(range) = candidates.filter_map(|it| it.intersect(&wanted)).next() else { return };
        let revision = self.shards[0].revision;
        // Versions of other keys may still be uncommitted.
        let history = self.shards[from].model.history(&range, Revision::ZERO, Revision::MAX);
        let at = self.any().readable().max(self.shards[0].floor);
        let at = history.last().map_or(at, |row| at.max(row.at.0));
        self.shards.iter_mut().for_each(|shard| shard.floor = at);
        let sizes = |it: &World| [it.store.versions(), it.store.active.logical_bytes()];
        let before = sizes(&self.shards[to]);
        let moved = self.shards[from].store.export(&range, at);
        self.shards[to].store.import(moved);
        self.reassign(&range, from, to);
        assert_eq!(sizes(&self.shards[to]), before, "nothing is copied");
        let [source, target] = self.shards.get_disjoint_mut([from, to]).expect("two shards");
        for store in [&mut source.store, &mut target.store] {
            store.digest_inputs(
                &mut HashWalk::new(revision, revision, revision),
                5,
                &mut |_, _| {},
            );
            read_missing(store);
        }
        let moved = source.model.keys.extract_if(.., |key, _| range.contains(key));
        target.model.keys.extend(moved);
        self.frozen_moves += usize::from(!self.frozen.is_empty());
        self.check(from);
        self.check(to);
    }

    /// Changes the range map. Joins adjacent ranges, so that a later move can span several parts.
    fn reassign(&mut self, range: &KeyRange, from: usize, to: usize) {
        self.owned[from] = self.owned[from].iter().flat_map(|it| it.without(range)).collect();
        self.owned[to].push(range.clone());
        self.owned[to].sort();
        self.owned[to].dedup_by(|upper, lower| {
            let joins = lower.end.as_ref() == Some(&upper.start);
            if joins {
                lower.end = upper.end.take();
            }
            joins
        });
        for at in [from, to] {
            self.shards[at].store.own(self.owned[at].clone());
        }
    }

    fn check(&mut self, at: usize) {
        let shard = &mut self.shards[at];
        shard.check();
        if self.random.percent(30) {
            shard.check_hash();
        }
        let (store, all) = (&shard.store, KeyRange::all());
        assert_eq!(store.keys(), shard.model.scan(&all, Revision::MAX).len());
        let readable = shard.model.history(&all, shard.model.compacted, Revision::MAX);
        let latest = readable.last().map_or(Revision::ZERO, |row| row.at.0);
        assert!((latest..=shard.revision).contains(&store.highest()));
        assert_eq!(store.checkpoint().and_then(|checkpoint| checkpoint.fault()), None);
    }
}

/// Returns the number of moves between frozen stores.
fn run(seed: u64, shards: usize, keys: usize, steps: usize) -> usize {
    let mut member = Member::new(seed, shards, keys);
    for _ in 0..steps {
        match member.random.index(1_000) {
            0..4 => member.compact(),
            4..8 => member.drop_above(),
            8..40 => member.checkpoint(),
            40..80 => member.move_range(),
            80..140 => member.collect(),
            140..200 => {
                let at = member.random.index(shards);
                member.check(at);
            }
            _ => member.write(),
        }
    }
    member.frozen_moves
}

#[test]
fn few_keys_move_between_stores() {
    let moves = (0..20).map(|seed| run(seed, 2 + seed as usize % 3, 24, 3_000));
    assert!(moves.sum::<usize>() > 500);
}

#[test]
fn many_keys_move_between_stores() {
    let moves = (100..103).map(|seed| run(seed, 3, 1_000, 6_000));
    assert!(moves.sum::<usize>() > 100);
}
