//! Pseudo-random choices, driven by a seed or by fuzzer input.

use cored_random::Random;

pub struct Choices<'a> {
    bytes: std::slice::Iter<'a, u8>,
    /// Used once `bytes` is exhausted. `None` for fuzzer input, whose further choices are 0.
    random: Option<Random>,
}

impl Choices<'_> {
    /// Draws choices from fuzzer input.
    #[allow(dead_code, reason = "not every test needs it")]
    pub fn of(bytes: &[u8]) -> Choices<'_> {
        Choices { bytes: bytes.iter(), random: None }
    }

    /// Returns an owned generator derived from the same seed.
    #[allow(dead_code, reason = "not every test needs it")]
    pub fn detached(&mut self) -> Choices<'static> {
        Choices { bytes: [].iter(), random: self.random.clone() }
    }

    pub fn byte(&mut self) -> u8 {
        if let Some(&byte) = self.bytes.next() {
            return byte;
        }
        self.random.as_mut().map_or(0, |random| random.number() as u8)
    }

    /// Returns a number in `0..end`.
    pub fn below(&mut self, end: usize) -> usize {
        let number = if end <= 256 {
            usize::from(self.byte())
        } else {
            (0..4).fold(0, |number, _| number << 8 | usize::from(self.byte()))
        };
        number % end
    }
}

/// Runs a test with `count` seeds. `CORED_SEED` selects a single seed; `CORED_TIMES` multiplies
/// `count`.
pub fn repeat(count: u64, test: impl Fn(&mut Choices<'_>)) {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seeds = match number("CORED_SEED") {
        Some(seed) => seed..=seed,
        None => 1..=count * number("CORED_TIMES").unwrap_or(1),
    };
    for seed in seeds {
        let run = || test(&mut Choices { bytes: [].iter(), random: Some(Random::new(seed)) });
        if let Err(panic) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)) {
            eprintln!("CORED_SEED={seed} reproduces this");
            std::panic::resume_unwind(panic);
        }
    }
}
