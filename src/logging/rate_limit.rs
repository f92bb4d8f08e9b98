//! Rate-limits repeated log lines. Failing clients and connections could otherwise produce
//! thousands per second.
//!
//! Lines are of the same kind if they have the same message and name the same member. Each kind
//! may log [`BURST`] lines without delay, then one per [`INTERVAL_MS`]. In between, the latest line
//! is held back, and is later logged with a count of the lines dropped before it.

use std::collections::HashMap;

use super::line::Line;

/// Lines per kind that are logged without delay.
const BURST: u32 = 50;

/// After the burst, each kind may log one line per interval.
pub const INTERVAL_MS: u64 = 1000;

/// Maximum number of kinds tracked. Any further kinds share one budget.
const KINDS_MAX: usize = 1000;

/// Rate-limiter state for each recently logged kind.
#[derive(Default)]
pub struct RateLimiter(HashMap<String, Kind>);

struct Kind {
    /// A leaky bucket: lines logged, minus one per elapsed interval.
    logged: u32,
    /// When `logged` was last decremented.
    since_ms: u64,
    held: Option<Line>,
    /// Lines dropped before `held`.
    left_out: u64,
}

impl Kind {
    fn advance(&mut self, now_ms: u64) {
        let intervals = now_ms.saturating_sub(self.since_ms) / INTERVAL_MS;
        self.logged = self.logged.saturating_sub(u32::try_from(intervals).unwrap_or(u32::MAX));
        self.since_ms += intervals * INTERVAL_MS;
    }
}

impl RateLimiter {
    /// Returns `line` if it may be logged now. Otherwise holds it until [`RateLimiter::due`]
    /// returns it or a later line of its kind replaces it.
    pub fn pass(&mut self, line: Line, now_ms: u64) -> Option<Line> {
        let mut kind = line.kind();
        if self.0.len() >= KINDS_MAX && !self.0.contains_key(&kind) {
            kind.clear();
        }
        let new = Kind { logged: 0, since_ms: now_ms, held: None, left_out: 0 };
        let kind = self.0.entry(kind).or_insert(new);
        kind.advance(now_ms);
        if kind.logged < BURST && kind.held.is_none() {
            kind.logged += 1;
            return Some(line);
        }
        kind.left_out += u64::from(kind.held.replace(line).is_some());
        None
    }

    pub fn has_held(&self) -> bool {
        self.0.values().any(|kind| kind.held.is_some())
    }

    /// Returns the held lines that are due, or all of them if `all`. Evicts idle kinds.
    pub fn due(&mut self, now_ms: u64, all: bool) -> Vec<Line> {
        let mut due = Vec::new();
        self.0.retain(|_, kind| {
            kind.advance(now_ms);
            if (all || kind.logged < BURST)
                && let Some(mut line) = kind.held.take()
            {
                kind.logged += 1;
                line.left_out(std::mem::take(&mut kind.left_out));
                due.push(line);
            }
            kind.logged > 0 || kind.held.is_some()
        });
        due.sort_by_key(|line| line.since_1970_us);
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(message: &str, number: u64) -> Line {
        let mut line = Line::new(cored_config::Level::Warn, message);
        line.fields.insert("number".into(), number.into());
        line
    }

    #[test]
    fn repeated_lines_are_limited_to_one_per_second_and_counted() {
        let mut repeats = RateLimiter::default();
        let passed = (0..1000).filter(|it| repeats.pass(line("a", *it), *it / 10).is_some());
        assert_eq!(passed.count(), BURST as usize);
        assert!(repeats.pass(line("b", 0), 100).is_some(), "another message");
        assert!(repeats.due(999, false).is_empty());
        let due = repeats.due(1000, false);
        let [last] = &due[..] else { panic!("{} lines", due.len()) };
        assert_eq!((&last.fields["number"], &last.fields["left-out"]), (&999.into(), &949.into()));
        assert!(!repeats.has_held());
        // The next second allows one more line. None were dropped, so it has no `left-out` count.
        assert!(repeats.pass(line("a", 1), 1500).is_none());
        let due = repeats.due(2000, false);
        assert!(due.len() == 1 && !due[0].fields.contains_key("left-out"));
        assert!(repeats.pass(line("a", 2), 2001).is_none());
        assert_eq!(repeats.due(2002, true).len(), 1, "at the end all are logged");
        assert!(repeats.due(1_000_000, false).is_empty() && repeats.0.is_empty());
    }

    #[test]
    fn excess_kinds_share_one_budget() {
        let mut repeats = RateLimiter::default();
        let passed = (0..10_000).filter(|it| repeats.pass(line(&it.to_string(), 0), 0).is_some());
        assert_eq!(passed.count(), KINDS_MAX + BURST as usize);
        assert!(repeats.0.len() <= KINDS_MAX + 1);
    }
}
