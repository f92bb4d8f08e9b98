//! Measures the load on keys: shards sample their operations, and the coordinator combines the
//! samples of one second.
//!
//! The load on keys is a number of operations, not a time, because timing each operation would cost
//! too much. The cores' CPU time, which the balancer also uses, is measured elsewhere.

use bytes::Bytes;
use cored_store::types::KeyRange;

/// The most keys in one [`Load`].
pub const SAMPLES_MAX: usize = 1024;

/// The lower bound for a shard's limit on samples per second; see [`Sampler::take`].
const SAMPLES_MIN: usize = 128;

/// About how many samples all shards together take per second. The coordinator has to sort them.
const SAMPLES_TOTAL: usize = 4096;

/// Sampled keys are truncated to this length. The balancer splits ranges only at sampled keys, so
/// it cannot separate keys that share a prefix this long.
pub const SAMPLE_BYTES_MAX: usize = 256;

/// The summary that a follower sends to the leader has one key per this many operations, so that it
/// is small at low load.
const OPERATIONS_PER_SUMMARY_KEY: usize = 32;

/// Reading this many keys of a range costs about as much as one more operation.
const KEYS_PER_OPERATION: usize = 16;

/// The operations of about one second.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Load {
    pub operations: u64,
    /// The keys of all operations, or a uniform sample of them.
    pub keys: Vec<Bytes>,
}

/// Samples the keys of one shard's operations, usually at a cost of a few instructions. The choice
/// of samples is deterministic.
#[derive(Debug)]
pub struct Sampler {
    load: Load,
    /// Operations until the next sample.
    until_next: u32,
    /// Average number of operations per sample. It doubles when `keys_max` is reached.
    distance: u32,
    keys_max: usize,
    random: u64,
}

impl Default for Sampler {
    fn default() -> Sampler {
        let load = Load::default();
        Sampler { load, until_next: 1, distance: 1, keys_max: SAMPLES_MAX, random: 1 }
    }
}

impl Sampler {
    /// Counts an operation on `key`, or on a range that starts there.
    #[inline]
    pub fn record(&mut self, key: &[u8]) {
        self.load.operations += 1;
        self.until_next -= 1;
        if self.until_next == 0 {
            self.sample(key);
        }
    }

    /// Adds the cost of reading `keys` keys.
    #[inline]
    pub fn read(&mut self, keys: usize) {
        self.load.operations += (keys / KEYS_PER_OPERATION) as u64;
    }

    /// The operations since the last [`Sampler::take`].
    pub fn operations(&self) -> u64 {
        self.load.operations
    }

    /// Takes the load since the last call, if there was any.
    ///
    /// Also sets how many samples this shard may keep until the next call:
    /// `SAMPLES_TOTAL / ranges`, clamped between `SAMPLES_MIN` and `SAMPLES_MAX`. `ranges` is the
    /// number of ranges in the range map.
    pub fn take(&mut self, ranges: usize) -> Option<Load> {
        self.distance = 1;
        self.until_next = 1;
        self.keys_max = (SAMPLES_TOTAL / ranges).clamp(SAMPLES_MIN, SAMPLES_MAX);
        let mut load = std::mem::take(&mut self.load);
        // Sort here, so that the coordinator only has to merge the shards' sorted lists.
        load.keys.sort_unstable();
        if load.keys.is_empty() { None } else { Some(load) }
    }

    #[cold]
    fn sample(&mut self, key: &[u8]) {
        let keys = &mut self.load.keys;
        if keys.len() == self.keys_max {
            // Drop every second sample, and sample half as often from now on.
            let mut keep = false;
            keys.retain(|_| {
                keep = !keep;
                keep
            });
            self.distance *= 2;
        }
        keys.push(Bytes::copy_from_slice(&key[..key.len().min(SAMPLE_BYTES_MAX)]));
        // Vary the distance between samples, so that periodic loads are sampled evenly. The linear
        // congruential generator keeps runs reproducible.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        // Draw from 1 to 2 × `distance` - 1, whose mean is `distance`. The shift drops the
        // generator's low bits, which have short periods.
        let spread = u64::from(2 * self.distance - 1);
        self.until_next = 1 + ((self.random >> 33) % spread) as u32;
    }
}

