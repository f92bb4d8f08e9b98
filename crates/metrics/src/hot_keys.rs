//! Tracks the most frequently read and written keys and ranges. Each core keeps its own summary,
//! and [`report`] merges them.
//!
//! A summary has a fixed number of entries and uses the Space-Saving algorithm (Metwally, Agrawal
//! and El Abbadi): a new key replaces the lowest-ranked entry and inherits its rank. A key with a
//! large share of the requests therefore always has an entry. Reported rates count only the
//! requests since the key got its entry.
//!
//! Counts decay exponentially, so they reflect roughly the last minute.

use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::time::Instant;

use cored_store::types::prefix_end;
use foldhash::fast::FixedState;
use parking_lot::Mutex;

/// Capacity of the key summary and of the range summary.
const ENTRIES: usize = 256;

/// A longer key is truncated and counted as a prefix.
const KEY_BYTES_MAX: usize = 256;

/// Maximum number of `/`-terminated prefixes counted per key, shortest first.
const PREFIXES_MAX: usize = 8;

/// The decay time constant: after this long, a request has 1/e of its weight.
const DECAY_S: f64 = 30.0;

/// Maximum keys, and maximum ranges, in a report.
const REPORTED: usize = 100;

/// Rates based on fewer samples are not reported.
const SAMPLES_MIN: f64 = 4.0;

/// The byte after `/`.
const AFTER_SLASH: &[u8] = b"0";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    Read,
    /// Includes deletes.
    Write,
}

/// Reads and writes: counts in a summary, per-second rates in a report.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub struct Counts {
    pub reads: f64,
    pub writes: f64,
}

impl Counts {
    fn add(&mut self, access: Access, weight: f64) {
        match access {
            Access::Read => self.reads += weight,
            Access::Write => self.writes += weight,
        }
    }

    fn scale(&mut self, factor: f64) {
        self.reads *= factor;
        self.writes *= factor;
    }

