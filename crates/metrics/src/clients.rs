//! Counts requests by etcd client version. Clients can send any string as their version, so the
//! number of distinct versions is capped.

use std::sync::OnceLock;

use super::Number;

/// Versions that get their own counters. Further ones count as unknown.
const VERSIONS_MAX: usize = 15;

const VERSION_BYTES_MAX: usize = 16;

/// The label for clients that send no valid version.
const UNKNOWN: &str = "unknown";

/// One core's counters.
#[derive(Debug, Default)]
pub struct Clients {
    unknown: Counts,
    known: [(OnceLock<Box<str>>, Counts); VERSIONS_MAX],
}

#[derive(Debug, Default)]
struct Counts {
    unary: Number,
    stream: Number,
}

/// The number of requests of one kind from the clients of one version.
pub(super) struct RequestCount<'a> {
    pub version: &'a str,
    /// `unary` or `stream`.
    pub kind: &'static str,
    pub count: u64,
}

impl Clients {
    pub fn count(&self, version: Option<&str>, is_stream: bool) {
        let counts = version.and_then(|version| self.counts(version)).unwrap_or(&self.unknown);
        if is_stream { counts.stream.add(1) } else { counts.unary.add(1) }
    }

    fn counts(&self, version: &str) -> Option<&Counts> {
        for (known, counts) in &self.known {
            match known.get() {
                Some(known) if **known == *version => return Some(counts),
                Some(_) => {}
                None if is_version(version) => {
                    // Only one core writes here, so the cell is still empty.
                    known.get_or_init(|| version.into());
                    return Some(counts);
                }
                None => return None,
            }
        }
        None
    }

    /// Yields every non-zero count.
    pub(super) fn each(&self) -> impl Iterator<Item = RequestCount<'_>> {
        let known = self.known.iter().filter_map(|(name, counts)| Some((&**name.get()?, counts)));
        let all = known.chain([(UNKNOWN, &self.unknown)]);
        all.flat_map(|(version, counts)| {
            [
                RequestCount { version, kind: "stream", count: counts.stream.get() },
                RequestCount { version, kind: "unary", count: counts.unary.get() },
            ]
        })
        .filter(|requests| requests.count > 0)
    }
}

fn is_version(text: &str) -> bool {
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || b".-+".contains(&byte);
    (1..=VERSION_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinct_versions_are_counted_up_to_a_limit() {
        let clients = Clients::default();
        for version in [None, Some("3.7"), Some("3.7"), Some("x\"y"), Some(""), Some("3.5.9")] {
            clients.count(version, false);
        }
        clients.count(Some("3.7"), true);
        let all: Vec<_> = clients.each().map(|it| (it.version, it.kind, it.count)).collect();
        let expected = [
            ("3.7", "stream", 1),
            ("3.7", "unary", 2),
            ("3.5.9", "unary", 1),
            ("unknown", "unary", 3),
        ];
        assert_eq!(all, expected);
        for n in 0..1000 {
            clients.count(Some(&format!("9.{n}")), false);
        }
        assert_eq!(clients.each().count(), VERSIONS_MAX + 2);
        assert_eq!(clients.each().map(|it| it.count).sum::<u64>(), 1007);
    }
}
