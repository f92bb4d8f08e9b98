//! Measures the simulation itself: how much useful work its runs do, and which messages, events
//! and errors occur in them. A cluster that is always electing a leader passes every check, and
//! proves nothing.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::time::Duration;

use crate::Random;

/// The counts of one run, or their sums over many.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Steps of the random phase.
    pub steps: u64,
    /// Those steps in which a leader served.
    pub steps_with_leader: u64,
    pub simulated_ms: u64,
    pub revisions: u64,
    pub epochs: u64,
    /// Faults that the random phase injected.
    pub faults: u64,
    /// Events that a fault was aimed at.
    pub triggers: u64,
    /// Exits of a member, for any reason.
    pub crashes: u64,
    pub responses: u64,
    /// Responses that are errors, including expected ones such as "lease not found".
    pub errors: u64,
    kinds: BTreeMap<(Category, Name), u64>,
}

/// A type whose variants are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Category {
    Fault,
    PeerMessage,
    RaftMessage,
    CoreMessage,
    LogEvent,
    Error,
    Job,
    Dial,
    /// Records that a core has appended to its log.
    Logged,
    /// Records that have become durable.
    Synced,
    Role,
    Probe,
}

/// The `count`th occurrence of a kind in a run.
#[derive(Clone, Copy)]
pub(super) struct Event {
    pub(super) category: Category,
    pub(super) name: Name,
    pub(super) count: u64,
}

/// The names of all [probes](cored_store::probe), in ascending order.
pub(super) const PROBES: &[&str] = include!(concat!(env!("OUT_DIR"), "/probes.rs"));

impl Statistics {
    /// Counts the variant of `value`. The name comes from `Debug`, so that a new variant is counted
    /// without any change here, and the engine's private messages stay private.
    pub(super) fn count(&mut self, category: Category, value: &impl fmt::Debug) -> Event {
        let levels = match category {
            Category::Fault | Category::PeerMessage | Category::RaftMessage => 1,
            _ => 2,
        };
        self.count_name(category, Name::of(value, levels))
    }

    pub(super) fn count_probe(&mut self, probe: &str) -> Event {
        let mut name = Name::EMPTY;
        name.push(probe);
        self.count_name(Category::Probe, name)
    }

    fn count_name(&mut self, category: Category, name: Name) -> Event {
        let count = self.kinds.entry((category, name)).or_default();
        *count += 1;
        Event { category, name, count: *count }
    }

    /// The probes that were never reached.
    pub fn missed_probes(&self) -> impl Iterator<Item = &'static str> {
        let is_missed = |probe: &&str| self.kinds(Category::Probe).all(|(it, _)| it != *probe);
        PROBES.iter().copied().filter(is_missed)
    }

    /// The names that have occurred, such as `Frontier` or `Reads::Read`, with their counts.
    pub fn kinds(&self, category: Category) -> impl Iterator<Item = (&str, u64)> {
        let kinds = self.kinds.iter().filter(move |((of, _), _)| *of == category);
        kinds.map(|((_, name), count)| (name.as_str(), *count))
    }

    pub fn leader_percent(&self) -> u64 {
        100 * self.steps_with_leader / self.steps.max(1)
    }

    pub(super) fn add(&mut self, other: &Statistics) {
        self.steps += other.steps;
        self.steps_with_leader += other.steps_with_leader;
        self.simulated_ms += other.simulated_ms;
        self.revisions += other.revisions;
        self.epochs += other.epochs;
        self.faults += other.faults;
        self.triggers += other.triggers;
        self.crashes += other.crashes;
        self.responses += other.responses;
        self.errors += other.errors;
        for (kind, count) in &other.kinds {
            *self.kinds.entry(*kind).or_default() += count;
        }
    }

    /// Prints the useful work of `seeds` runs that took `cpu` together, and all counts.
    pub(super) fn print(&self, out: &mut fmt::Formatter, seeds: u64, cpu: Duration) -> fmt::Result {
        writeln!(out, "a leader serves in {} % of the random steps", self.leader_percent())?;
        writeln!(
            out,
            "{} % of the responses are errors",
            100 * self.errors / self.responses.max(1)
        )?;
        writeln!(
            out,
            "\n{:>30}{:>10}{:>16}{:>14}",
            "total", "per seed", "per CPU-second", "per CPU-hour"
        )?;
        for (name, total) in [
            ("revisions", self.revisions),
            ("epochs", self.epochs),
            ("faults", self.faults),
            ("triggers", self.triggers),
            ("exits", self.crashes),
            ("responses", self.responses),
            ("errors", self.errors),
            ("simulated seconds", self.simulated_ms / 1000),
        ] {
            let per_seed = total as f64 / seeds.max(1) as f64;
            let per_s = total as f64 / cpu.as_secs_f64().max(1e-6);
            writeln!(
                out,
                "{name:<18}{total:>12}{per_seed:>10.1}{per_s:>16.1}{:>14.0}",
                3600.0 * per_s
            )?;
        }
        let mut previous = None;
        let mut column = 0;
        for ((category, name), count) in &self.kinds {
            if previous.replace(category) != Some(category) {
                write!(out, "{}\n{category:?}:", if column > 0 { "\n" } else { "" })?;
                column = usize::MAX;
            }
            let text = format!("  {name} {count}");
            if column > 100 - text.len() {
                writeln!(out)?;
                column = 0;
            }
            column += text.len();
            out.write_str(&text)?;
        }
        writeln!(out)?;
        if seeds > 1 {
            writeln!(out, "\nProbes that were never reached:")?;
            self.missed_probes().try_for_each(|probe| writeln!(out, "  {probe}"))?;
        }
        Ok(())
    }
}

/// The name of a variant or probe, padded with zeros. Counting it thus allocates nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    bytes: [u8; 64],
    len: usize,
}

impl Name {
    const EMPTY: Name = Name { bytes: [0; 64], len: 0 };

    /// The name of a value's variant, and those of up to `levels - 1` variants inside it.
    pub(super) fn of(value: &impl fmt::Debug, levels: usize) -> Name {
        let mut writer = NameWriter { name: Name::EMPTY, levels };
        // The writer fails once it has the name, so the rest is never formatted.
        let _ = write!(writer, "{value:?}");
        writer.name
    }

    /// A generator that depends only on this name and `seed`, for what a seed decides per kind.
    pub(super) fn random(&self, seed: u64) -> Random {
        Random::stream(seed, crc32c::crc32c(&self.bytes).into())
    }

    pub(super) fn as_str(&self) -> &str {
        str::from_utf8(&self.bytes[..self.len]).expect("it consists of strings")
    }

    fn push(&mut self, text: &str) {
        self.bytes[self.len..][..text.len()].copy_from_slice(text.as_bytes());
        self.len += text.len();
    }
}

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.as_str())
    }
}

/// Reads `Outer::Inner` from `Outer(Inner…`. A derived `Debug` writes each name in one call.
struct NameWriter {
    name: Name,
    /// How many more nested names to read.
    levels: usize,
}

impl fmt::Write for NameWriter {
    fn write_str(&mut self, part: &str) -> fmt::Result {
        // `CoreMessage` only wraps the enum.
        let is_name = part.starts_with(|c: char| c.is_ascii_uppercase()) && part != "CoreMessage";
        if !is_name {
            return if self.name.len == 0 || part == "(" { Ok(()) } else { Err(fmt::Error) };
        }
        self.name.push(if self.name.len == 0 { "" } else { "::" });
        self.name.push(part);
        self.levels -= 1;
        if self.levels > 0 { Ok(()) } else { Err(fmt::Error) }
    }
}
