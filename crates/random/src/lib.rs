//! Seeded random numbers for tests, the simulation, the load generator and sampling.
//!
//! **Invariant.** A seed gives the same numbers on every machine and in every release, so a failing
//! seed stays reproducible. The numbers are predictable: **never use them for secrets.**
//! **It must not know** any source of entropy: the caller provides the seed.
#![forbid(unsafe_code)]

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

/// A seeded random number generator.
#[derive(Clone, Debug)]
pub struct Random(SplitMix64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(SplitMix64::seed_from_u64(seed))
    }

    /// One of many independent generators for the same `seed`.
    pub fn stream(seed: u64, stream: u64) -> Random {
        // Seed with the first output, so that neighbouring streams do not start similarly.
        Random::new(Random::new(seed ^ stream.wrapping_mul(0xd134_2543_de82_ef95)).number())
    }

    pub fn number(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A random number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.number() % bound
    }

    /// Like [`Random::below`], but avoids the division, and returns 0 if `bound` is 0.
    pub fn scaled(&mut self, bound: u64) -> u64 {
        ((u128::from(self.number()) * u128::from(bound)) >> 64) as u64
    }

    /// A random number in `0.0..1.0`.
    pub fn unit(&mut self) -> f64 {
        (self.number() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// A random index below `len`, which must not be 0.
    pub fn index(&mut self, len: usize) -> usize {
        (self.number() % len as u64) as usize
    }

    /// True with a probability of `share` in 100.
    pub fn percent(&mut self, share: u64) -> bool {
        self.below(100) < share
    }

    /// True with a probability of 1 in `n`.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub fn coin(&mut self) -> bool {
        self.number() & (1 << 40) != 0
    }

    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        std::iter::repeat_with(|| self.number().to_le_bytes()).flatten().take(len).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Random;

    #[test]
    fn a_seed_and_a_stream_fix_the_numbers() {
        let draw = |seed, stream| {
            let mut random = Random::stream(seed, stream);
            [random.number(), random.number()]
        };
        assert_eq!(draw(1, 2), draw(1, 2));
        assert_ne!(draw(1, 2), draw(1, 3));
        assert_ne!(draw(1, 2), draw(2, 2));
    }

    #[test]
    fn scaled_and_unit_stay_inside_and_reach_everything() {
        let mut random = Random::stream(7, 0);
        let mut seen = [0_u32; 10];
        for _ in 0..10_000 {
            seen[random.scaled(10) as usize] += 1;
            assert!((0.0..1.0).contains(&random.unit()));
        }
        assert!(seen.iter().all(|&n| (800..1200).contains(&n)), "{seen:?}");
        assert_eq!(random.scaled(0), 0);
    }
}
