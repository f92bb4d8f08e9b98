//! Replaces a standby by a new one, its *successor*, on the same members. Each keeps running with its
//! old data, and can take over, until its new data is complete.
//!
//! ```text
//! the first member   is asked, or sees that the source has outrun it ─▶ copies the source ─▶ restarts
//! the others         find a peer in the successor ─▶ copy its checkpoint ─▶ restart
//! ```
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

use cored_client::{Call, Client, Settings};
use cored_conditions::{Finding, Kind, Reporter, of_member};
use cored_config::Config;
use cored_config::tls::Tls;
use cored_disk::checkpoints::Checkpoints;
use cored_disk::checkpoints::transfer::Purpose;
use cored_disk::data_dir::DataDirectory;
use cored_disk::file_system::OsFileSystem;
use cored_disk::initial_cluster;
use cored_disk::staging::DeferredStage;
use cored_engine::request::{self, Reply, Request};
use cored_follow::{Remote, fence, lineage};
use cored_peer::CheckpointClient;
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;
use cored_store::format_version::Release;
use cored_store::mvcc::checkpoint::ValueSettings;
use cored_store::standby::SourceRecord;
use cored_store::types::Revision;
use tokio::sync::oneshot;

use super::{EngineRequest, seed};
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
    pub(super) release: Release,
    pub(super) revision: Revision,
    pub(super) members: Vec<pb::Member>,
}

/// Asks core 0 for the [`Situation`].
pub(super) type Inquiry = oneshot::Sender<Situation>;

/// The thread's channels to core 0.
pub(super) struct Core {
    pub(super) inquiries: tokio::sync::mpsc::Sender<Inquiry>,
    pub(super) requests: tokio::sync::mpsc::Sender<EngineRequest>,
}

impl Core {
    fn inquire(&self) -> Option<Situation> {
        let (sender, situation) = oneshot::channel();
        self.inquiries.blocking_send(sender).ok()?;
        situation.blocking_recv().ok()
    }

    async fn request(&self, request: Request) -> Result<Reply, cored_follow::Error> {
        let (sender, replied) = oneshot::channel();
        self.requests.send((request, sender)).await.map_err(|_| request::Error::Stopped)?;
        Ok(replied.await.map_err(|_| request::Error::Stopped)?.reply?)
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

enum Origin {
    /// An operator accepts a source with any history.
    Source {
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
        let successor = self.successor(situation).and_then(|successor| {
            if !successor.is_first {
                return Err("only the member whose name sorts first copies the source".into());
            }
            self.check_source().map(|()| successor)
        });
        // An operator that has disconnected may not expect it any more.
        request.send(successor.as_ref().map(drop).map_err(String::clone)).ok()?;
        Some((successor.ok()?, Origin::Source { is_requested: true }))
    }

    /// Decides whether this member should copy by itself.
    fn plan(&self, situation: &Situation, keeps_report: bool) -> Option<(Successor, Origin)> {
        let is_outrun = situation.record.is_outrun();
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
            return is_outrun.then_some((successor, Origin::Source { is_requested: false }));
        }
        let timeouts = crate::timeouts(&self.config);
        let lanes = successor.members.others().find_map(|peer| {
            let found = cored_peer::fetch_cluster_info(&peer.peer_ur_ls, &self.peer_tls, timeouts);
            found.ok().filter(|it| it.cluster_id == successor.members.cluster_id).map(|it| it.lanes)
        })?;
        Some((successor, Origin::Peer { lanes }))
    }

    fn successor(&self, situation: &Situation) -> Result<Successor, String> {
        // Members of 0.5 do not follow while the cluster version is the placeholder.
        if !situation.release.is_supported() {
            return Err("the cluster version must be 0.5 or later".into());
        }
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
        let own = initial_cluster.iter().find(|(name, _)| *name == self.config.name);
        let first = situation.members.iter().min_by_key(|it| &it.name).expect("it has this member");
        let config = Config {
            advertise_peer_urls: own.ok_or("this member's name is not known yet")?.1.clone(),
            initial_cluster,
            // A member that has replaced the first one would copy other data.
            cluster_token: format!("reseeded-{:x}-{:x}", self.cluster, first.id),
            ..self.config.clone()
        };
        let members = initial_cluster::members(&config).map_err(|error| error.to_string())?;
        let is_first = first.name == config.name;
        Ok(Successor { config, members, is_first })
    }

    /// Builds the new data, and has the next startup use it.
    fn replace(&self, successor: &Successor, origin: &Origin, core: &Core) -> Result<(), String> {
        let stage = DeferredStage::begin(&successor.config).map_err(|error| error.to_string())?;
        let config = stage.config();
        match *origin {
            Origin::Source { is_requested } => {
                // Before the copy, this only saves its cost.
                if !is_requested {
                    self.check_lineage(core)?;
                }
                report("is copying the source beside its old data");
                seed::copy_again(config, self.source.clone()).map_err(|error| error.to_string())?;
                self.check_source()?;
                if !is_requested {
                    self.check_lineage(core)?;
                }
            }
            Origin::Peer { lanes } => {
                report("is copying another member's new data beside its old data");
                let copied = self.copy_peer(config, &successor.members, lanes);
                let copied = copied.map_err(|error| error.to_string())?;
                // The old cluster may have replicated more meanwhile, which only the source has too.
                let own = core.inquire().ok_or("this member has no status")?;
                if copied < own.revision {
                    self.check_source()?;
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
        let members = Members { directory_id: self.directory_id, ..members.clone() };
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
            match worker::copy(&mut checkpoints, &peers, purpose, peer.id, &peer.peer_ur_ls) {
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

    /// Checks that the source can be copied.
    fn check_source(&self) -> Result<(), String> {
        let runtime = cored_client::runtime().map_err(|error| error.to_string())?;
        let source = Source(Client::new(self.source.clone()));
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

    /// Checks that the source continues this member's data. It may have been replaced since the leader
    /// found that, even during the copy.
    fn check_lineage(&self, core: &Core) -> Result<(), String> {
        let own = core.inquire().ok_or("this member has no status")?;
        if own.record.has_diverged() {
            return Err("this standby has diverged".into());
        }
        let runtime = cored_client::runtime().map_err(|error| error.to_string())?;
        let source = Source(Client::new(self.source.clone()));
        let engine = async |request| core.request(request).await;
        let checked = runtime.block_on(lineage::check(&source, &own.record, own.revision, engine));
        checked.map_err(|error| format!("the source may have another history: {error}"))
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

    async fn hash(&self, at: Revision) -> Result<pb::HashKvResponse, cored_follow::Error> {
        Ok(self.0.call_without_deadline(&pb::HashKvRequest { revision: at.0 }).await?)
    }
}
