//! `recover`: guides an operator through the permanent loss of a majority. It keeps no state, and
//! each change is atomic, so it can always be run again.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use cored_disk::survivor::Survivor;
use cored_proto::etcdserverpb::{HistoryEnd, Member, StatusRequest, StatusResponse};
use cored_store::types::{Position, Revision};

use crate::client::{Client, Endpoint};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::new_revision::{self, REUSE_RISK};
use crate::print::Outcome;
use crate::probe::{self, describe, label};
use crate::survey::{ProbeResult, Seen, survey};
use crate::terminal;

const OFFLINE: &str = "If the others are lost, stop the survivors, and pass their data directories: coredctl recover DIR…";

/// Recovers a cluster that has permanently lost its majority.
///
/// Without a directory, it compares the survivors at --endpoints and names the best one. With the
/// data directories of stopped survivors, it asks, and then makes the best of them the only member.
/// Its revision is raised and marked as compacted, so that watchers resynchronize.
#[derive(Args, Debug)]
pub struct Recover {
    /// The data directories of stopped survivors.
    #[arg(value_name = "DIR")]
    directories: Vec<PathBuf>,
    /// The member's --wal-dir, if it has one. Only with a single directory.
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Do not ask. You then vouch that the other members are stopped, which no probe can prove.
    #[arg(long)]
    yes: bool,
    /// Keep the revision and the history. Clients that have seen lost writes may then miss new ones.
    #[arg(long)]
    keep_revision: bool,
    /// Raise the revision to this one [default: the time in microseconds].
    #[arg(long, value_name = "REVISION", conflicts_with = "keep_revision")]
    bump_to: Option<i64>,
}

impl Recover {
    pub async fn run(self, context: Context) -> Outcome {
        match self.directories.len() {
            0 => compare_running(&context).await,
            2.. if self.wal_dir.is_some() => {
                Err(Failure::bad_args("--wal-dir needs a single data directory"))
            }
            _ => self.continue_alone(&context).await,
        }
    }

    fn open(&self, path: &Path) -> Result<Survivor, Failure> {
        let wal_dir = self.wal_dir.as_ref().map(|path| format!("--wal-dir={}", path.display()));
        let flags: Vec<_> =
            [format!("--data-dir={}", path.display())].into_iter().chain(wal_dir).collect();
        let (config, _) =
            cored_config::read(flags, [], 1).map_err(|_| Failure::bad_args("invalid directory"))?;
        Ok(Survivor::open(config)?)
    }

    /// By how much to raise the revision of `survivor`, unless it is kept.
    fn bump(&self, survivor: &Survivor) -> Result<Option<i64>, Failure> {
        if self.keep_revision {
            return Ok(None);
        }
        let to = self.bump_to.map_or_else(new_revision::of_clock, Ok)?;
        new_revision::bump(survivor.history_end().1.revision.0, to).map(Some)
    }

    async fn continue_alone(&self, context: &Context) -> Outcome {
        let out = &context.out;
        let mut survivors = Vec::new();
        for path in &self.directories {
            let survivor = self.open(path)?;
            let name = &survivor.identity().name;
            let end = describe_end(survivor.history_end());
            out.line(format_args!("{name} has {end} in {}", path.display()))?;
            survivors.push((path, survivor));
        }
        if survivors
            .iter()
            .any(|(_, it)| it.identity().cluster != survivors[0].1.identity().cluster)
        {
            return Err(Failure::Rejected("these directories belong to different clusters".into()));
        }
        // One that an earlier run has chosen has an incarnation of its own, and stays chosen.
        let unchosen = survivors.iter().map(|(_, it)| it).filter(|it| it.members.members.len() > 1);
        ensure_one_history(
            unchosen.map(|it| (it.identity().name.clone(), it.members.incarnation)),
        )?;
        let rank = |(_, it): &(_, Survivor)| (it.members.members.len() == 1, it.history_end());
        let ends: Vec<_> = survivors.iter().map(|(_, it)| it.history_end()).collect();
        let (path, best) = survivors.into_iter().max_by_key(rank).expect("there is a directory");
        let id = best.identity().member;
        let name = best.identity().name.clone();
        let others: Vec<_> =
            best.known_members().members.into_iter().filter(|it| it.id != id).collect();
        // A forced start has raised its epoch, which then no longer shows that it has more.
        let end = best.history_end();
        let has_more = |other: &(u64, Position)| *other > end || other.1.revision > end.1.revision;
        if others.is_empty() && ends.iter().any(has_more) {
            return Err(Failure::Rejected(format!(
                "{name} is a cluster of its own already, but another directory has a later epoch or a higher revision. Pass only the one to keep"
            )));
        }
        // This fails before anything is changed.
        self.bump(&best)?;
        if !others.is_empty() {
            ensure_none_responds(context, &others, best.identity().cluster).await?;
            let names = others.iter().map(label).collect::<Vec<_>>().join(", ");
            out.line(format_args!(
                "The best survivor is {name}. {}",
                possible_loss(best.history_end().1.revision.0)
            ))?;
            out.flush()?;
            let question = format!(
                "Have you stopped {names}? Remove them from the cluster, and let {name} continue alone?"
            );
            terminal::confirm(self.yes, &question)?;
        } else if !self.keep_revision {
            // An earlier run may have been interrupted before it raised the revision.
            let question = format!("{name} is a cluster of its own already. Raise its revision?");
            terminal::confirm(self.yes, &question)?;
        }
        // Also a single member gets a new incarnation ID, because its directory may be an older copy.
        let best = best.continue_alone()?;
        match self.bump(&best)? {
            Some(bump) => raise_revision(context, best, bump)?,
            None => {
                eprintln!("Warning: the revisions of lost writes will be used again: {REUSE_RISK}.")
            }
        }
        out.line(format_args!(
            "{name} is now the only member. Start it with its usual flags, then add members with `coredctl member add`.\n\
             Never start the old members with their data: only {} belongs to the recovered cluster.",
            path.display()
        ))
    }
}

