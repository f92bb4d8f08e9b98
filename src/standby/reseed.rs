//! Replaces a standby by a new one, its *successor*, on the same members. Each keeps running with its
//! old data, and can take over, until its new data is complete.
//!
//! ```text
//! the first member   is asked, or sees that the source has outrun it ─▶ copies the source ─▶ restarts
//! the others         find a peer in the successor ─▶ copy its checkpoint ─▶ restart
//! ```
//!
//! Without an operator, only the incarnation from which the standby was copied is copied again.
//!
//! Only the member whose name sorts first copies the source, so that all start from the same state.
//! The successor's cluster ID follows from the old ID and the members. A member thus recognizes it
//! without being told, also if it was down. Startup [exchanges](cored_disk::staging) the data, and keeps the old.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};
use std::{io, thread};

use cored_client::revisions::read_at;
use cored_client::{Call, Client, ClusterIdentity, ClusterPin, Settings};
use cored_conditions::{Finding, Kind, Reporter, of_member};
use cored_config::Config;
use cored_config::tls::Tls;
use cored_disk::checkpoints::Checkpoints;
use cored_disk::checkpoints::transfer::Purpose;
use cored_disk::data_dir::DataDirectory;
use cored_disk::file_system::OsFileSystem;
use cored_disk::initial_cluster;
use cored_disk::staging::DeferredStage;
use cored_follow::{Remote, all, fence};
use cored_peer::{CheckpointClient, Route};
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;
use cored_store::format_version::Release;
use cored_store::mvcc::checkpoint::ValueSettings;
use cored_store::standby::SourceRecord;
use cored_store::types::Revision;
use tokio::sync::oneshot;

use super::seed;
use crate::background::worker;
use crate::node::Failure;

/// How often a member looks for a reason to be seeded again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a failed attempt doubles up to this, because each may fill the disk.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

/// What core 0 knows about this standby.
#[derive(Debug)]
pub(super) struct Situation {
    pub(super) follows: bool,
    pub(super) record: Arc<SourceRecord>,
    /// The source, as far as the replicated state identifies it.
    pub(super) source: ClusterIdentity,
    pub(super) release: Release,
    pub(super) revision: Revision,
    pub(super) members: Vec<pb::Member>,
}

/// Asks core 0 for the [`Situation`].
pub(super) type Inquiry = oneshot::Sender<Situation>;

/// The thread's channel to core 0.
pub(super) struct Core {
    pub(super) inquiries: tokio::sync::mpsc::Sender<Inquiry>,
}

impl Core {
    fn inquire(&self) -> Option<Situation> {
        let (sender, situation) = oneshot::channel();
        self.inquiries.blocking_send(sender).ok()?;
        situation.blocking_recv().ok()
    }
}

/// An operator's request, which gets its result once the copy has started.
type OperatorRequest = oneshot::Sender<Result<(), String>>;

/// The handle to the thread.
#[derive(Debug)]
pub(super) struct Handle {
    requests: SyncSender<OperatorRequest>,
    is_copying: Arc<AtomicBool>,
}

impl Handle {
    pub(super) fn request(&self) -> impl Future<Output = Result<(), String>> + use<> {
        let (sender, result) = oneshot::channel();
        if !self.is_copying.load(SeqCst) {
            // If this fails, the sender is dropped.
            let _ = self.requests.try_send(sender);
        }
        async { result.await.unwrap_or_else(|_| Err("this standby is being reseeded".into())) }
    }
}

pub(super) struct Reseeder {
    pub(super) config: Config,
    pub(super) source: Settings,
    pub(super) cluster: u64,
    pub(super) directory_id: u64,
    pub(super) peer_tls: Arc<Tls>,
    /// Stops this member and starts it again.
    pub(super) restart: Box<dyn Fn() + Send + Sync>,
}

/// The cluster that would replace this one.
struct Successor {
    /// With its members and its token.
    config: Config,
    members: Members,
    is_first: bool,
}

