//! Counts the work of each core. Unlike CPU time, these counts do not depend on the machine.

use std::fmt;

/// The work of one core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub turns: u64,
    /// Messages received from other cores of the member.
    pub messages: u64,
    /// Records decoded from committed entries.
    pub decoded: u64,
    /// Puts applied to the core's shards.
    pub applied: u64,
    /// Durable writes to the core's log.
    pub log_writes: u64,
}

/// Selects one of the counts.
pub type Counter = fn(&Counts) -> u64;

impl Counts {
    pub const ALL: [(&str, Counter); 5] = [
        ("turns", |it| it.turns),
        ("messages", |it| it.messages),
        ("decoded", |it| it.decoded),
        ("applied", |it| it.applied),
        ("log writes", |it| it.log_writes),
    ];

    pub(super) fn since(self, earlier: Counts) -> Counts {
        Counts {
            turns: self.turns - earlier.turns,
            messages: self.messages - earlier.messages,
            decoded: self.decoded - earlier.decoded,
            applied: self.applied - earlier.applied,
            log_writes: self.log_writes - earlier.log_writes,
        }
    }
}

/// What a load has cost one member. It is displayed as a row of a table.
#[derive(Clone, Debug)]
pub struct Cost {
    pub load: &'static str,
    /// `leader`, `follower` or `single`.
    pub role: &'static str,
    pub operations: u64,
    /// The cores that have the load's connections, keys or watchers.
    pub involved: Vec<usize>,
    pub cores: Vec<Counts>,
}

impl Cost {
    /// The legend and the column names of the table.
    pub fn heading() -> String {
        let names = Counts::ALL.map(|(name, _)| format!("{name:>16}")).concat();
        format!(
            "Each column has the sum over all cores per operation, and the busiest core's count \
             divided by\nthe median. Cores are awake if they had a turn.\n\n\
             {:<28}{:<9}cores awake{names}",
            "load", "member"
        )
    }

    pub fn per_operation(&self, counter: Counter) -> f64 {
        self.cores.iter().map(counter).sum::<u64>() as f64 / self.operations as f64
    }

    /// The highest count of any core, and the median.
    pub fn highest_and_median(&self, counter: Counter) -> (u64, u64) {
        let mut counts: Vec<u64> = self.cores.iter().map(counter).collect();
        counts.sort_unstable();
        let last = counts.len() - 1;
        (counts[last], counts[last / 2].midpoint(counts[last.div_ceil(2)]))
    }

    /// The cores that had a turn.
    pub fn awake(&self) -> impl Iterator<Item = usize> {
        (0..self.cores.len()).filter(|core| self.cores[*core].turns > 0)
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cores = self.cores.len();
        let awake = self.awake().count();
        write!(out, "{:<28}{:<9}{cores:>5}{awake:>6}", self.load, self.role)?;
        for (_, counter) in Counts::ALL {
            write!(out, "{:>9.2}", self.per_operation(counter))?;
            match self.highest_and_median(counter) {
                (_, 0) => write!(out, "{:>7}", "-")?,
                (highest, median) => write!(out, "{:>6.1}×", highest as f64 / median as f64)?,
            }
        }
        Ok(())
    }
}
