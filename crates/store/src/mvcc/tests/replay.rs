//! Compares applying versions in batches with applying them one by one.

use cored_random::Random;

use super::super::{Batch, Store, VersionId};
use super::transcripts::{collect_all, history, scan};
use crate::types::{KeyRange, LeaseId, Revision};

/// Keys with and without a common prefix, keys with equal hints, and keys that are prefixes of
/// others.
const KEYS: [&str; 8] = [
    "/registry/a",
    "/registry/ab",
    "/registry/abcdefgh1",
    "/registry/abcdefgh2",
    "/r",
    "x",
    "y",
    "\0",
];

struct StorePair {
    single: Store,
    batched: Store,
    batch: Batch,
    at: i64,
}

impl StorePair {
    fn write(&mut self, random: &mut Random, keys: &[&str]) {
        self.at += 1;
        let subs = 1 + random.index(2) as u32;
        for sub in 0..subs {
            let key = keys[random.index(keys.len())].as_bytes();
            let at: VersionId = (Revision(self.at), sub);
            let before = self.single.latest(key);
            let (create, number) = before.map_or((at.0, 1), |v| (v.create, v.version + 1));
            let value = vec![b'v'; [0, 5, 63, 64, 300][random.index(5)]];
            let lease = LeaseId(random.index(3) as i64);
            if random.percent(20) {
                self.single.delete(at, key);
                self.batch.delete(at, key);
            } else {
                self.single.apply_put(at, key, &value, create, number, lease);
                self.batch.put(at, key, &value, (create, number), lease);
            }
        }
    }

    fn apply(&mut self) {
        self.batched.apply_batch(std::mem::take(&mut self.batch));
    }

    fn compare(&self) {
        let all = KeyRange::all();
        for at in [None, Some(self.at - 3), Some(self.at)] {
            assert_eq!(scan(&self.batched, &all, at), scan(&self.single, &all, at));
        }
        let histories = [&self.batched, &self.single].map(|store| history(store, &all, 1, self.at));
        assert_eq!(histories[0], histories[1]);
        let of = |store: &Store| {
            let count = store.count(&all, None);
            (store.versions(), store.bytes_in_use(), store.highest(), count)
        };
        assert_eq!(of(&self.batched), of(&self.single));
    }
}

#[test]
fn a_batch_equals_applying_its_versions_individually() {
    for seed in 0..200 {
        let mut random = Random::new(seed);
        let keys = if seed % 2 == 0 { &KEYS[..] } else { &KEYS[..4] };
        let mut pair = StorePair {
            single: Store::new(),
            batched: Store::new(),
            batch: Batch::default(),
            at: 1,
        };
        for _ in 0..6 {
            for _ in 0..random.index(30) {
                pair.write(&mut random, keys);
            }
            pair.apply();
            pair.compare();
        }
        // Packed and individually allocated versions are removed the same way.
        let half = pair.at / 2;
        for store in [&mut pair.single, &mut pair.batched] {
            store.drop_above(Revision(pair.at - 2));
            collect_all(store, half);
        }
        pair.at -= 2;
        pair.compare();
    }
}