fn raise_revision(context: &Context, survivor: Survivor, bump: i64) -> Outcome {
    let raised = survivor.raise_revision(bump).inspect_err(|_| {
        eprintln!(
            "The revision was not raised. Run this again, if necessary with --keep-revision."
        );
    })?;
    match raised {
        Some(revision) => context.out.line(format_args!(
            "The revision is now {revision}. Earlier ones are compacted, so watchers resynchronize."
        )),
        None => context.out.line("This is a standby, so it keeps the revisions of its source."),
    }
}

/// Fails if the survivors, given by name and incarnation ID (0 if unknown), belong to different
/// incarnations. Members that have lost their disks may have founded an empty cluster with the same
/// ID. That cluster has the later epoch, but none of the data.
fn ensure_one_history(survivors: impl IntoIterator<Item = (String, u64)>) -> Outcome {
    let known: Vec<_> = survivors.into_iter().filter(|(_, id)| *id != 0).collect();
    if known.iter().all(|(_, id)| *id == known[0].1) {
        return Ok(());
    }
    let names: Vec<_> = known.iter().map(|(name, id)| format!("{name} has {id:x}")).collect();
    Err(Failure::Rejected(format!(
        "the survivors cannot be compared, because they have different incarnation IDs: {}. Some of them have started a new cluster with the same flags. Pass only those with the history that you want to keep",
        names.join(", ")
    )))
}

fn possible_loss(revision: i64) -> String {
    format!(
        "Acknowledged writes after revision {revision}, which only the lost members had, will be lost."
    )
}

/// Fails if anything accepts connections at a member's peer URL, or a member responds to clients.
/// Otherwise prints what it has seen, which is no proof: only the operator knows that they are stopped.
async fn ensure_none_responds(context: &Context, members: &[Member], cluster_id: u64) -> Outcome {
    let client = context.client()?;
    let timeout = client.settings().dial_timeout;
    for (member, url) in
        members.iter().flat_map(|it| it.peer_ur_ls.iter().map(move |url| (it, url)))
    {
        let Ok(endpoint) = Endpoint::new(url, None) else { continue };
        if tokio::time::timeout(timeout, endpoint.dial()).await.is_ok_and(|dialed| dialed.is_ok()) {
            let name = label(member);
            return Err(Failure::Rejected(format!(
                "{name} is still running at {url}. Stop all members first"
            )));
        }
    }
    let endpoints = &client.settings().endpoints;
    let mut seen = survey(&client, endpoints, members, cluster_id).await;
    // The default endpoint may belong to another cluster on this machine.
    seen.retain(|it| !matches!(it.seen, Seen::Serving(header) if header.cluster_id != cluster_id));
    if let Some(alive) = seen.iter().find(|it| it.may_serve() || it.has_no_quorum()) {
        return Err(Failure::Rejected(format!("a member may still be running: {alive}")));
    }
    context.out.lines(&seen)?;
    context.out.line(
        "No other member responds here. That does not prove that they have exited, because a firewall \
         rejects or drops connections too. If a majority is still running, there will be two clusters.",
    )
}

