//! Checks that the store still has all acknowledged writes. During the load, each client records
//! its acknowledged writes and those with an unknown outcome. Afterwards, every written key is read
//! back and compared.
//!
//! The rules for one key:
//! - The stored revision must not be older than the latest acknowledged write.
//! - If it is that revision, the value must be the one that was written.
//! - If it is newer, a write with an unknown outcome may explain it. Otherwise the value is counted
//!   as *foreign*, since only the user knows whether others write to these keys.

use std::collections::HashMap;

use crate::workload::Write;

#[derive(Clone, Debug, Default)]
struct KeyState {
    /// The revision of the latest acknowledged write, or 0.
    revision: i64,
    /// The tag of that write; `None` for a deletion.
    tag: Option<u64>,
    /// The tags of writes with an unknown outcome.
    indeterminate_tags: Vec<u64>,
    /// Whether a deletion has an unknown outcome.
    indeterminate_deletion: bool,
}

/// The writes of one client, or of many after [`WriteLedger::merge`].
#[derive(Clone, Debug, Default)]
pub struct WriteLedger {
    keys: HashMap<u64, KeyState>,
    last_revision: i64,
    out_of_order: u64,
}

impl WriteLedger {
    /// Records a write that the server acknowledged at this revision.
    ///
    /// One client's writes are sequential, so their revisions must increase. Violations are
    /// counted.
    pub fn written(&mut self, key: u64, write: Write, revision: i64) {
        let (keys, tag) = match write {
            Write::None => return,
            Write::Value { tag, keys } => (keys, Some(tag)),
            Write::Deletion => (1, None),
        };
        // A deletion that finds no key creates no revision and returns the last one.
        let in_order = revision > self.last_revision
            || (write == Write::Deletion && revision == self.last_revision);
        self.out_of_order += u64::from(!in_order);
        self.last_revision = self.last_revision.max(revision);
        for key in key..key + keys {
            let known = self.keys.entry(key).or_default();
            if revision >= known.revision {
                known.revision = revision;
                known.tag = tag;
            }
        }
    }

    /// Records a write that may or may not have happened.
    pub fn pending(&mut self, key: u64, write: Write) {
        match write {
            Write::None => {}
            Write::Value { tag, keys } => {
                for key in key..key + keys {
                    self.keys.entry(key).or_default().indeterminate_tags.push(tag);
                }
            }
            Write::Deletion => self.keys.entry(key).or_default().indeterminate_deletion = true,
        }
    }

    pub fn merge(&mut self, other: WriteLedger) {
        self.out_of_order += other.out_of_order;
        for (key, theirs) in other.keys {
            let mine = self.keys.entry(key).or_default();
            if theirs.revision > mine.revision {
                mine.revision = theirs.revision;
                mine.tag = theirs.tag;
            }
            mine.indeterminate_tags.extend(theirs.indeterminate_tags);
            mine.indeterminate_deletion |= theirs.indeterminate_deletion;
        }
    }

    /// The numbers of all written keys, in order.
    pub fn key_numbers(&self) -> Vec<u64> {
        let mut numbers: Vec<u64> = self.keys.keys().copied().collect();
        numbers.sort_unstable();
        numbers
    }

    /// Checks one key that was read back. `found` is its revision and the tag of its value, or
    /// `None` if the key does not exist. Pass `tagged` as false if values are too short for a tag:
    /// then only revisions are compared.
    pub fn check(
        &self,
        key: u64,
        found: Option<(i64, Option<u64>)>,
        tagged: bool,
        verdict: &mut Verdict,
    ) {
        let Some(known) = self.keys.get(&key) else { return };
        verdict.keys += u64::from(known.revision > 0);
        let (count, what) = match found {
            None if known.tag.is_none() || known.indeterminate_deletion => return,
            None => (&mut verdict.lost, "absent".to_owned()),
            Some((revision, _)) if revision < known.revision => {
                (&mut verdict.lost, format!("found revision {revision}"))
            }
            Some((revision, tag)) if revision == known.revision => {
                if !tagged || tag == known.tag {
                    return;
                }
                (&mut verdict.wrong, "found another value at that revision".to_owned())
            }
            Some((_, Some(tag))) if tagged && known.indeterminate_tags.contains(&tag) => return,
            // Without tags, any write with an unknown outcome may explain a newer revision.
            Some(_) if !tagged && !known.indeterminate_tags.is_empty() => return,
            Some(_) => {
                verdict.foreign += 1;
                return;
            }
        };
        *count += 1;
        if verdict.examples.len() < EXAMPLES_MAX {
            verdict.examples.push(format!(
                "key number {key}: revision {} was acknowledged, {what}",
                known.revision
            ));
        }
    }

