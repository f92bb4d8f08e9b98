//! Fault injection for the simulated disk: fault kinds and their probabilities.

use std::io;

use cored_random::Random;

/// The ways in which an operation can fail. A fault that does not apply to an operation, such as
/// `Short` to a sync, makes that operation fail with EIO.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Fails on submission with EIO. Nothing is written.
    Rejected,
    /// Completes with EIO. Any subset of a write's sectors may have been written.
    Failed,
    /// Completes with ENOSPC. A prefix of a write may have been written.
    Full,
    /// A write stores only a prefix, and reports that prefix's length.
    Short,
    /// A write reports success but writes nothing.
    Lost,
    /// A write reports success but writes to another place.
    Misdirected,
    /// A write or a read reports success, but one bit of its data is flipped.
    Flipped,
}

impl Fault {
    pub const ALL: [Fault; 7] = [
        Fault::Rejected,
        Fault::Failed,
        Fault::Full,
        Fault::Short,
        Fault::Lost,
        Fault::Misdirected,
        Fault::Flipped,
    ];

    /// Whether the disk reports the fault to the log. Tests accept the loss of acknowledged records
    /// only after a fault that is not reported.
    pub fn is_reported(self) -> bool {
        !matches!(self, Fault::Lost | Fault::Misdirected | Fault::Flipped)
    }

    pub(super) fn error(self) -> io::Error {
        io::Error::from_raw_os_error(match self {
            Fault::Full => libc::ENOSPC,
            _ => libc::EIO,
        })
    }
}

/// The probability of each fault, in millionths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultRates {
    pub rejected: u32,
    pub failed: u32,
    pub full: u32,
    pub short: u32,
    pub lost: u32,
    pub misdirected: u32,
    pub flipped: u32,
}

impl FaultRates {
    pub(super) fn draw(&self, random: &mut Random) -> Option<Fault> {
        let odds = [
            self.rejected,
            self.failed,
            self.full,
            self.short,
            self.lost,
            self.misdirected,
            self.flipped,
        ];
        if odds == [0; 7] {
            return None;
        }
        let mut drawn = random.below(1_000_000);
        for (odds, fault) in odds.into_iter().zip(Fault::ALL) {
            match drawn.checked_sub(u64::from(odds)) {
                None => return Some(fault),
                Some(rest) => drawn = rest,
            }
        }
        None
    }
}
