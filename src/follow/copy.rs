//! At the first start of a member: makes its data directory from a snapshot of the source. Later, only the users and roles
//! are copied again if they have changed.
//!
//! The snapshot is a file without a name in the data directory, so nothing is left of it after a crash. If the source
//! compacts the revisions after the snapshot meanwhile, the member could not follow it, and copies again.

use std::io;
use std::path::Path;
use std::sync::Arc;

use memmap2::Mmap;
use tokio::runtime::{self, LocalOptions, LocalRuntime};

use super::Error;
use super::leases::is_readable;
use crate::auth::Store;
use crate::backup::{Backup, etcd, own};
use crate::checkpoint;
use crate::client::{Client, Settings, snapshot};
use crate::config::Config;
use crate::keys::Revision;
use crate::lease::Logged;
use crate::mvcc::base::{BlockRef, Image};
use crate::mvcc::build::{Builder, Sink as _};
use crate::redo::{Control, FOLLOWS};
use crate::storage::files;
use crate::storage::restore::{Beginning, Blocks, restore};

/// Fills the data directory `config.data_dir`, which must have no member's data. Blocks the thread.
///
/// # Errors
/// [`Error`]
pub fn copy(config: &Config, settings: Settings) -> Result<(), Error> {
    let runtime = runtime()?;
    let client = Client::new(settings);
    loop {
        tracing::info!("copying the source; this member serves when it has all of it");
        let (mapped, bytes) = snapshot(&runtime, &client, &config.data_dir)?;
        let is_readable = |Revision(revision)| runtime.block_on(is_readable(&client, revision));
        let made = match checkpoint::Snapshot::is_one(mapped.bytes()) {
            true => of_cored(config, &own::Snapshot::open(Arc::new(mapped), bytes)?, is_readable),
            false => of_etcd(config, &etcd::Snapshot::open(&mapped.bytes()[..bytes])?, is_readable),
        };
        match made {
            Err(Error::Compacted) => {
                tracing::warn!("the source has compacted later revisions meanwhile");
            }
            made => {
                tracing::info!(bytes, "copied the source");
                return made;
            }
        }
    }
}

/// Copies only users and roles. Blocks the thread.
pub(super) fn users(settings: Settings, directory: &Path) -> Result<Arc<Store>, Error> {
    let (mapped, bytes) = snapshot(&runtime()?, &Client::new(settings), directory)?;
    let backup = match checkpoint::Snapshot::is_one(mapped.bytes()) {
        true => own::Snapshot::open(Arc::new(mapped), bytes)?.backup,
        false => etcd::Snapshot::open(&mapped.bytes()[..bytes])?.backup,
    };
    Ok(backup.control.auth)
}

fn runtime() -> io::Result<LocalRuntime> {
    runtime::Builder::new_current_thread().enable_all().build_local(LocalOptions::default())
}

/// Reads a snapshot of the source. Returns it with its length without the checksum.
fn snapshot(
    runtime: &LocalRuntime,
    client: &Client,
    directory: &Path,
) -> Result<(Map, usize), Error> {
    let file = files::unnamed(directory)?;
    runtime.block_on(snapshot::download(client, snapshot::Format::Native, &file)).map_err(
        |error| match error {
            snapshot::Error::Server(error) => Error::Source(error),
            snapshot::Error::File(error) => Error::Io(error),
            snapshot::Error::Damaged(_) => {
                Error::Refused("the snapshot of the source has a wrong checksum".into())
            }
        },
    )?;
    // SAFETY: no other process can open the file, and this one does not change it any more.
    let mapped = unsafe { Mmap::map(&file)? };
    let bytes = mapped.len() - snapshot::SHA256_BYTES;
    Ok((Map(mapped), bytes))
}

fn of_etcd(
    config: &Config,
    snapshot: &etcd::Snapshot<'_>,
    is_readable: impl FnOnce(Revision) -> Result<bool, Error>,
) -> Result<(), Error> {
    make(config, &snapshot.backup, is_readable, |blocks| {
        let mut by_key = snapshot.by_key()?;
        let mut builder = Builder::new(blocks, snapshot.backup.control.compacted);
        let mut versions = Vec::new();
        while let Some(key) = by_key.next_into(&mut versions) {
            builder.add(key, &versions)?;
        }
        Ok(builder.finish()?)
    })
}

fn of_cored(
    config: &Config,
    snapshot: &own::Snapshot,
    is_readable: impl FnOnce(Revision) -> Result<bool, Error>,
) -> Result<(), Error> {
    make(config, &snapshot.backup, is_readable, |blocks| {
        let mut rows = Vec::new();
        for block in snapshot.blocks() {
            let (mut row, bytes) = block?;
            (row.file, row.offset) = blocks.block(bytes)?;
            rows.push(row);
        }
        Ok(rows)
    })
}

/// Makes the data directory. `fill` writes the keys. Then `is_readable` tells whether the source still has the revision.
fn make(
    config: &Config,
    backup: &Backup,
    is_readable: impl FnOnce(Revision) -> Result<bool, Error>,
    fill: impl FnOnce(&mut Blocks) -> Result<Vec<BlockRef>, Error>,
) -> Result<(), Error> {
    let Backup { revision: at, mut control } = backup.clone();
    // The source has renewed them since. They get their whole time to live when this cluster takes over.
    let leases: Vec<_> = control.leases.iter().collect();
    for (lease, Logged { ttl_s, .. }) in leases {
        control.leases.insert(lease, Logged { ttl_s, left_s: 0 });
    }
    // Those of the source are about its own members.
    control.alarms = Default::default();
    control.change(&Control::Alarm { member: 0, alarm: FOLLOWS, on: true });
    let compacted = control.compacted;
    let records = Backup { revision: at, control }.records();
    let beginning = Beginning { at, compacted, control: records, mark: None };
    restore(config, beginning, |blocks| {
        let rows = fill(blocks)?;
        if is_readable(at)? { Ok(rows) } else { Err(Error::Compacted) }
    })?;
    Ok(())
}

/// The mapped file.
struct Map(Mmap);

impl Image for Map {
    fn bytes(&self) -> &[u8] {
        &self.0
    }
}
