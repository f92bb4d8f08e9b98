//! Pseudo-random choices, driven by a seed or by fuzzer input.

pub struct Choices<'a> {
    bytes: std::slice::Iter<'a, u8>,
    /// PRNG state, used once `bytes` is exhausted. It is 0 for fuzzer input, so the remaining
    /// choices are all 0.
    state: u64,
}

impl Choices<'_> {
    /// Draws choices from fuzzer input.
    #[allow(dead_code, reason = "not every test needs it")]
    pub fn of(bytes: &[u8]) -> Choices<'_> {
        Choices { bytes: bytes.iter(), state: 0 }
    }

    /// Returns an owned generator derived from the same seed.
    #[allow(dead_code, reason = "not every test needs it")]
    pub fn detached(&mut self) -> Choices<'static> {
        Choices { bytes: [].iter(), state: self.state | 1 }
    }

    pub fn byte(&mut self) -> u8 {
        if let Some(&byte) = self.bytes.next() {
            return byte;
        }
        // xorshift64*
        self.state ^= self.state >> 12;
        self.state ^= self.state << 25;
        self.state ^= self.state >> 27;
        (self.state.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 56) as u8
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
        let state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let run = || test(&mut Choices { bytes: [].iter(), state });
        if let Err(panic) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)) {
            eprintln!("CORED_SEED={seed} reproduces this");
            std::panic::resume_unwind(panic);
        }
    }
}