    /// The verdict before any key is checked.
    pub fn verdict(&self) -> Verdict {
        Verdict { out_of_order: self.out_of_order, ..Verdict::default() }
    }
}

const EXAMPLES_MAX: usize = 10;

/// The result of reading everything back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The keys with an acknowledged write.
    pub keys: u64,
    pub lost: u64,
    /// Keys with a wrong value at the acknowledged revision.
    pub wrong: u64,
    /// Keys that another client has probably written.
    pub foreign: u64,
    /// Acknowledgements whose revision was not above the previous one of the same client.
    pub out_of_order: u64,
    pub examples: Vec<String>,
}

impl Verdict {
    /// Whether no acknowledged write is lost, changed or out of order.
    pub fn is_good(&self) -> bool {
        self.lost == 0 && self.wrong == 0 && self.out_of_order == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(tag: u64) -> Write {
        Write::Value { tag, keys: 1 }
    }

    fn judge(ledger: &WriteLedger, found: Option<(i64, Option<u64>)>) -> Verdict {
        let mut verdict = ledger.verdict();
        ledger.check(1, found, true, &mut verdict);
        verdict
    }

    #[test]
    fn acknowledged_writes_must_exist() {
        let mut ledger = WriteLedger::default();
        ledger.written(1, value(10), 5);
        ledger.written(1, value(11), 6);
        assert!(judge(&ledger, Some((6, Some(11)))).is_good());
        assert_eq!(judge(&ledger, None).lost, 1);
        assert_eq!(judge(&ledger, Some((5, Some(10)))).lost, 1);
        assert_eq!(judge(&ledger, Some((6, Some(10)))).wrong, 1);
        let foreign = judge(&ledger, Some((7, Some(99))));
        assert!(foreign.is_good() && foreign.foreign == 1);
    }

    #[test]
    fn a_write_without_a_response_may_or_may_not_have_happened() {
        let mut ledger = WriteLedger::default();
        ledger.written(1, value(10), 5);
        ledger.pending(1, value(11));
        for found in [(5, Some(10)), (6, Some(11))] {
            let verdict = judge(&ledger, Some(found));
            assert!(verdict.is_good() && verdict.foreign == 0);
        }
        assert_eq!(judge(&ledger, None).lost, 1);
        ledger.pending(1, Write::Deletion);
        assert!(judge(&ledger, None).is_good());
    }

    #[test]
    fn a_deletion_is_a_write_too() {
        let mut ledger = WriteLedger::default();
        ledger.written(1, value(10), 5);
        ledger.written(1, Write::Deletion, 6);
        ledger.written(1, Write::Deletion, 6);
        assert!(judge(&ledger, None).is_good());
        assert_eq!(judge(&ledger, Some((5, Some(10)))).lost, 1);
    }

    #[test]
    fn the_latest_write_wins_and_revisions_must_increase_per_client() {
        let (mut one, mut other) = (WriteLedger::default(), WriteLedger::default());
        one.written(1, value(10), 8);
        other.written(1, value(20), 7);
        other.written(2, value(21), 7);
        one.merge(other);
        assert_eq!(one.key_numbers(), [1, 2]);
        let verdict = judge(&one, Some((8, Some(10))));
        assert_eq!((verdict.lost, verdict.wrong, verdict.out_of_order), (0, 0, 1));
    }

    #[test]
    fn a_fill_is_checked_key_by_key() {
        let mut ledger = WriteLedger::default();
        ledger.written(1, Write::Value { tag: 3, keys: 2 }, 5);
        let mut verdict = ledger.verdict();
        ledger.check(1, Some((5, Some(3))), true, &mut verdict);
        ledger.check(2, None, true, &mut verdict);
        assert_eq!((verdict.keys, verdict.lost), (2, 1));
    }
}
