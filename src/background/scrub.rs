//! The scrub, which reads the latest checkpoint's files over and over to find corruption before
//! anything needs the data. It has a thread of its own, so no build waits for it, and a member that
//! builds all the time is still scrubbed.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use cored_disk::checkpoints::latest::LatestCheckpoint;
use cored_disk::checkpoints::{FilePart, Throttle, ThrottleOverride};
use cored_store::mvcc::checkpoint::ReadError;

use super::priority::enter_background;

/// The time over which one scrub of the latest checkpoint is spread: 3.4 MB/s for 2 GiB.
const INTERVAL: Duration = Duration::from_secs(600);

/// A small checkpoint has long pauses, which must not delay the scrub of a larger successor.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Limits the scrub's reads. A large checkpoint thus takes longer: 40 minutes for 20 GB.
const BYTES_PER_S_MAX: f64 = 8e6;

/// Spawns the thread, which runs until the process exits.
pub(super) fn start(latest: LatestCheckpoint) -> io::Result<()> {
    let scrub = move || {
        enter_background();
        thread::sleep(PAUSE_MAX);
        let mut number = 0;
        loop {
            let began = Instant::now();
            let pause = check_next(&latest, &mut number).unwrap_or(PAUSE_MAX);
            thread::sleep(pause.saturating_sub(began.elapsed()));
        }
    };
    thread::Builder::new().name("scrub".to_owned()).spawn(scrub).map(drop)
}

/// Verifies the block or segment after the one with this `number`, and returns its share of the
/// time. Returns `None` if there is none. The next checkpoint replaces a corrupt file.
fn check_next(latest: &LatestCheckpoint, number: &mut usize) -> Option<Duration> {
    let checkpoint = latest.in_memory()?;
    let contents = checkpoint.contents();
    *number = (*number + 1).checked_rem(contents.file_ranges().count())?;
    let part = FilePart::all(contents).nth(*number).expect("in range");
    let bytes = part.len_bytes() as f64;
    let share = INTERVAL.mul_f64(bytes / contents.len_bytes() as f64).min(PAUSE_MAX);
    let file = Arc::clone(&checkpoint.files()[&part.file()]);
    // It would keep the blocks in memory that a build replaces meanwhile.
    drop(checkpoint);
    let mut pace = Throttle::new(ThrottleOverride::default());
    if let Err(error) = part.check_in(&*file, &mut || pace.pause(0)) {
        tracing::warn!(%error, "cannot read the checkpoint");
        if let ReadError::Corrupt(corruption) = error {
            latest.report_faulty(corruption.file);
        }
    }
    Some(share.max(Duration::from_secs_f64(bytes / BYTES_PER_S_MAX)))
}
