//! A member must not go on once its directory is no longer the one that it has opened, as when a
//! volume is mounted late. It would acknowledge writes that its next start cannot find, and create
//! files among those of the volume.

use std::fs::{self, File, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::{io, thread};

use cored_config::Config;
use cored_disk::data_dir::{DataDirectory, LOCK};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{logging, signals};

/// The kernel reports mounts immediately, but not renamed directories or changed links.
const RENAME_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };

/// A path, and the device and inode that it led to at startup.
struct Place {
    path: PathBuf,
    file: (u64, u64),
}

impl Place {
    fn new(path: PathBuf, file: &Metadata) -> Place {
        Place { path, file: (file.dev(), file.ino()) }
    }

    fn has_changed(&self) -> bool {
        match fs::metadata(&self.path) {
            Ok(now) => (now.dev(), now.ino()) != self.file,
            // A failing disk is reported by whatever needs it.
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }
}

/// Starts the thread that ends the process, without touching the directory again. With
/// `--membership auto` it restarts, which is safe whatever the directory holds now.
///
/// Otherwise only a mount ends it. Scripts for etcd move the directory of a running member, and a
/// restart at that moment could bootstrap an empty cluster.
pub(super) fn watch(config: &Config, data_dir: &DataDirectory) -> io::Result<()> {
    let mut places = vec![Place::new(data_dir.path().join(LOCK), &data_dir.lock_metadata()?)];
    if let Ok(found) = fs::metadata(&config.wal_dir) {
        places.push(Place::new(config.wal_dir.clone(), &found));
    }
    let restarts = config.has_auto_membership;
    let mounts = File::open("/proc/self/mountinfo")
        .inspect_err(|error| tracing::warn!(%error, "cannot watch the mounts without /proc"))
        .ok();
    let run = move || {
        let changed = loop {
            if let Some(changed) = places.iter().find(|place| place.has_changed()) {
                break changed.path.display();
            }
            // After an error, such as an interruption, it only looks once more.
            let timeout = restarts.then_some(&RENAME_INTERVAL);
            let mut table = mounts.as_ref().map(|file| PollFd::new(file, PollFlags::PRI));
            let _ = poll(table.as_mut_slice(), timeout);
        };
        tracing::warn!(path = %changed, "the data directory is no longer the one that this member has opened; stopping");
        if restarts && !signals::has_received() {
            let error = super::restart_process(None);
            tracing::warn!(%error, "exiting instead");
        }
        logging::finish();
        signal_hook::low_level::exit(1)
    };
    thread::Builder::new().name("watch-mounts".into()).spawn(run).map(drop)
}
