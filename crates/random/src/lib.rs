//! Seeded random numbers for tests, the simulation and the load generator.
//!
//! **Invariant.** A seed gives the same numbers on every machine and in every release, so a failing
//! seed stays reproducible. The numbers are predictable: **never use them for secrets.**
//! **It must not know** any source of entropy: the caller provides the seed.
#![forbid(unsafe_code)]

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};

/// A seeded random number generator.
#[derive(Clone, Debug)]
pub struct Random(SplitMix64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(SplitMix64::seed_from_u64(seed))
    }

    pub fn number(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A random number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.number() % bound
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
}