impl Successor {
    /// `current` is the configuration of this member of `cluster`.
    fn of(current: &Config, cluster: u64, situation: &Situation) -> Result<Successor, String> {
        if situation.members.iter().any(|it| it.is_learner || it.name.is_empty()) {
            return Err("a member is a learner or has not started. Remove it first".into());
        }
        let mut entries = Vec::new();
        for member in &situation.members {
            entries.extend(member.peer_ur_ls.iter().map(|url| format!("{}={url}", member.name)));
        }
        let invalid = "the names of the members are invalid, or not unique";
        let initial_cluster = Config::parse_cluster(&entries.join(",")).map_err(|_| invalid)?;
        if initial_cluster.len() != situation.members.len() {
            return Err(invalid.into());
        }
        let own = initial_cluster.iter().find(|(name, _)| *name == current.name);
        let first = situation.members.iter().min_by_key(|it| &it.name).expect("it has this member");
        let config = Config {
            advertise_peer_urls: own.ok_or("this member's name is not known yet")?.1.clone(),
            initial_cluster,
            // A member that has replaced the first one would copy other data.
            cluster_token: format!("reseeded-{cluster:x}-{:x}", first.id),
            ..current.clone()
        };
        let members = initial_cluster::members(&config).map_err(|error| error.to_string())?;
        let is_first = first.name == config.name;
        // The new data has the formats of this release. Only the member that creates it decides,
        // because one that was down may never learn that the cluster version has risen.
        if is_first && situation.release != Release::OWN {
            return Err(format!("the cluster version must be {}", Release::OWN));
        }
        Ok(Successor { config, members, is_first })
    }
}

/// Where a member gets its new data.
enum Origin {
    /// The cluster with this identity. Only an operator accepts one that is behind the standby.
    Source {
        identity: ClusterIdentity,
        is_requested: bool,
    },
    Peer {
        lanes: u16,
    },
}

impl Reseeder {
    pub(super) fn start(self, core: Core) -> io::Result<Handle> {
        let (requests, received) = mpsc::sync_channel(1);
        let is_copying = Arc::new(AtomicBool::new(false));
        let handle = Handle { requests, is_copying: Arc::clone(&is_copying) };
        let run = move || self.run(&received, &is_copying, &core);
        thread::Builder::new().name("reseed".into()).spawn(run)?;
        Ok(handle)
    }

