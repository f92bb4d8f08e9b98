//! `snapshot restore --bootstrap`: starts a cluster from a backup, with the same command before each
//! start of each member.
//!
//! Only the first member restores, so the members cannot disagree on the end of a growing archive.
//! It starts alone, with the others in its roster. Like an empty member, it must first hear from all
//! of them that there is no cluster (R18), and must not be dialed by any other member. If there is a
//! cluster, it starts empty and waits to be admitted.
//!
//! The members must have `--initial-cluster-state existing`. Otherwise they would bootstrap an empty
//! cluster if they all lost their data between two runs of this command.

use std::net::{Ipv4Addr, Ipv6Addr, TcpListener};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use cored_config::Config;
use cored_config::tls::Tls;
use cored_disk::data_dir::LOCK;
use cored_disk::restore::RestoredIds;
use cored_disk::staging::{self, DataFiles, Stage};
use cored_disk::{Error, initial_cluster};
use cored_engine::timeouts::Timeouts;
use cored_peer::Obstacle;
use cored_proto::etcdserverpb::Member;

use crate::archive::RestorePoint;
use crate::failure::Failure;
use crate::file::BackupFile;
use crate::flags::Context;
use crate::restore::{self, Options};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns `None` if this member must restore. Waits, without a timeout, until that is known.
pub fn reason_to_skip(config: &Config, context: &Context) -> Result<Option<String>, Failure> {
    let members = initial_cluster::members(config).map_err(Error::from)?;
    if has_data(config)? {
        return Ok(Some("this member has data".to_owned()));
    }
    let first = config.initial_cluster.iter().map(|(name, _)| name).min();
    if let Some(first) = first.filter(|first| **first != config.name) {
        return Ok(Some(format!("that is up to {first}")));
    }
    let mut tls = Tls::default();
    if let Some(files) = context.settings()?.tls {
        tls.pair = files.pair;
        tls.trusted_ca_file = files.trusted_ca_file;
    }
    let mut shown = String::new();
    let mut has_listened = false;
    loop {
        let obstacles = cored_peer::find_obstacles(&members, &tls);
        let mut texts = Vec::new();
        for (obstacle, text) in obstacles {
            if obstacle == Obstacle::HasCluster {
                return Ok(Some(text));
            }
            texts.push(text);
        }
        if texts.is_empty() {
            if has_listened {
                return Ok(None);
            }
            if let Some(reason) = listen_for_members(config)? {
                return Ok(Some(reason));
            }
            // Ask again, because the others may have been dialed meanwhile.
            has_listened = true;
            continue;
        }
        has_listened = false;
        if texts.join(", and ") != shown {
            shown = texts.join(", and ");
            eprintln!("Waiting: {shown}.");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Listens at the peer ports for as long as a member does before it bootstraps, and describes the
/// first connection. Members that were added later are not in the flags, but they dial this one. The
/// others in the flags dial nobody while they are empty.
fn listen_for_members(config: &Config) -> Result<Option<String>, Failure> {
    let mut urls = config.advertise_peer_urls.clone();
    urls.sort_by_key(|url| url.port);
    urls.dedup_by_key(|url| url.port);
    let mut listeners = Vec::new();
    for url in urls {
        // An advertised address need not be local. It is bound only if the port is shared with
        // other members on this machine.
        let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, url.port))
            .or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, url.port)))
            .or_else(|_| TcpListener::bind((url.host.as_str(), url.port)))
            .map_err(|error| Failure::Rejected(format!("cannot listen at {url}: {error}")))?;
        listener.set_nonblocking(true)?;
        listeners.push(listener);
    }
    // The kernel queues the connections.
    std::thread::sleep(Duration::from_millis(Timeouts::default().bootstrap_ms));
    for listener in listeners {
        match listener.accept() {
            Ok((_, from)) => {
                let from = from.ip().to_canonical();
                return Ok(Some(format!("{from} has dialed this member, so a cluster may exist")));
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

fn has_data(config: &Config) -> Result<bool, Failure> {
    let path = config.member_dir();
    if staging::is_interrupted(config) {
        return Ok(!DataFiles::list(config)?.is_empty() || staging::has_old_data(config));
    }
    has_content(&path).map_err(Failure::file(&path))
}

/// Whether there is anything but directories, empty files and the lock, which a member creates while
/// it waits for admission. Unknown files count too, such as etcd's.
fn has_content(path: &Path) -> io::Result<bool> {
    let metadata = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        found => found?,
    };
    if !metadata.is_dir() {
        return Ok(metadata.len() > 0 && !path.ends_with(LOCK));
    }
    for entry in fs::read_dir(path)? {
        if has_content(&entry?.path())? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The wait can be long, and a volume may have been mounted meanwhile.
pub fn begin(config: &Config) -> Result<Stage, Failure> {
    if has_data(config)? {
        let path = config.member_dir();
        let text = format!("{} has data now, so nothing is restored", path.display());
        return Err(Failure::Rejected(text));
    }
    Ok(Stage::begin(config)?)
}

/// Restores a cluster of this member alone. `config` is that of a [`Stage`].
pub fn restore(
    file: &BackupFile,
    point: Option<&RestorePoint>,
    config: &Config,
    options: &Options,
) -> Result<RestoredIds, Failure> {
    let members = initial_cluster::members(config).map_err(Error::from)?.configuration.members;
    let roster = members.into_iter().map(|member| Member { id: 0, ..member }).collect();
    let mut alone = config.clone();
    alone.initial_cluster.retain(|(name, _)| *name == config.name);
    restore::restore(file, point, &alone, &Options { roster, ..options.clone() })
}
