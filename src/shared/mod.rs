//! What the main thread and the cores share, and the events that the main thread receives.

pub(crate) mod access;
pub(crate) mod barrier;
pub(crate) mod mesh;
pub(crate) mod shutdown;

use std::sync::Arc;

use cored_api::admission::audit::AuditLog;
use cored_api::auth::logins::Logins;
use cored_api::auth::passwords::Passwords;
use cored_api::auth::signatures::Signatures;
use cored_api::auth::tokens::Issuer;
use cored_api::services::backup::ArchiveReports;
use cored_config::Config;
use cored_disk::checkpoints::latest::LatestCheckpoint;
use cored_disk::data_dir::Identity;
use cored_engine::memory::MemoryPlan;
use cored_engine::order::Order;
use cored_frontend::FrontLimits;
use cored_os::Clock;
use cored_store::cluster::Members;
use cored_store::types::CoreId;

use crate::background::backups::Backups;
use crate::failure::Failure;
use crate::memory::governor::MemoryGauge;
use crate::standby;
use barrier::Barrier;
use shutdown::Shutdown;

/// State and settings that all cores share.
pub(crate) struct Shared {
    pub has_initial_corrupt_check: bool,
    pub clock: Clock,
    pub order: Arc<Order>,
    /// The plan for the limit at startup. `memory` has the current one.
    pub plan: MemoryPlan,
    pub memory: MemoryGauge,
    pub backups: Backups,
    pub latest: LatestCheckpoint,
    pub shutdown: Arc<Shutdown>,
    pub barrier: Arc<Barrier>,
    pub metrics: Arc<[Arc<cored_metrics::CoreMetrics>]>,
    pub identity: Identity,
    pub members: Arc<Members>,
    pub limits: FrontLimits,
    pub io: IoMethods,
    pub issuer: Arc<Issuer>,
    pub logins: Arc<Logins>,
    pub archive: Arc<ArchiveReports>,
    pub passwords: Arc<Passwords>,
    pub signatures: Arc<Signatures>,
    pub audit: Option<Arc<AuditLog>>,
    /// The source cluster, if this is a standby.
    pub source: Option<Arc<standby::Source>>,
    pub config: Config,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IoMethods {
    Uring,
    /// epoll for sockets, and writer threads for the logs.
    Threads,
}

impl IoMethods {
    /// The names of the methods for sockets and for logs.
    pub(crate) fn names(self) -> (&'static str, &'static str) {
        match self {
            IoMethods::Uring => ("io_uring", "io_uring"),
            IoMethods::Threads => ("epoll", "threads"),
        }
    }
}

/// Events for the main thread.
#[derive(Debug)]
pub(crate) enum Event {
    Serves {
        /// The live keys of its shards.
        keys: usize,
    },
    Removed,
    /// The given peer rejected this member, because it knows it under a different directory ID.
    Rejected(u64),
    /// This member's data is unusable.
    Failed(Failure),
    /// The result of the initial corruption check.
    Compared(Result<(), Failure>),
    /// The checkpoint was replaced with a peer's, so this member must restart.
    Replaced,
    Signal(&'static str),
    /// A core has exited.
    Ended(CoreId, Result<(), Failure>),
}
