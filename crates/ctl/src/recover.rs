//! `recover`: guides an operator through the permanent loss of a majority. It keeps no state, and
//! its one change is atomic, so it can always be run again.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use cored_disk::survivor::Survivor;
use cored_proto::etcdserverpb::{Member, MemberListRequest, StatusRequest};

use crate::client::Endpoint;
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::print::Outcome;
use crate::terminal;

/// Recovers a cluster that has permanently lost its majority.
///
/// Without a directory, it compares the survivors at --endpoints and names the best one. With the
/// data directories of stopped survivors, it asks, and then makes the best of them the only member.
#[derive(Args, Debug)]
pub struct Recover {
    /// The data directories of stopped survivors.
    #[arg(value_name = "DIR")]
    directories: Vec<PathBuf>,
    /// The member's --wal-dir, if it has one. Only with a single directory.
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Do not ask before removing the other members.
    #[arg(long)]
    yes: bool,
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

    async fn continue_alone(&self, context: &Context) -> Outcome {
        let (out, mut survivors) = (&context.out, Vec::new());
        for path in &self.directories {
            let survivor = self.open(path)?;
            let (name, revision) = (&survivor.identity().name, survivor.history_end().1.revision);
            out.line(format_args!("{name} has revision {revision} in {}", path.display()))?;
            survivors.push((path, survivor));
        }
        if survivors
            .iter()
            .any(|(_, it)| it.identity().cluster != survivors[0].1.identity().cluster)
        {
            return Err(Failure::Rejected("these directories belong to different clusters".into()));
        }
        // One that an earlier run has chosen stays chosen.
        let rank = |(_, it): &(_, Survivor)| (it.members.members.len() == 1, it.history_end());
        let latest = survivors.iter().map(|(_, it)| it.history_end().1.revision).max();
        let (path, best) = survivors.into_iter().max_by_key(rank).expect("there is a directory");
        let (id, name) = (best.identity().member, best.identity().name.clone());
        let others: Vec<_> =
            best.members.members.iter().filter(|it| it.id != id).cloned().collect();
        if others.is_empty() && latest > Some(best.history_end().1.revision) {
            return Err(Failure::Rejected(format!(
                "{name} is a cluster of its own already, but another directory has a higher revision. Pass only the one to keep"
            )));
        }
        if !others.is_empty() {
            ensure_stopped(context, &others).await?;
            let names = others.iter().map(label).collect::<Vec<_>>().join(", ");
            out.line(format_args!(
                "The best survivor is {name}. {}",
                possible_loss(best.history_end().1.revision.0)
            ))?;
            out.flush()?;
            if !self.yes
                && !terminal::confirm(&format!(
                    "Remove {names} from the cluster, and let {name} continue alone?"
                ))?
            {
                return Err(Failure::new(Code::Interrupted, "nothing was changed"));
            }
            best.continue_alone()?;
        }
        out.line(format_args!(
            "{name} is now the only member. Start it with its usual flags, then add members with `coredctl member add`.\n\
             Never start the old members with their data: only {} belongs to the recovered cluster.",
            path.display()
        ))
    }
}

fn label(member: &Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() }
}

fn possible_loss(revision: i64) -> String {
    format!(
        "Acknowledged writes after revision {revision}, which only the lost members had, will be lost, and \
         their revisions will be used again."
    )
}

/// Fails if anything accepts connections at a member's peer URL.
async fn ensure_stopped(context: &Context, members: &[Member]) -> Outcome {
    let timeout = context.settings()?.dial_timeout;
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
    Ok(())
}

async fn compare_running(context: &Context) -> Outcome {
    let (client, out) = (context.client()?, &context.out);
    let (mut survivors, mut voters, mut running) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    for endpoint in &client.settings().endpoints {
        let client = client.only(endpoint);
        let status = match client.call(&StatusRequest {}).await {
            Ok(status) => status,
            Err(error) => {
                out.line(format_args!("{endpoint} does not respond: {error}"))?;
                continue;
            }
        };
        // A learner can name a leader that is long gone.
        if status.leader != 0
            && client.call(&MemberListRequest { linearizable: true }).await.is_ok()
        {
            return out.line(format_args!(
                "{endpoint} has a leader, so there is nothing to recover. To replace a lost member: coredctl member replace NAME"
            ));
        }
        let header = status.header.unwrap_or_default();
        let members = client.call(&MemberListRequest::default()).await.unwrap_or_default().members;
        voters.extend(members.iter().filter(|it| !it.is_learner).map(|it| it.id));
        running.insert(header.member_id);
        let name = members
            .iter()
            .find(|it| it.id == header.member_id)
            .map_or_else(|| endpoint.clone(), label);
        out.line(format_args!(
            "{name} has no leader, revision {}, and {} log entries",
            header.revision, status.raft_index
        ))?;
        survivors.push(((status.raft_index, header.revision), name));
    }
    let Some(((_, revision), best)) = survivors.iter().max() else {
        let text = "no survivor responds, or a login is needed, which takes a majority. Stop the survivors, and pass their data directories: coredctl recover DIR…";
        return Err(Failure::new(Code::BadConnection, text));
    };
    if 2 * running.intersection(&voters).count() > voters.len() {
        return out.line(format_args!(
            "A majority is running, but has no leader. Do not recover: run `coredctl report` to see who reaches whom."
        ));
    }
    out.line(format_args!(
        "The best survivor is {best}. {}\n\
         If the other members can come back, start them instead: that loses nothing. Otherwise:\n\
         1. Stop all members.\n\
         2. On the machine of {best}, run: coredctl recover DATA-DIR",
        possible_loss(*revision)
    ))
}
