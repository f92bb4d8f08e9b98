//! Format versions: which cored release introduced each on-disk and wire format. The resulting
//! compatibility guarantees are in `docs/operations/upgrades.md`.
//!
//! Members write and send only what the [`ClusterVersion`] allows, so the encoders of records and
//! messages take a release. A record, message or file whose fields change gets a new tag or version
//! number, which is added to the tables here. Numbers are never reused.

use std::cell::Cell;
use std::fmt;

thread_local!(static RUNNING: Cell<Release> = const { Cell::new(Release::OWN) });

/// A major version (high byte) and a minor version (low byte). Patch releases share the same
/// formats.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Release(u16);

const V0_7: Release = Release::new(0, 7);
const V0_8: Release = Release::new(0, 8);
const V0_9: Release = Release::new(0, 9);

/// The history of one kind of format, from [`Release::OLDEST`] on: each release that extended it,
/// paired with the highest tag or version number that the release can read.
pub type Formats = &'static [(Release, u8)];

/// The tags of log records: writes, control records and memberships (the module `redo`).
pub const RECORDS: Formats = &[(V0_7, 26), (V0_8, 27), (V0_9, 28)];

/// Peer message tags (the engine's `codec`).
pub const MESSAGES: Formats = &[(V0_7, 16), (V0_8, 17)];

/// Request tags in peer messages.
pub const REQUESTS: Formats = &[(V0_7, 29), (V0_9, 30)];

/// Reply tags in peer messages.
pub const REPLIES: Formats = &[(V0_7, 13)];

/// Error codes in peer replies.
pub const ERRORS: Formats = &[(V0_7, 40)];

/// Versions of the checkpoint manifest.
pub const MANIFESTS: Formats = &[(V0_7, 4), (V0_8, 5)];

/// Versions of the data directory's `identity` file. A member writes this file before it knows the
/// cluster version, so every release that can be in the cluster must be able to read it.
pub const IDENTITIES: Formats = &[(V0_7, 5)];

impl Release {
    pub const OWN: Release = V0_9;

    /// The only other release whose members can be in a cluster with members of this release, and
    /// the one to which a cluster can downgrade.
    pub const PREVIOUS: Release = V0_8;

    /// The oldest release whose formats this release writes, which it does at any lower cluster version
    /// too. It limits neither the peers nor the data: `cored_disk` converts the files of all earlier
    /// releases, and their records are still valid. A cluster that starts on such data keeps its
    /// cluster version until all its members are running.
    pub const OLDEST: Release = V0_7;

    /// The release whose formats this thread accepts: [`Release::OWN`], except inside
    /// [`Release::run`].
    pub fn own() -> Release {
        RUNNING.get()
    }

    /// Runs `code` as if this binary were of release `self`. Tests use this to run a cluster of
    /// mixed releases in one thread.
    pub fn run<T>(self, code: impl FnOnce() -> T) -> T {
        let before = RUNNING.replace(self);
        let result = code();
        RUNNING.set(before);
        result
    }

    const fn new(major: u8, minor: u8) -> Release {
        Release((major as u16) << 8 | minor as u16)
    }

    /// A number that increases with each release.
    pub fn number(self) -> u16 {
        self.0
    }

    /// The inverse of [`Release::number`]. The result may be newer than this binary.
    pub fn from_number(number: u16) -> Release {
        Release(number)
    }

    /// Whether the tag or version `number` of this kind of format may be used with this release as
    /// the cluster version. The formats of [`Release::OLDEST`] always may.
    pub fn knows(self, formats: Formats, number: u8) -> bool {
        number <= self.max(Release::OLDEST).latest(formats)
    }

    /// Whether this release knows the record and the message with which voters agree on a quota.
    pub fn has_cluster_quota(self) -> bool {
        self >= V0_8
    }

    /// Whether this release knows the record and the request that say whether an archiver is expected.
    pub fn has_archiver_record(self) -> bool {
        self >= V0_9
    }

    /// False for the [placeholder](Release::default), and for a version of old data or an old log.
    pub fn is_supported(self) -> bool {
        self >= Release::OLDEST
    }

    /// The highest tag or version number in `formats` that this release knows, or 0 if there is
    /// none.
    pub const fn latest(self, formats: Formats) -> u8 {
        let mut latest = 0;
        // A `const fn` cannot use `for`.
        let mut rest = formats;
        while let [(release, number), later @ ..] = rest
            && release.0 <= self.0
        {
            latest = *number;
            rest = later;
        }
        latest
    }

    /// Asserts that this release knows `tag`, which was just encoded. Crashing here is better than
    /// having other members mistake the data for corruption.
    pub fn check(self, formats: Formats, tag: u8) {
        assert!(self.knows(formats, tag), "members of release {self} do not know tag {tag}");
    }
}

/// The default is the cluster version of a cluster that has not logged one yet. All releases must
/// agree on this value, so it does not rise with [`Release::OLDEST`]. Although it is older than
/// `OLDEST`, members then write the formats of `OLDEST`, which every member can read.
impl Default for Release {
    fn default() -> Release {
        Release::new(0, 3)
    }
}

/// For example `0.3`.
impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0 >> 8, self.0 & 0xff)
    }
}

/// The cluster version: members write and send only formats that this release knows, or that
/// [`Release::OLDEST`] knows if that is newer. It advances once all members support a newer
/// release.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClusterVersion {
    pub release: Release,
    pub downgrade: Downgrade,
}

impl ClusterVersion {
    /// Whether the records that follow this version may have formats that [`Release::PREVIOUS`] cannot
    /// read.
    pub fn may_have_newer_records(self) -> bool {
        self.release > Release::PREVIOUS || self.downgrade == Downgrade::Begun
    }
}

/// The progress of a downgrade. While one is active, the cluster version does not advance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Downgrade {
    #[default]
    No,
    /// The downgrade has begun. Each core writes only the older formats once it has seen this
    /// state, but other cores may still be writing the newer ones.
    Begun,
    /// All cores have switched, so every record after this point uses the older formats. A member
    /// can restart with the older release once it has written a checkpoint.
    Written,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_binarys_release_is_in_the_table() {
        let own = Release::OWN;
        assert!(env!("CARGO_PKG_VERSION").starts_with(&format!("{own}.")), "{own}");
        assert_eq!(Release::from_number(own.number()), own);
        assert!(Release::OLDEST <= Release::PREVIOUS && Release::PREVIOUS < own);
    }

    #[test]
    fn a_release_knows_its_formats_and_older_ones() {
        let extended: Formats = &[(V0_7, 3), (V0_8, 5)];
        assert_eq!([Release::default(), V0_7, V0_8].map(|it| it.latest(extended)), [0, 3, 5]);
        assert!(V0_8.knows(extended, 5) && !V0_7.knows(extended, 4));
        assert!(V0_7.knows(RECORDS, 26) && !V0_7.knows(RECORDS, 27));
        assert!(Release::default().knows(RECORDS, 26) && !Release::default().knows(RECORDS, 27));
    }

    #[test]
    #[should_panic(expected = "members of release 0.7 do not know tag 27")]
    fn writing_an_unknown_tag_panics() {
        V0_7.check(RECORDS, 27);
    }
}
