//! Seeds a standby member's data directory from a snapshot of the source on first startup.
//! Afterwards, only users and roles are copied again, when they change.
//!
//! The snapshot is downloaded to an unnamed file in the data directory, so a crash leaves nothing
//! behind. If the source compacts past the snapshot's revision in the meantime, replication could
//! not resume from it, so the copy is retried.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use cored_client::{Client, ClusterIdentity, Outage, revisions, runtime, snapshot};
use cored_config::Config;
use cored_disk::backup::{Backup, etcd, native};
use cored_disk::files;
use cored_disk::restore::{Blocks, InitialState, restore};
use cored_engine::checkpoint_format;
use cored_follow::feed::Snapshot;
use cored_store::lease::LoggedLease;
use cored_store::mvcc::checkpoint::Contents;
use cored_store::standby::{SourceRecord, Standby};
use cored_store::types::Revision;
use memmap2::Mmap;

use super::error::Error;

/// Seeds `config.data_dir`, which must not contain member data, from the cluster of `client`. Blocks the
/// thread.
pub(crate) fn copy(config: &Config, client: &Client) -> Result<(), Error> {
    let runtime = runtime()?;
    let mut outage = Outage::default();
    loop {
        tracing::info!("copying the source");
        let file = match runtime.block_on(snapshot(client, &config.data_dir)) {
            // A source that has never responded is more likely to be a wrong flag.
            Err(Error::Source(error)) if error.is_outage() && client.has_met_cluster() => {
                let retry = outage.note_failure(&error.to_string());
                if retry.is_new {
                    tracing::warn!(%error, "cannot copy the source now; retrying");
                }
                std::thread::sleep(retry.delay);
                continue;
            }
            file => file?,
        };
        let is_native = checkpoint_format::Snapshot::has_magic(&file);
        let mut source = client.pin().get();
        if !is_native && source.incarnation == 0 {
            source.incarnation = ClusterIdentity::ETCD;
            client.pin().set(source);
        }
        if source.cluster_id == 0 || source.incarnation == 0 {
            return Err(Error::Unidentified);
        }
        let is_readable = |Revision(revision)| match runtime
            .block_on(client.call(&revisions::read_at(revision)))
        {
            Err(error) if error.is_compacted() => Ok(false),
            response => Ok(response.map(|_| true)?),
        };
        let result = if is_native {
            let snapshot = native::Snapshot::open(file.clone())?;
            let fill = |blocks: &mut Blocks| Ok(snapshot.copy_to(blocks)?);
            create_data_dir(config, snapshot.backup.clone(), source, is_readable, fill)
        } else {
            let snapshot = etcd::Snapshot::open(&file)?;
            if !config.drops_unsupported_data
                && let Some(what) = snapshot.unsupported()?
            {
                return Err(Error::Unsupported(what));
            }
            let fill = |blocks: &mut Blocks| Ok(snapshot.by_key()?.build(blocks)?);
            create_data_dir(config, snapshot.backup.clone(), source, is_readable, fill)
        };
        match result {
            Err(Error::Compacted) => {
                tracing::warn!("the source compacted past the snapshot; copying again");
            }
            result => {
                tracing::info!(bytes = file.len(), "copied the source");
                return result;
            }
        }
    }
}

/// Copies only users and roles.
pub(super) async fn users(client: Rc<Client>, directory: PathBuf) -> Result<Snapshot<()>, Error> {
    let file = snapshot(&client, &directory).await?;
    // Opening a snapshot reads the disk, for which the proxy on this thread must not wait.
    let read = move || {
        let backup = if checkpoint_format::Snapshot::has_magic(&file) {
            native::Snapshot::open(file.clone())?.backup
        } else {
            etcd::Snapshot::open(&file)?.backup
        };
        Ok(Snapshot { revision: backup.revision, users: backup.control.auth, file: () })
    };
    tokio::task::spawn_blocking(read).await.map_err(io::Error::from)?
}

/// Downloads and maps a snapshot of the source, without its checksum.
async fn snapshot(client: &Client, directory: &Path) -> Result<Bytes, Error> {
    let file = files::unnamed(directory)?;
    snapshot::download(client, snapshot::NATIVE, &file, |_, _| ()).await.map_err(|error| {
        match error {
            snapshot::Error::Server(error) => Error::Source(error),
            snapshot::Error::File(error) => Error::Io(error),
            snapshot::Error::Corrupt(_) => Error::Checksum,
        }
    })?;
    // SAFETY: no other process can open the file, and this one does not change it any more.
    let mapped = unsafe { Mmap::map(&file)? };
    let bytes = mapped.len() - snapshot::SHA256_BYTES;
    Ok(Bytes::from_owner(mapped).slice(..bytes))
}

/// Creates the data directory. `fill` writes the keys; `is_readable` then checks that the source
/// has not compacted the snapshot's revision.
fn create_data_dir(
    config: &Config,
    mut backup: Backup,
    source: ClusterIdentity,
    is_readable: impl FnOnce(Revision) -> Result<bool, Error>,
    fill: impl FnOnce(&mut Blocks) -> Result<Contents, Error>,
) -> Result<(), Error> {
    let at = backup.revision;
    let control = &mut backup.control;
    // The source has renewed the leases since the snapshot. They get their full TTL at takeover.
    let leases: Vec<_> = control.leases.iter().collect();
    for (lease, LoggedLease { ttl_s, .. }) in leases {
        control.leases.insert(lease, LoggedLease { ttl_s, left_s: 0 });
    }
    // The source's alarms refer to its own members.
    control.alarms = Default::default();
    let source = SourceRecord { identity: source, ..SourceRecord::default() };
    control.standby = Standby { is_active: true, source: source.into() };
    // The cluster ID follows from this, so members that begin with different copies reject each other.
    let fingerprint = getrandom::u64().expect("the operating system has random numbers");
    restore(config, InitialState::of(&backup, Some(fingerprint)), |blocks| {
        let contents = fill(blocks)?;
        if is_readable(at)? { Ok(contents) } else { Err(Error::Compacted) }
    })?;
    Ok(())
}
