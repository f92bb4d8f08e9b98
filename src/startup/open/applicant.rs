//! `--membership auto`: a member without usable data waits for an ID, from a leader or from
//! `coredctl cluster init` (R18).
//!
//! ```text
//! data is corrupt, or its ID was removed ─▶ the process restarts ─┐
//! there is no data ───────────────────────────────────────────────┴▶ waits ─▶ sets old data aside
//! ```
//!
//! Its data stays as it is while it waits, so without a quorum an operator still has every choice.

use std::io;
use std::time::Duration;

use cored_config::Config;
use cored_disk::data_dir::{self, DataDirectory, IDENTITY};
use cored_disk::staging::{self, DataFiles, Stage};
use cored_disk::{EXIT_CORRUPT, Error, initial_cluster, upload};
use cored_engine::lane::Contradiction;
use cored_peer::{
    Applicant, ApplicantPort, InitAction, InitData, InitError, InitReply, InitRequest,
};
use cored_store::cluster::Members;

use crate::cluster::peers;
use crate::failure::{Failure, system};
use crate::monitoring::conditions::startup::set_startup_step;
use crate::process::restart::restart_process;
use crate::process::signals;
use crate::startup::listen;
use crate::tls;

const IS_EMPTY: &str =
    "it is empty. If all members are, `coredctl cluster init` creates the cluster";
const WAS_INTERRUPTED: &str = "a restore or a copy into its directory was interrupted. Repeat that, \
                               because `coredctl cluster init` takes this member for an empty one";

