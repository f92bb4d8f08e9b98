//! The named random values from which the settings of a run are made.
//!
//! Each value has a name and its own generator. Overriding one therefore changes no other, which
//! helps to find out which of them a failure needs.

use std::fmt;

use super::Random;

/// Core and lane counts. Most are small, because such runs are fast and find most bugs.
const COUNTS: [u64; 16] = [1, 1, 2, 2, 2, 2, 2, 3, 3, 3, 3, 3, 4, 4, 0, 0];

/// Drawn values, by name.
pub struct Draws {
    seed: u64,
    overrides: &'static [(&'static str, u64)],
    values: Vec<(&'static str, u64)>,
}

impl Draws {
    pub(super) fn new(seed: u64, overrides: &'static [(&'static str, u64)]) -> Draws {
        Draws { seed, overrides, values: Vec::new() }
    }

    pub fn contains(&self, name: &str) -> bool {
        self.values.iter().any(|(drawn, _)| *drawn == name)
    }

    pub(super) fn by(&mut self, name: &'static str, draw: impl FnOnce(&mut Random) -> u64) -> u64 {
        let stream = u64::from(crc32c::crc32c(name.as_bytes()));
        let value = match self.overrides.iter().rfind(|(fixed, _)| *fixed == name) {
            Some((_, value)) => *value,
            None => draw(&mut Random::stream(self.seed, stream)),
        };
        self.values.push((name, value));
        value
    }

    pub(super) fn one_of(&mut self, name: &'static str, values: &[u64]) -> u64 {
        self.by(name, |random| values[random.index(values.len())])
    }

    /// True in `percent` of the seeds.
    pub(super) fn flag(&mut self, name: &'static str, percent: u64) -> bool {
        self.by(name, |random| random.percent(percent).into()) != 0
    }

    /// The mean number of steps between two events, or 0 (never) in `percent_off` of the seeds.
    pub(super) fn period(
        &mut self,
        name: &'static str,
        percent_off: u64,
        least: u64,
        most: u64,
    ) -> u64 {
        self.by(name, |it| if it.percent(percent_off) { 0 } else { log_uniform(it, least, most) })
    }

    /// A number of cores or lanes, from 1 to `most`.
    pub(super) fn count(&mut self, name: &'static str, most: u64) -> u16 {
        self.by(name, |random| match COUNTS[random.index(COUNTS.len())] {
            0 => log_uniform(random, 4, most + most / 4).min(most),
            count => count,
        }) as u16
    }

    /// The values as `name=value`, a few per line.
    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        self.values.chunks(6).map(|values| {
            let values: Vec<_> = values.iter().map(|(name, is)| format!("{name}={is}")).collect();
            values.join(" ")
        })
    }
}

impl fmt::Display for Draws {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lines().try_for_each(|line| writeln!(out, "{line}"))
    }
}

/// A number in `least..=most`, with each power of two about equally likely. `least` must not be 0.
/// It uses no floats, whose `powf` differs between platforms.
pub(super) fn log_uniform(random: &mut Random, least: u64, most: u64) -> u64 {
    let most = most.max(least);
    let low = least << random.below(u64::from((most.div_ceil(least) * 2 - 1).ilog2()).max(1));
    low + random.below((2 * low).min(most) - low + 1)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::Plan;

    #[test]
    fn log_uniform_covers_its_range() {
        let mut random = Random::new(1);
        for (least, most) in [(1, 1), (4, 20), (5, 6), (3, 100)] {
            let drawn: BTreeSet<_> =
                (0..20_000).map(|_| log_uniform(&mut random, least, most)).collect();
            assert_eq!(drawn, (least..=most).collect());
        }
    }

    #[test]
    fn an_override_changes_only_its_own_value() {
        let drawn = Draws::of(7, Plan::cluster(3)).values;
        let fixed = Draws::of(7, Plan { overrides: &[("skew", 9)], ..Plan::cluster(3) }).values;
        let changed: Vec<_> = fixed.iter().filter(|value| !drawn.contains(value)).collect();
        assert_eq!(changed, [&("skew", 9)]);
    }
}