    pub fn sum(self) -> f64 {
        self.reads + self.writes
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Span<'a> {
    Key(&'a [u8]),
    Prefix(&'a [u8]),
    /// Start and exclusive end.
    Range(&'a [u8], &'a [u8]),
}

/// A span as a request's `key` and `range_end`.
type OwnedSpan = (Box<[u8]>, Box<[u8]>);

impl Span<'_> {
    fn to_owned(self) -> OwnedSpan {
        match self {
            Span::Key(key) => (key.into(), Box::default()),
            Span::Prefix(prefix) => (prefix.into(), prefix_end(prefix).into()),
            Span::Range(start, end) => (start.into(), end.into()),
        }
    }

    fn hashed(self) -> u64 {
        foldhash::quality::FixedState::default().hash_one(self)
    }
}

#[derive(Debug)]
struct Entry {
    span: OwnedSpan,
    hash: u64,
    /// An upper bound on the requests for this span. The lowest-ranked entry is evicted first.
    rank: f64,
    counts: Counts,
}

#[derive(Debug, Default)]
struct Summary {
    /// The indexes of the entries, by the hashes of their spans.
    by_hash: HashMap<u64, usize, FixedState>,
    entries: Vec<Entry>,
}

impl Summary {
    fn add(&mut self, span: Span<'_>, access: Access, weight: f64) {
        let hash = span.hashed();
        let at = self.by_hash.get(&hash).copied().unwrap_or_else(|| self.insert(span, hash));
        self.entries[at].rank += weight;
        self.entries[at].counts.add(access, weight);
    }

    /// Adds an entry, or replaces the one with the lowest rank. Returns its index.
    fn insert(&mut self, span: Span<'_>, hash: u64) -> usize {
        let span = span.to_owned();
        let counts = Counts::default();
        if self.entries.len() < ENTRIES {
            self.by_hash.insert(hash, self.entries.len());
            self.entries.push(Entry { span, hash, rank: 0.0, counts });
            return self.entries.len() - 1;
        }
        let ranks = self.entries.iter().map(|entry| entry.rank).enumerate();
        let (at, rank) = ranks.min_by(|a, b| a.1.total_cmp(&b.1)).expect("it is full");
        self.by_hash.remove(&self.entries[at].hash);
        self.by_hash.insert(hash, at);
        self.entries[at] = Entry { span, hash, rank, counts };
        at
    }

    fn fade(&mut self, factor: f64) {
        for entry in &mut self.entries {
            entry.rank *= factor;
            entry.counts.scale(factor);
        }
    }
}

/// One core's summary.
#[derive(Debug, Default)]
pub struct HotKeys {
    keys: Summary,
    ranges: Summary,
    all: Counts,
    /// The observation time in seconds. It decays like the counts, so dividing by it gives a rate.
    seconds: f64,
    faded: Option<Instant>,
    /// The weight of the latest request: how many requests each sample currently represents.
    weight: f64,
}

impl HotKeys {
    /// Counts a sampled request that represents `weight` requests. `key` and `range_end` are as in
    /// etcd's API. It also counts toward each `/`-terminated prefix that contains all its keys.
    pub fn count(&mut self, key: &[u8], range_end: &[u8], access: Access, weight: f64) {
        self.weight = weight;
        self.all.add(access, weight);
        let start = &key[..key.len().min(KEY_BYTES_MAX)];
        // Skip a leading slash: the prefix `/` would usually just match every key.
        let slashes = start.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
        let mut is_rest_of_prefix = false;
        for (at, _) in slashes.take(PREFIXES_MAX) {
            // Stop at the first prefix that does not contain the whole range. A prefix's range ends
            // at the prefix with its final `/` replaced by `AFTER_SLASH`.
            let beyond = range_end.strip_prefix(&start[..at]);
            if !range_end.is_empty() && beyond.is_none_or(|beyond| beyond > AFTER_SLASH) {
                break;
            }
            is_rest_of_prefix = beyond == Some(AFTER_SLASH);
            self.ranges.add(Span::Prefix(&start[..=at]), access, weight);
        }
        match range_end {
            [] if key.len() > KEY_BYTES_MAX => self.ranges.add(Span::Prefix(start), access, weight),
            [] => self.keys.add(Span::Key(key), access, weight),
            // The range runs to the end of a prefix, which was counted above. Clients read a large
            // prefix in such pages, so do not give each page its own entry.
            _ if is_rest_of_prefix => {}
            end if end.len().max(key.len()) > KEY_BYTES_MAX => {}
            end if end == prefix_end(key) => self.ranges.add(Span::Prefix(key), access, weight),
            end => self.ranges.add(Span::Range(key, end), access, weight),
        }
    }

    /// Decays all counts. Call about once a second.
    pub fn fade(&mut self, now: Instant) {
        let since = self.faded.map_or(0.0, |faded| (now - faded).as_secs_f64());
        self.faded = Some(now);
        let factor = (-since / DECAY_S).exp();
        self.seconds = self.seconds * factor + DECAY_S * (1.0 - factor);
        self.all.scale(factor);
        self.keys.fade(factor);
        self.ranges.fade(factor);
    }
}

/// A key or range and its request rate.
#[derive(Clone, Debug, PartialEq)]
pub struct Rate {
    /// The key, or the start of the range.
    pub key: Box<[u8]>,
    /// As in a range request; empty for a single key.
    pub range_end: Box<[u8]>,
    /// Per second.
    pub rate: Counts,
}

/// Per-second rates across all cores.
#[derive(Debug, Default)]
pub struct Report {
    pub all: Counts,
    /// The busiest keys, in descending order.
    pub keys: Vec<Rate>,
    /// The busiest ranges, in descending order.
    pub ranges: Vec<Rate>,
}

/// Merges all cores' summaries, listing only keys and ranges that start with `prefix`.
pub fn report<'a>(
    cores: impl Iterator<Item = &'a Mutex<HotKeys>>,
    prefix: &[u8],
    now: Instant,
) -> Report {
    let mut keys = HashMap::new();
    let mut ranges = HashMap::new();
    let mut all = Counts::default();
    for core in cores {
        let mut hot = core.lock();
        hot.fade(now);
        // Use at least one second, so that a single request just after startup is not a high rate.
        let each = 1.0 / hot.seconds.max(1.0);
        all.reads += hot.all.reads * each;
        all.writes += hot.all.writes * each;
        // Hide entries with too few samples, unless every request is counted (weight 1).
        let least = if hot.weight > 1.0 { SAMPLES_MIN * hot.weight } else { 0.0 };
        for (summary, sums) in [(&hot.keys, &mut keys), (&hot.ranges, &mut ranges)] {
            let is_listed =
                |entry: &&Entry| entry.counts.sum() > least && entry.span.0.starts_with(prefix);
            for entry in summary.entries.iter().filter(is_listed) {
                let sum: &mut Counts = sums.entry(entry.span.clone()).or_default();
                sum.reads += entry.counts.reads * each;
                sum.writes += entry.counts.writes * each;
            }
        }
    }
    Report { all, keys: highest(keys), ranges: highest(ranges) }
}

fn highest(sums: HashMap<OwnedSpan, Counts>) -> Vec<Rate> {
    let rates = sums.into_iter().map(|((key, range_end), rate)| Rate { key, range_end, rate });
    let mut rates: Vec<Rate> = rates.collect();
    let name = |it: &Rate| (it.key.clone(), it.range_end.clone());
    rates.sort_by(|a, b| b.rate.sum().total_cmp(&a.rate.sum()).then_with(|| name(a).cmp(&name(b))));
    rates.truncate(REPORTED);
    rates
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Formats rates as lines such as `a/* 3r 0w`, multiplied by `seconds`.
    fn lines(rates: &[Rate], seconds: f64) -> Vec<String> {
        let line = |it: &Rate| {
            let (key, end) = (it.key.escape_ascii(), it.range_end.escape_ascii());
            let end = match &it.range_end[..] {
                [] => String::new(),
                found if found == prefix_end(&it.key) => "*".to_owned(),
                _ => format!("..{end}"),
            };
            let [reads, writes] =
                [it.rate.reads, it.rate.writes].map(|rate| (rate * seconds).round());
            format!("{key}{end} {reads}r {writes}w")
        };
        rates.iter().map(line).collect()
    }

    #[test]
    fn a_request_counts_toward_its_keys_and_their_prefixes() {
        let hot = Mutex::new(HotKeys::default());
        let count = |key: &str, end: &str, access| {
            hot.lock().count(key.as_bytes(), end.as_bytes(), access, 1.0);
        };
        count("/a/b/1", "", Access::Write);
        count("/a/b/1", "", Access::Write);
        count("/a/b/2", "", Access::Read);
        // All of /a/b/, its second page, part of it, a range across two prefixes, and all keys.
        count("/a/b/", "/a/b0", Access::Read);
        count("/a/b/1\0", "/a/b0", Access::Read);
        count("/a/b/1", "/a/b/3", Access::Read);
        count("/a/b/1", "/a/c/1", Access::Read);
        count("\0", "\0", Access::Read);
        count(&"x".repeat(300), "", Access::Write);
        let Report { all, keys, ranges } = report([&hot].into_iter(), b"", Instant::now());
        assert_eq!(all, Counts { reads: 6.0, writes: 3.0 });
        assert_eq!(lines(&keys, 1.0), ["/a/b/1 0r 2w", "/a/b/2 1r 0w"]);
        let long = format!("{}* 0r 1w", "x".repeat(256));
        let expected = [
            "/a/* 5r 2w",
            "/a/b/* 4r 2w",
            "\\x00..\\x00 1r 0w",
            "/a/b/1../a/b/3 1r 0w",
            "/a/b/1../a/c/1 1r 0w",
            &long,
        ];
        assert_eq!(lines(&ranges, 1.0), expected);
        let below = report([&hot].into_iter(), b"/a/b/1", Instant::now());
        assert_eq!(lines(&below.keys, 1.0), ["/a/b/1 0r 2w"]);
        assert_eq!(lines(&below.ranges, 1.0), expected[3..5]);
    }

    #[test]
    fn frequent_keys_stand_out_from_any_number_of_others() {
        let hot = Mutex::new(HotKeys::default());
        for number in 0..20_000_u32 {
            let mut hot = hot.lock();
            hot.count(&number.to_be_bytes(), b"", Access::Read, 10.0);
            if number % 50 == 0 {
                hot.count(b"busy", b"", Access::Write, 10.0);
            }
        }
        assert_eq!(hot.lock().keys.entries.len(), ENTRIES);
        let found = report([&hot].into_iter(), b"", Instant::now()).keys;
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(&*found[0].key == b"busy" && found[0].rate.writes > 3900.0, "{found:?}");
    }

    #[test]
    fn rates_reflect_the_last_minute() {
        let (hot, started) = (Mutex::new(HotKeys::default()), Instant::now());
        let rate = |at| report([&hot].into_iter(), b"", at).all.reads;
        let mut now = started;
        hot.lock().fade(now);
        for second in 0..600 {
            now = started + Duration::from_secs(second + 1);
            let mut hot = hot.lock();
            (0..20).for_each(|_| hot.count(b"k", b"", Access::Read, 1.0));
            hot.fade(now);
        }
        assert!((rate(now) - 20.0).abs() < 1.0, "{}", rate(now));
        let later = rate(now + Duration::from_secs(120));
        assert!(later < 1.0, "{later}");
    }
}
