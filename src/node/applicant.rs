//! `--membership auto`: a member without usable data waits for a new ID instead of exiting (R18).
//!
//! ```text
//! data is corrupt, or its ID was removed ─▶ the process restarts ─┐
//! there is no data ───────────────────────────────────────────────┴▶ waits ─▶ sets old data aside
//! ```
//!
//! Its data stays as it is while it waits, so without a quorum an operator still has every choice.

use std::io;

use cored_config::Config;
use cored_disk::data_dir::{self, DataDirectory, IDENTITY};
use cored_disk::staging::{self, DataFiles, Stage};
use cored_disk::{EXIT_CORRUPT, Error, initial_cluster};
use cored_engine::lane::Contradiction;
use cored_peer::Intent;
use cored_store::cluster::Members;

use super::conditions::set_startup_step;
use super::failure::Failure;
use super::{listen, signals};

const ONLY_JOINS: &str = "it has --initial-cluster-state existing. If all members are empty, stop \
    them all and restore a backup; with the Helm chart's restore.url, delete all pods";

/// Returns what is wrong with the data, if a new ID and a new copy would end `failure`.
pub(super) fn reason_to_apply(config: &Config, failure: &Failure) -> Option<String> {
    if !config.has_auto_membership || config.force_new_cluster || signals::has_received() {
        return None;
    }
    let has_peers = config.initial_cluster.len() > 1;
    match failure {
        Failure::Disk(Error::Removed { .. }) => Some("its member was removed".to_owned()),
        Failure::Replaced { .. } => Some("its ID belongs to another data directory".to_owned()),
        Failure::Contradiction(lost @ Contradiction::Lost { .. }) => Some(lost.to_string()),
        Failure::Replaceable(corruption) => Some(corruption.to_string()),
        Failure::Disk(error) if has_peers => {
            let is_lost = match error {
                Error::LogMissing { .. } => true,
                Error::NotOurs { path, .. } => *path == config.member_dir(),
                _ => error.code() == EXIT_CORRUPT,
            };
            is_lost.then(|| error.to_string())
        }
        // That includes data that contradicts a peer's, which may be the last correct copy.
        _ => None,
    }
}

/// Whether the directory has no ID, and is not the incomplete one of a single member, which no leader
/// would ever invite.
pub(super) fn needs_id(config: &Config) -> Result<bool, Error> {
    if config.member_dir().join(IDENTITY).exists() {
        return Ok(false);
    }
    Ok(config.initial_cluster.len() > 1 || DataFiles::list(config)?.is_empty())
}

/// Waits until this member is admitted or may bootstrap, and creates its data directory. Restarts the
/// process if the files change meanwhile, as they do when a volume is mounted late.
pub(super) fn create_directory(
    config: &Config,
    unusable_data: Option<String>,
) -> Result<DataDirectory, Failure> {
    let first = initial_cluster::members(config).map_err(Error::from)?;
    let first = Members { directory_id: data_dir::random(), ..first };
    let locks = staging::lock(config)?;
    let files = DataFiles::list(config)?;
    let has_same_files = || DataFiles::list(config).is_ok_and(|now| now == files);
    let earlier_data = match unusable_data {
        Some(why) => Some(format!("it cannot use its data: {why}")),
        None if !files.is_empty() || staging::has_old_data(config) => {
            Some("its data directory or --wal-dir has files of an earlier member".to_owned())
        }
        None => None,
    };
    let intent = match earlier_data {
        Some(_) => Intent::Rejoin,
        None if config.joins => Intent::Join,
        None => Intent::Bootstrap,
    };
    let mut last_reason = String::new();
    let report = |obstacles: &[String]| {
        let reason = match &earlier_data {
            Some(why) => why.clone(),
            None if config.joins => ONLY_JOINS.to_owned(),
            None => obstacles.join(", and "),
        };
        if reason != last_reason {
            tracing::info!(reason, "waiting to be admitted");
            set_startup_step(&format!(
                "waiting for a leader that has it in its roster, because {reason}"
            ));
            last_reason = reason;
        }
        if has_same_files() { Ok(()) } else { Err(io::Error::other("the data files have changed")) }
    };
    let tls = listen::peer_tls(config)?;
    let listeners = listen::listen_for_members(config, &tls, config.initial_cluster.len())?;
    let timeouts = crate::timeouts(config);
    let found = cored_peer::await_admission(first, intent, listeners, &tls, timeouts, report);
    if !has_same_files() {
        tracing::warn!("the data files have changed; restarting to read them");
        return Err(super::restart_process(None));
    }
    let found = found.map_err(super::system("wait for admission"))?;
    drop(locks);
    let stage = Stage::begin(config)?;
    DataDirectory::open(stage.config(), || Ok::<_, Failure>(found.clone()))?;
    if let Some(old) = stage.commit()? {
        old.delete_if_space_is_short()?;
    }
    DataDirectory::open(config, || Ok(found))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_gives_up_data_that_lacks_entries_but_not_data_that_differs() {
        let config = cored_config::read(["--membership=auto".to_owned()], [], 1).expect("valid").0;
        let lost = Contradiction::Lost { lane: 0, acknowledged: 2, last: 1 };
        assert!(reason_to_apply(&config, &lost.into()).is_some());
        let differs = Contradiction::Differs { lane: 0, index: 2, term: 1, theirs: 2 };
        assert_eq!(reason_to_apply(&config, &differs.into()), None);
    }
}