/// Fails if a survivor hears one of the `members` that is not `running`.
async fn ensure_unheard(client: &Client, members: &[Member], running: &BTreeSet<u64>) -> Outcome {
    let missing: Vec<_> = members.iter().filter(|it| !running.contains(&it.id)).collect();
    let witnesses = probe::witnesses(client, members, &missing).await;
    match witnesses.iter().find_map(|it| Some((label(it.hears?), label(it.member)))) {
        Some((name, other)) => Err(Failure::Rejected(format!(
            "{name} does not respond here, but is running, because {other} hears it. Add its client URL to --endpoints"
        ))),
        None => Ok(()),
    }
}

async fn compare_running(context: &Context) -> Outcome {
    let client = context.client()?;
    let out = &context.out;
    let (members, seen) = probe::survey_cluster(&client).await;
    if let Some(serving) = seen.iter().find(|it| matches!(it.seen, Seen::Serving(_))) {
        return out
            .line(format_args!("{} has a leader, so there is nothing to recover.", serving.url));
    }
    if seen.iter().any(ProbeResult::may_serve) || !seen.iter().any(ProbeResult::has_no_quorum) {
        let text = format!("cannot tell whether the cluster has a majority: {}", describe(&seen));
        return Err(Failure::new(Code::BadConnection, text));
    }
    let mut survivors = Vec::new();
    // The survivors that have not said how much they have. Any of them may be the best.
    let mut unknown = Vec::new();
    let mut running = BTreeSet::new();
    let mut incarnations = Vec::new();
    for result in &seen {
        if !result.has_no_quorum() {
            out.line(result)?;
            continue;
        }
        let Ok(status) = client.only(&result.url).call(&StatusRequest {}).await else {
            out.line(result)?;
            unknown.push(result.url.clone());
            continue;
        };
        let header = status.header.unwrap_or_default();
        if running.insert(header.member_id) {
            let member = members.iter().find(|it| it.id == header.member_id);
            let name = member.map_or_else(|| result.url.clone(), label);
            incarnations.push((name.clone(), status.cored_incarnation));
            if let Some(end) = history_end(&status) {
                out.line(format_args!("{name} has no leader, and {}", describe_end(end)))?;
                survivors.push((end, name));
            } else {
                unknown.push(name);
            }
        }
    }
    if running.is_empty() {
        let text = format!(
            "the survivors cannot be compared, because a login takes a majority. {OFFLINE}"
        );
        return Err(Failure::new(Code::BadConnection, text));
    }
    ensure_one_history(incarnations)?;
    ensure_unheard(&client, &members, &running).await?;
    let voters: BTreeSet<u64> =
        members.iter().filter(|it| !it.is_learner).map(|it| it.id).collect();
    if 2 * running.intersection(&voters).count() > voters.len() {
        return out.line("A majority is running, but has no leader. Do not recover: run `coredctl report` to see who reaches whom.");
    }
    if !unknown.is_empty() {
        let text = format!(
            "the survivors cannot be compared, because it is not known where the history of {} ends. A member reports that from release 0.8 on, once it has lost its leader. {OFFLINE}",
            unknown.join(", ")
        );
        return Err(Failure::new(Code::BadConnection, text));
    }
    let ((_, position), best) = survivors.iter().max().expect("a survivor is running");
    out.line(format_args!(
        "The best survivor is {best}. {}\n\
         If the other members can come back, start them instead: that loses nothing. Otherwise:\n\
         1. Stop all members.\n\
         2. On the machine of {best}, run: coredctl recover DATA-DIR",
        possible_loss(position.revision.0)
    ))
}

/// The epoch and the position at which a running survivor's gap-free history ends, as
/// [`Survivor::history_end`] has them for a stopped one. `None` if the member does not report them.
fn history_end(status: &StatusResponse) -> Option<(u64, Position)> {
    let HistoryEnd { epoch, revision, control_records } = status.cored_history_end?;
    Some((epoch, Position { revision: Revision(revision), others: control_records }))
}

fn describe_end((epoch, position): (u64, Position)) -> String {
    format!("revision {} of epoch {epoch}", position.revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entries_after_a_gap_do_not_make_a_survivor_better() {
        let rank = |epoch, revision, raft_index| {
            let cored_history_end = Some(HistoryEnd { epoch, revision, control_records: 0 });
            history_end(&StatusResponse { raft_index, cored_history_end, ..Default::default() })
        };
        assert!(rank(2, 38, 500) < rank(2, 139, 150));
        assert!(rank(2, 139, 150) < rank(3, 100, 110));
    }
}