    /// Runs until this member restarts, or its cluster has taken over.
    fn run(&self, requests: &Receiver<OperatorRequest>, is_copying: &AtomicBool, core: &Core) {
        let mut retry_delay = POLL_INTERVAL;
        let mut failed_at: Option<Instant> = None;
        loop {
            let request = match requests.recv_timeout(POLL_INTERVAL) {
                Ok(request) => Some(request),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            let Some(situation) = core.inquire() else { continue };
            if !situation.follows {
                return of_member().update(Reporter::Reseeder, None);
            }
            let has_failed_within = |time| failed_at.is_some_and(|at| at.elapsed() < time);
            let planned = match request {
                Some(request) => self.accept(&situation, request),
                None if has_failed_within(retry_delay) => None,
                None => self.plan(&situation, has_failed_within(RETRY_DELAY_MAX)),
            };
            let Some((successor, origin)) = planned else { continue };
            is_copying.store(true, SeqCst);
            let Err(why) = self.replace(&successor, &origin, core) else {
                return (self.restart)();
            };
            tracing::warn!(error = why, "cannot seed this standby again");
            report(format_args!("keeps its old data, because the copy has failed: {why}"));
            is_copying.store(false, SeqCst);
            retry_delay = RETRY_DELAY_MAX.min(2 * retry_delay);
            failed_at = Some(Instant::now());
        }
    }

    /// Responds to an operator.
    fn accept(
        &self,
        situation: &Situation,
        request: OperatorRequest,
    ) -> Option<(Successor, Origin)> {
        let planned = self.successor(situation).and_then(|successor| {
            if !successor.is_first {
                return Err("only the member whose name sorts first copies the source".into());
            }
            let identity = self.choose_source(situation.source)?;
            self.check_source(identity)?;
            Ok((successor, Origin::Source { identity, is_requested: true }))
        });
        // An operator that has disconnected may not expect it any more.
        request.send(planned.as_ref().map(drop).map_err(String::clone)).ok()?;
        planned.ok()
    }

    /// Decides whether this member should copy by itself.
    fn plan(&self, situation: &Situation, keeps_report: bool) -> Option<(Successor, Origin)> {
        // A leader of 0.5 says so without a proof.
        let is_outrun = situation.record.is_outrun() && situation.source.incarnation != 0;
        let successor = match self.successor(situation) {
            Err(why) if is_outrun => {
                report(format_args!("cannot be reseeded: {why}"));
                return None;
            }
            successor => successor.ok(),
        };
        if !keeps_report {
            of_member().update(Reporter::Reseeder, None);
        }
        let successor = successor?;
        if successor.is_first {
            let origin = Origin::Source { identity: situation.source, is_requested: false };
            return is_outrun.then_some((successor, origin));
        }
        let timeouts = crate::timeouts(&self.config);
        let lanes = successor.members.others().find_map(|peer| {
            let found = cored_peer::fetch_cluster_info(&peer.peer_ur_ls, &self.peer_tls, timeouts);
            found.ok().filter(|it| it.cluster_id == successor.members.cluster_id).map(|it| it.lanes)
        })?;
        Some((successor, Origin::Peer { lanes }))
    }

    fn successor(&self, situation: &Situation) -> Result<Successor, String> {
        Successor::of(&self.config, self.cluster, situation)
    }

    /// Builds the new data, and has the next startup use it.
    fn replace(&self, successor: &Successor, origin: &Origin, core: &Core) -> Result<(), String> {
        let stage = DeferredStage::begin(&successor.config).map_err(|error| error.to_string())?;
        let config = stage.config();
        match *origin {
            Origin::Source { identity, is_requested } => {
                report("is copying the source beside its old data");
                let copied = seed::copy(config, &self.client(identity), cored_os::unix_ms());
                let copied = copied.map_err(|error| error.to_string())?;
                self.check_source(identity)?;
                let own = core.inquire().ok_or("this member has no status")?;
                if !is_requested && (copied <= own.revision || own.record.has_diverged()) {
                    return Err("the source is no longer ahead of this standby".into());
                }
            }
            Origin::Peer { lanes } => {
                report("is copying another member's new data beside its old data");
                let copied = self.copy_peer(config, &successor.members, lanes);
                let copied = copied.map_err(|error| error.to_string())?;
                // The old cluster may have replicated more meanwhile, which only the source has too.
                let own = core.inquire().ok_or("this member has no status")?;
                if copied < own.revision {
                    self.check_source(self.choose_source(own.source)?)?;
                }
            }
        }
        // Startup checks for a takeover again, so this only saves a restart.
        let now = core.inquire().filter(|now| now.follows).ok_or("it is no longer a standby")?;
        if self.successor(&now)?.members.cluster_id != successor.members.cluster_id {
            return Err("the members have changed".into());
        }
        stage.commit().map_err(|error| error.to_string())
    }

    /// Creates the data directory of `config` from a checkpoint of one of the other `members`, and
    /// returns its revision.
    fn copy_peer(
        &self,
        config: &Config,
        members: &Members,
        lanes: u16,
    ) -> Result<Revision, Failure> {
        // The successor accepts only one directory ID from this member, so all attempts must share it.
        // It differs from the old one, because it may become the successor's incarnation ID.
        let directory_id = self.directory_id ^ members.cluster_id;
        let members = Members { directory_id, ..members.clone() };
        let mut data_dir =
            DataDirectory::open(config, || Ok::<_, Failure>((members, Some(lanes))))?;
        let settings = ValueSettings::default();
        let mut checkpoints = Checkpoints::open(
            Arc::new(OsFileSystem),
            data_dir.path(),
            data_dir.identity(),
            &settings,
        )?;
        let members = data_dir.members(config, &Default::default())?;
        // The new cluster may have no leader yet.
        let purpose = Purpose::Join { must_lead: false };
        let peers = CheckpointClient::new(
            &members,
            lanes,
            Arc::clone(&self.peer_tls),
            crate::timeouts(config),
        );
        let mut source = io::Error::other("no member has the new data yet");
        for peer in members.others() {
            match worker::copy(&mut checkpoints, &peers, purpose, &Route::to(peer)) {
                Ok(Some(revision)) => {
                    data_dir.note_checkpoint();
                    data_dir.write()?;
                    return Ok(revision);
                }
                Ok(None) => {}
                Err(error) => source = error,
            }
        }
        Err(Failure::System { what: "copy a checkpoint".to_owned(), source })
    }

    fn client(&self, source: ClusterIdentity) -> Client {
        Client::new(self.source.clone()).pinned(&ClusterPin::to(source))
    }

    /// Returns the cluster that an operator means by the source: the `recorded` one if it responds at
    /// any endpoint, and otherwise the only one that does.
    fn choose_source(&self, recorded: ClusterIdentity) -> Result<ClusterIdentity, String> {
        let runtime = cored_client::runtime().map_err(|error| error.to_string())?;
        let endpoints = Client::new(self.source.clone());
        let identify = async |url: &String| {
            let endpoint = endpoints.only(url);
            // A member without a quorum, or one that rejects the read, still shows its cluster.
            let _ = endpoint.probe(&read_at(0)).await;
            endpoint.pin().get()
        };
        let mut found = runtime.block_on(all(self.source.endpoints.iter().map(&identify)));
        found.retain(|identity| identity.cluster_id != 0);
        if recorded.cluster_id != 0 && found.iter().any(|identity| recorded.admits(*identity)) {
            found.retain(|identity| recorded.admits(*identity));
        }
        let mut chosen = ClusterIdentity::default();
        for identity in found {
            if chosen.contradicts(identity) {
                return Err(format!(
                    "--follow names members of two clusters, {chosen} and {identity}. Correct it first"
                ));
            }
            chosen = chosen.or(identity);
        }
        if chosen.cluster_id == 0 {
            return Err("no endpoint of the source responds, or none accepts --follow-user".into());
        }
        Ok(chosen)
    }

    /// Checks that the source can be copied.
    fn check_source(&self, identity: ClusterIdentity) -> Result<(), String> {
        let runtime = cored_client::runtime().map_err(|error| error.to_string())?;
        let source = Source(self.client(identity));
        // A snapshot needs the root role, as does listing the users. That the source serves reads,
        // which `coredctl` has checked, does not prove it.
        if let Err(error) = runtime.block_on(source.0.call(&pb::AuthUserListRequest {}))
            && error.is_rejection()
        {
            return Err(format!("--follow-user needs the root role to copy the source: {error}"));
        }
        // This member may be cut off, and have missed the takeover.
        let fences = runtime.block_on(fence::find(&source, Some(self.cluster)));
        if !fences.map_err(|error| error.to_string())?.is_empty() {
            return Err(
                "this cluster has stopped the source's writes, and may have taken over".into()
            );
        }
        Ok(())
    }
}

fn report(what: impl Display) {
    let cause = format!("{} {what}", of_member().member());
    of_member().update(Reporter::Reseeder, [Finding::new(Kind::Reseeding, cause)]);
}

struct Source(Client);

impl Remote for Source {
    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, cored_follow::Error> {
        Ok(self.0.call(request).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_member_needs_the_latest_cluster_version() {
        let member = |id: u64| pb::Member {
            id,
            name: format!("m{id}"),
            peer_ur_ls: vec![format!("http://10.0.0.{id}:2380")],
            ..pb::Member::default()
        };
        let situation = Situation {
            follows: true,
            record: Arc::default(),
            source: ClusterIdentity::default(),
            release: Release::OLDEST,
            revision: Revision::FIRST,
            members: vec![member(1), member(2)],
        };
        let successor = |name: &str| {
            let config = cored_config::read([format!("--name={name}")], [], 1).expect("valid").0;
            Successor::of(&config, 7, &situation).map(|it| it.is_first)
        };
        assert_eq!(successor("m1"), Err(format!("the cluster version must be {}", Release::OWN)));
        assert_eq!(successor("m2"), Ok(false), "it may have been down when the version rose");
    }
}