/// How often a waiting member looks at its files, and at whether it is admitted.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns what is wrong with the data, if a new ID and a new copy would end `failure`.
pub(crate) fn reason_to_apply(config: &Config, failure: &Failure) -> Option<String> {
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

/// Tells the member's directory from one that takes its place. A restart passes it on before the reason
/// why the data is unusable, because a volume can be mounted during that restart.
pub(crate) fn directory_id(config: &Config) -> Option<String> {
    let (device, inode) = staging::file_id(&config.member_dir()).ok()?;
    Some(format!("{device}:{inode}"))
}

/// Whether the directory has no ID, and is not the incomplete one of a single member, which no leader
/// would ever invite.
pub(super) fn needs_id(config: &Config) -> Result<bool, Error> {
    if config.member_dir().join(IDENTITY).exists() {
        return Ok(false);
    }
    Ok(config.initial_cluster.len() > 1 || DataFiles::list(config)?.is_empty())
}

/// Whether this member has joined a cluster that `cluster init` has restored, and has yet to copy the
/// data. Otherwise two such members could elect a leader with an empty store.
pub(crate) fn lacks_restored_data(
    config: &Config,
    data_dir: &DataDirectory,
) -> Result<bool, Error> {
    let is_founder = data_dir.identity().configuration.version == 0;
    if !config.has_auto_membership || !is_founder || data_dir.has_data() {
        return Ok(false);
    }
    Ok(data_dir.identity().cluster != initial_cluster::members(config)?.cluster_id)
}

/// A place in a cluster.
enum Offer {
    /// From a leader, with its cluster's lane count.
    Admission(Members, u16),
    Init(Box<InitRequest>, InitAction),
}

impl Offer {
    fn reply(&mut self, outcome: &InitReply) {
        if let Offer::Init(request, _) = self {
            reply(request, outcome);
        }
    }
}

/// Waits for a place in a cluster, and creates the data directory. Restarts the process if the files
/// change meanwhile, as they do when a volume is mounted late.
pub(super) fn create_directory(
    config: &Config,
    unusable_data: Option<String>,
) -> Result<DataDirectory, Failure> {
    let first = initial_cluster::members(config).map_err(Error::from)?;
    let first = Members { directory_id: data_dir::random(), ..first };
    let mut locks = staging::lock(config)?;
    let files = DataFiles::list(config)?;
    let earlier_data = match unusable_data.as_deref().and_then(|it| it.split_once(' ')) {
        Some((judged, _)) if directory_id(config).as_deref() != Some(judged) => {
            return Err(restart_to_read());
        }
        Some((_, why)) => Some(format!("it cannot use its data: {why}")),
        None if !files.is_empty() || staging::has_old_data(config) => {
            Some("its data directory or --wal-dir has files of an earlier member".to_owned())
        }
        None => None,
    };
    let applicant = Applicant::new(first.clone(), earlier_data.is_none());
    let tls = tls::for_peers(config)?;
    let listeners = listen::listen_for_members(config, &tls, config.initial_cluster.len())?;
    let port = ApplicantPort::open(applicant, listeners, tls, peers::timeouts(config))
        .map_err(system("start the peer connection threads"))?;
    let empty = if staging::is_interrupted(config) { WAS_INTERRUPTED } else { IS_EMPTY };
    let reason = earlier_data.as_deref().unwrap_or(empty);
    tracing::info!(reason, "waiting to be admitted");
    set_startup_step(&format!("waiting for a leader that has it in its roster, because {reason}"));
    loop {
        let mut offer = wait(config, &port, &files)?;
        drop(locks);
        let stage = Stage::begin(config)?;
        let filled = fill(&stage, &mut offer, &first, &port)?;
        // A commit fails if the directory is exchanged after this.
        restart_if_changed(config, &files)?;
        if let Err(error) = filled {
            drop(stage);
            offer.reply(&InitReply::Failed(error));
            locks = staging::lock(config)?;
            if let Offer::Init(request, _) = &mut offer {
                // The sender reads the reply only after its upload. If it has gone, nothing is left.
                let _ = io::copy(&mut request.connection, &mut io::sink());
            }
            continue;
        }
        if let Some(old) = stage.commit()? {
            old.delete_if_space_is_short()?;
        }
        let why = "its identity has just disappeared".to_owned();
        let gone = || Err(Error::NotOurs { path: config.member_dir(), why });
        let data_dir = DataDirectory::open(config, gone)?;
        let cluster = data_dir.identity().cluster;
        if let Offer::Init(_, InitAction::Create) = offer {
            tracing::info!(cluster_id = format!("{cluster:016x}"), "created a new cluster");
            offer.reply(&InitReply::Created { cluster });
        } else {
            offer.reply(&InitReply::Joined);
        }
        return Ok(data_dir);
    }
}

/// There is no timeout. Replies to the requests of `cluster init` that change nothing.
fn wait(config: &Config, port: &ApplicantPort, files: &DataFiles) -> Result<Offer, Failure> {
    loop {
        let request = port.next_request(POLL_INTERVAL);
        restart_if_changed(config, files)?;
        if let Some((members, lanes)) = port.admission() {
            return Ok(Offer::Admission(members, lanes));
        }
        let Some(mut request) = request else { continue };
        match port.decide() {
            Err(error) => reply(&mut request, &InitReply::Failed(error)),
            Ok(InitAction::Create) if request.data == InitData::Offered => {
                reply(&mut request, &needs_data(config));
            }
            Ok(action) => return Ok(Offer::Init(Box::new(request), action)),
        }
    }
}

/// Stages the new data directory. Only an upload can fail without ending the process.
fn fill(
    stage: &Stage,
    offer: &mut Offer,
    first: &Members,
    port: &ApplicantPort,
) -> Result<Result<(), InitError>, Error> {
    let place = match offer {
        Offer::Admission(members, lanes) | Offer::Init(_, InitAction::Join(members, lanes)) => {
            (members.clone(), Some(*lanes))
        }
        Offer::Init(request, InitAction::Create) if request.data == InitData::Ready => {
            return Ok(receive(stage, request, port));
        }
        Offer::Init(_, InitAction::Create) => (first.clone(), None),
    };
    DataDirectory::open(stage.config(), || Ok::<_, Error>(place))?;
    Ok(Ok(()))
}

fn receive(
    stage: &Stage,
    request: &mut InitRequest,
    port: &ApplicantPort,
) -> Result<(), InitError> {
    let name = &stage.config().name;
    reply(request, &needs_data(stage.config()));
    upload::receive(stage.config(), &mut request.connection).map_err(|error| {
        tracing::warn!(%error, "cannot receive the data of `cluster init`");
        InitError::Rejected(format!("{name} cannot receive the data: {error}"))
    })?;
    // The upload may have taken long enough for a cluster to return.
    if port.decide()? != InitAction::Create || port.admission().is_some() {
        return Err(InitError::Pending(format!("{name} has found a cluster meanwhile")));
    }
    Ok(())
}

fn needs_data(config: &Config) -> InitReply {
    let name = config.name.clone();
    InitReply::NeedsData { name, token: config.cluster_token.clone(), lanes: config.lanes }
}

/// A lost reply does no harm, because the command can be repeated.
fn reply(request: &mut InitRequest, reply: &InitReply) {
    if let Err(error) = request.reply(reply) {
        tracing::warn!(%error, "cannot reply to `cluster init`");
    }
}

/// Only returns an error if the restart fails.
fn restart_if_changed(config: &Config, files: &DataFiles) -> Result<(), Failure> {
    if DataFiles::list(config).is_ok_and(|now| now == *files) {
        return Ok(());
    }
    Err(restart_to_read())
}

fn restart_to_read() -> Failure {
    tracing::warn!("the data files have changed; restarting to read them");
    restart_process(None)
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