/// How several [`Load`]s together are distributed over the key space.
#[derive(Debug, Default)]
pub struct Distribution {
    /// The sampled keys in ascending order, each with a running total: the number of operations
    /// that this sample and all earlier ones represent.
    samples: Vec<(Bytes, f64)>,
}

impl Distribution {
    pub fn new(loads: impl IntoIterator<Item = Load>) -> Distribution {
        let mut samples = Vec::new();
        for Load { operations, keys } in loads {
            let weight = operations as f64 / keys.len().max(1) as f64;
            samples.extend(keys.into_iter().map(|key| (key, weight)));
        }
        samples.sort_by(|a, b| a.0.cmp(&b.0));
        let mut sum = 0.0;
        for (_, weight) in &mut samples {
            sum += *weight;
            *weight = sum;
        }
        Distribution { samples }
    }

    pub fn operations(&self) -> f64 {
        self.samples.last().map_or(0.0, |(_, sum)| *sum)
    }

    /// The fraction of the operations that are on keys below `end`, where `None` is the end of the
    /// key space. O(log samples).
    pub fn share_below(&self, end: Option<&[u8]>) -> f64 {
        let below = end.map_or(self.samples.len(), |end| self.count_below(end));
        if below == 0 {
            return 0.0;
        }
        let (_, operations_below) = self.samples[below - 1];
        operations_below / self.operations().max(1.0)
    }

    /// The sampled keys in `range`, ascending.
    pub fn keys_in<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a [u8]> {
        let rest = self.samples[self.count_below(&range.start)..].iter();
        rest.map(|(key, _)| &key[..]).take_while(|key| range.contains(key))
    }

    /// Condenses the distribution into one `Load`, which a follower sends to the leader. Its keys
    /// are evenly spaced quantiles of the samples. `None` if there are no operations.
    pub fn summary(&self) -> Option<Load> {
        let &(_, operations) = self.samples.last()?;
        let count = (operations as usize / OPERATIONS_PER_SUMMARY_KEY).clamp(1, SAMPLES_MAX);
        let quantile = |at: usize| {
            let wanted = operations * (at as f64 + 0.5) / count as f64;
            self.samples[self.samples.partition_point(|(_, sum)| *sum < wanted)].0.clone()
        };
        let keys = (0..count).map(quantile).collect();
        Some(Load { operations: operations.round() as u64, keys })
    }

    fn count_below(&self, end: &[u8]) -> usize {
        self.samples.partition_point(|(key, _)| &key[..] < end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampling_is_even_bounded_and_deterministic() {
        let run = || {
            let mut sampler = Sampler::default();
            assert_eq!(sampler.take(1000), None);
            // 64 keys round-robin: sampling every 64th operation would see only one of them.
            (0..1_000_000_u64).for_each(|n| sampler.record(&[(n % 64) as u8]));
            sampler.take(1).expect("a load")
        };
        let load = run();
        assert_eq!(load, run());
        assert_eq!(load.operations, 1_000_000);
        assert!((SAMPLES_MIN / 2..=SAMPLES_MIN).contains(&load.keys.len()));
        let distinct: std::collections::BTreeSet<_> = load.keys.iter().collect();
        assert!(distinct.len() > 32, "{} of 64 keys", distinct.len());

        let mut sampler = Sampler::default();
        sampler.record(&vec![b'k'; 100_000]);
        assert_eq!(sampler.take(1).expect("a load").keys[0].len(), SAMPLE_BYTES_MAX);
        assert_eq!(sampler.take(1), None, "a report resets the sampler");
    }

    #[test]
    fn a_summary_keeps_the_distribution() {
        let load = |operations, key| Load { operations, keys: vec![Bytes::from_static(key); 3] };
        let both = Distribution::new([load(3_000_000, b"b"), load(1_000_000, b"a")]);
        let summary = both.summary().expect("a load");
        assert_eq!((summary.operations, summary.keys.len()), (4_000_000, SAMPLES_MAX));
        assert!((Distribution::new([summary]).share_below(Some(b"b")) - 0.25).abs() < 0.001);
        assert_eq!(Distribution::default().summary(), None);
    }
}
