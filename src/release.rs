//! The releases of cored, and which of them introduced what members store and send. The promises that follow from this
//! are in `docs/operations.md`, section "Upgrades".
//!
//! All members of a cluster write and send only what its version allows ([`ClusterVersion`]). So everything that
//! encodes needs a release, and a record, a message or a file with other fields gets a new number, which is added to the
//! tables here. Numbers are never used again.

use std::fmt;

/// A release with formats of its own. Releases that differ only in their last number have the same formats.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Release(u16);

const V0_1: Release = Release::new(0, 1);
const V0_2: Release = Release::new(0, 2);
const V0_3: Release = Release::new(0, 3);
/// The next release, for tests.
const V0_4: Release = Release::new(0, 4);

/// For each kind of format the releases that introduced some, each with the highest number that it knows.
pub type Formats = &'static [(Release, u8)];

/// The tags of replicated records (`redo`).
pub const RECORDS: Formats = &[
    (V0_1, 10),
    (V0_2, 14),
    (V0_3, 15),
    #[cfg(any(test, feature = "sim", feature = "next-release"))]
    (V0_4, 20),
];

/// The tags of messages between members (`peer::codec`).
pub const MESSAGES: Formats = &[
    (V0_2, 12),
    #[cfg(feature = "next-release")]
    (V0_4, 13),
];

/// The tags of the requests in these messages.
pub const REQUESTS: Formats = &[(V0_2, 24)];

/// The tags of the answers in these messages.
pub const REPLIES: Formats = &[(V0_2, 13)];

/// The numbers of the errors in these answers.
pub const ERRORS: Formats = &[(V0_3, 37)];

/// The versions of a checkpoint's manifest.
pub const MANIFESTS: Formats = &[
    (V0_1, 1),
    #[cfg(any(test, feature = "sim", feature = "next-release"))]
    (V0_4, 2),
];

/// The formats of the file `identity` in a data directory. Before a member knows the version of its cluster, it writes the
/// file, so all releases that can be in the cluster must be able to read it.
pub const IDENTITIES: Formats = &[(V0_1, 1), (V0_2, 3), (V0_3, 4)];

impl Release {
    /// The release of this program.
    pub const OWN: Release = if cfg!(feature = "next-release") { V0_4 } else { V0_3 };

    /// The oldest release whose members can be in a cluster with this one. Of the previews 0.1 and 0.2, only backups
    /// are read.
    pub const OLDEST: Release = V0_3;

    /// All releases whose members can be in a cluster, in their order.
    const ALL: &'static [Release] = &[
        V0_3,
        #[cfg(any(test, feature = "sim", feature = "next-release"))]
        V0_4,
    ];

    /// The release of the member that calls this. Only in the simulation, members of several releases are in one process.
    #[cfg(not(any(test, feature = "sim")))]
    pub const fn own() -> Release {
        Release::OWN
    }

    const fn new(major: u8, minor: u8) -> Release {
        Release((major as u16) << 8 | minor as u16)
    }

    /// The release as a number that grows with each release.
    #[must_use]
    pub fn number(self) -> u16 {
        self.0
    }

    /// The release with this number. It may be a later one than this program.
    #[must_use]
    pub fn from_number(number: u16) -> Release {
        Release(number)
    }

    /// The release before this one, to which a cluster can go back.
    #[must_use]
    pub fn previous(self) -> Option<Release> {
        Release::ALL.iter().rev().find(|release| **release < self).copied()
    }

    /// Whether members of this release know format `number`.
    #[must_use]
    pub fn knows(self, formats: Formats, number: u8) -> bool {
        number <= self.newest(formats)
    }

    /// The newest format that members of this release know. 0 if there is none.
    #[must_use]
    pub const fn newest(self, formats: Formats) -> u8 {
        let (mut at, mut newest) = (0, 0);
        while at < formats.len() && formats[at].0.0 <= self.0 {
            newest = formats[at].1;
            at += 1;
        }
        newest
    }

    /// Called after something was encoded that begins with `tag`, for members of this release.
    ///
    /// # Panics
    /// If they do not know it. It is better that this process ends than that others take its records for damage.
    pub fn check(self, formats: Formats, tag: u8) {
        assert!(self.knows(formats, tag), "members of release {self} do not know tag {tag}");
    }
}

/// That of data that names no release.
impl Default for Release {
    fn default() -> Release {
        V0_3
    }
}

/// For example `0.3`.
impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0 >> 8, self.0 & 0xff)
    }
}

/// The version of a cluster: all members write and send only what this release knows. It rises when all members know a
/// newer one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClusterVersion {
    /// The release.
    pub release: Release,
    /// Whether the cluster goes back to this release, and how far it is.
    pub downgrade: Downgrade,
}

/// A downgrade keeps the version of a cluster from rising again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Downgrade {
    /// There is none.
    #[default]
    No,
    /// The cores that have this state write only the older formats.
    Begun,
    /// All records after this state have the older formats. So a member can be replaced by one of the older release as
    /// soon as it has made a checkpoint.
    Written,
}

/// Members of several releases in one thread.
#[cfg(any(test, feature = "sim"))]
mod simulated {
    use std::cell::Cell;

    use super::Release;

    thread_local!(static OWN: Cell<Release> = const { Cell::new(Release::OWN) });

    impl Release {
        /// The next release. It has a record and a checkpoint with other fields.
        pub(crate) const NEXT: Release = super::V0_4;

        /// The release of the member whose code runs.
        pub(crate) fn own() -> Release {
            OWN.get()
        }

        /// Runs the code of a member of this release.
        pub(crate) fn run<T>(self, code: impl FnOnce() -> T) -> T {
            let before = OWN.replace(self);
            let result = code();
            OWN.set(before);
            result
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_release_of_this_program_is_in_the_table() {
        let own = Release::OWN;
        #[cfg(not(feature = "next-release"))]
        assert!(crate::config::VERSION.starts_with(&format!("{own}.")), "{own}");
        assert_eq!(Release::from_number(own.number()), own);
        assert!(Release::ALL.is_sorted() && Release::ALL.contains(&Release::OLDEST));
    }

    #[test]
    fn a_release_knows_its_formats_and_older_ones() {
        assert_eq!((V0_1.newest(RECORDS), V0_2.newest(RECORDS)), (10, 14));
        assert_eq!((V0_1.newest(MESSAGES), V0_2.newest(MANIFESTS)), (0, 1));
        assert!(V0_2.knows(RECORDS, 14) && !V0_2.knows(RECORDS, 15) && !V0_1.knows(RECORDS, 11));
    }

    #[test]
    #[should_panic(expected = "members of release 0.1 do not know tag 11")]
    fn nothing_is_written_that_members_do_not_know() {
        V0_1.check(RECORDS, 11);
    }
}
