//! `coredctl follow reseed`: replaces a standby by a new one, on the same members.
//!
//! ```text
//! write the marker ─▶ restart ─▶ wait until no other member runs the old cluster ─▶ delete the data
//!                  ─▶ start as on the first day ─▶ remove the marker
//! ```
//!
//! The marker holds the old cluster ID and the members, so every step can be repeated after a crash.
//! The new cluster's ID derives from the old one, so a member that missed the command cannot join it.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs, io, thread};

use cored_client::{Client, Settings};
use cored_config::Config;
use cored_disk::Error;
use cored_disk::data_dir::{self, read_identity};
use cored_disk::file_system::{FileSystem as _, OsFileSystem};
use cored_proto::etcdserverpb::{AlarmRequest, AuthUserListRequest};
use cored_store::standby::is_fence_of;

use crate::node::{Failure, bootstrap};

/// The interval at which a member checks whether the others have restarted too.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the reseeding of a running member.
pub(super) struct Reseeder {
    pub(super) config: Config,
    pub(super) source: Settings,
    pub(super) cluster: u64,
    pub(super) restart: Box<dyn Fn() + Send + Sync>,
}

impl fmt::Debug for Reseeder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reseeder").finish_non_exhaustive()
    }
}

impl Reseeder {
    /// `members` has the form of `--initial-cluster`. Blocks the thread.
    pub(super) fn start(&self, members: &str) -> Result<(), String> {
        let text = format!("{:x} {members}", self.cluster);
        let (_, config) =
            parse(&text, &self.config).ok_or("the members are invalid, or lack this one")?;
        cored_disk::initial_cluster::members(&config).map_err(|error| error.to_string())?;
        self.check_source()?;
        let path = marker(&config);
        let written = OsFileSystem.replace(&path, &path.with_extension("new"), text.as_bytes());
        written.map_err(|error| format!("{}: {error}", path.display()))?;
        (self.restart)();
        Ok(())
    }

    fn check_source(&self) -> Result<(), String> {
        let runtime = cored_client::runtime().map_err(|error| error.to_string())?;
        let source = Client::new(self.source.clone());
        // A snapshot needs the root role, as does listing the users. That the source serves reads,
        // which `coredctl` has checked, does not prove it.
        if let Err(error) = runtime.block_on(source.call(&AuthUserListRequest {}))
            && error.is_rejection()
        {
            return Err(format!("--follow-user needs the root role to copy the source: {error}"));
        }
        // This member may be cut off, and have missed the takeover.
        let alarms = runtime.block_on(source.call(&AlarmRequest::default()));
        let alarms =
            alarms.map_err(|error| format!("the source does not respond: {error}"))?.alarms;
        if alarms.iter().any(|alarm| is_fence_of(alarm, self.cluster)) {
            return Err(
                "this cluster has stopped the source's writes, and may have taken over".into()
            );
        }
        Ok(())
    }
}

fn marker(config: &Config) -> PathBuf {
    config.data_dir.join("reseed")
}

/// Returns a marker's cluster ID, and the settings for the new cluster.
fn parse(marker: &str, config: &Config) -> Option<(u64, Config)> {
    let (cluster, members) = marker.split_once(' ')?;
    let initial_cluster = Config::parse_cluster(members).ok()?;
    let (_, own_urls) = initial_cluster.iter().find(|(name, _)| *name == config.name)?;
    let config = Config {
        advertise_peer_urls: own_urls.clone(),
        initial_cluster,
        cluster_token: format!("reseeded-{cluster}"),
        discovery: None,
        joins: false,
        force_new_cluster: false,
        ..config.clone()
    };
    Some((u64::from_str_radix(cluster, 16).ok()?, config))
}

/// If this member is being reseeded, deletes its old data and returns the settings for the new cluster.
pub(crate) fn prepare(config: Config) -> Result<Config, Failure> {
    let path = marker(&config);
    if config.follow.is_none() || !path.exists() {
        return Ok(config);
    }
    let text = fs::read_to_string(&path).map_err(Error::directory(&path))?;
    let (old, config) = parse(&text, &config)
        .ok_or(io::ErrorKind::InvalidData.into())
        .map_err(Error::directory(&path))?;
    let member = config.member_dir();
    let _lock = data_dir::lock(&member)?;
    if read_identity(&OsFileSystem, &member)?.is_none_or(|identity| identity.cluster == old) {
        tracing::warn!("reseeding: this member deletes its data once all others have stopped too");
        while matches!(bootstrap::begin(&config), Err(bootstrap::Error::OtherCluster(id)) if id == old)
        {
            thread::sleep(POLL_INTERVAL);
        }
        // A `--wal-dir` of its own may have other files.
        let is_log = |name: &str| [".wal", ".spare", ".new"].iter().any(|it| name.ends_with(it));
        remove_in(&config.wal_dir, is_log).map_err(Error::directory(&config.wal_dir))?;
        let is_data =
            |name: &str| [cored_disk::checkpoints::DIRECTORY, data_dir::IDENTITY].contains(&name);
        remove_in(&member, is_data).map_err(Error::directory(&member))?;
    }
    Ok(config)
}

/// Called once this member has data, from which it starts in the future.
pub(crate) fn finish(config: &Config) -> Result<(), Failure> {
    if !marker(config).exists() {
        return Ok(());
    }
    let removed = remove_in(&config.data_dir, |name| name == "reseed");
    Ok(removed.map_err(Error::directory(&marker(config)))?)
}

/// Durably removes the selected files and directories in `directory`.
fn remove_in(directory: &Path, is_selected: impl Fn(&str) -> bool) -> io::Result<()> {
    for name in OsFileSystem.list(directory)?.iter().filter(|name| is_selected(name)) {
        let path = directory.join(name);
        if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
    }
    OsFileSystem.sync_directory(directory)
}
