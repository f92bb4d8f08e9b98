//! A member must not go on once its directory is no longer the one that it has opened, as when a
//! volume is mounted late. It would acknowledge writes that its next start cannot find, and create
//! files among those of the volume.

use std::fs::{self, File, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{io, thread};

use cored_config::Config;
use cored_disk::data_dir::{DataDirectory, LOCK};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::exit::exit;
use super::restart::restart_process;
use super::signals;
use crate::logging;

/// The kernel reports mounts immediately, but not renamed directories or changed links.
const RENAME_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };

/// A path, and the device, inode and mount that it led to at startup.
struct Place {
    path: PathBuf,
    file: (u64, u64),
    mount: Option<(u32, u32, u64)>,
}

impl Place {
    fn new(path: PathBuf, file: &Metadata) -> Place {
        let mount = mount_of(&path);
        Place { path, file: (file.dev(), file.ino()), mount }
    }

    fn is_mounted_over(&self) -> bool {
        self.has_changed() && mount_of(&self.path) != self.mount
    }

    fn has_changed(&self) -> bool {
        match fs::metadata(&self.path) {
            Ok(now) => (now.dev(), now.ino()) != self.file,
            // A failing disk is reported by whatever needs it.
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }
}

/// The device and the mount ID of `path`, or of its nearest ancestor that exists. Before Linux 5.8, the
/// ID is 0.
fn mount_of(path: &Path) -> Option<(u32, u32, u64)> {
    let path = std::path::absolute(path).ok()?;
    let stat = |path| statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok();
    let found = path.ancestors().find_map(stat)?;
    Some((found.stx_dev_major, found.stx_dev_minor, found.stx_mnt_id))
}

/// Starts the thread that ends the process, without touching the directory again. With
/// `--membership auto` it restarts, which is safe whatever the directory holds now.
///
/// Otherwise only a mount ends it. Scripts for etcd move the directory of a running member, and a
/// restart at that moment could bootstrap an empty cluster.
pub(crate) fn watch(config: &Config, data_dir: &DataDirectory) -> io::Result<()> {
    let mut places = vec![Place::new(data_dir.path().join(LOCK), &data_dir.lock_metadata()?)];
    if let Ok(found) = fs::metadata(&config.wal_dir) {
        places.push(Place::new(config.wal_dir.clone(), &found));
    }
    let restarts = config.has_auto_membership;
    // If a place has changed already, its mount is not the one that the member has opened.
    let is_too_late = places.iter().any(Place::has_changed);
    let must_stop =
        if restarts || is_too_late { Place::has_changed } else { Place::is_mounted_over };
    let mounts = File::open("/proc/self/mountinfo")
        .inspect_err(|error| tracing::warn!(%error, "cannot watch the mounts without /proc"))
        .ok();
    let run = move || {
        let changed = loop {
            if let Some(changed) = places.iter().find(|place| must_stop(place)) {
                break changed.path.display();
            }
            // After an error, such as an interruption, it only looks once more.
            let timeout = restarts.then_some(&RENAME_INTERVAL);
            let mut table = mounts.as_ref().map(|file| PollFd::new(file, PollFlags::PRI));
            let _ = poll(table.as_mut_slice(), timeout);
        };
        tracing::warn!(path = %changed, "the data directory is no longer the one that this member has opened; stopping");
        if restarts && !signals::has_received() {
            let error = restart_process(None);
            tracing::warn!(%error, "exiting instead");
        }
        let error = format!("{changed} has been replaced");
        logging::fatal("exiting after a fatal error", &error, 1);
        exit(1)
    };
    thread::Builder::new().name("watch-mounts".into()).spawn(run).map(drop)
}
