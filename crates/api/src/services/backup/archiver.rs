//! The Backups service, through which an archiver says how current its archive is.
//!
//! From cluster version 0.9 on, each report is replicated, so all members expect that archiver until an
//! operator gives it up. Before that, only the member that receives a report does, until it restarts.

use std::time::{Duration, Instant};

use cored_engine::request::Request;
use cored_proto::coredpb;
use cored_store::redo::ArchiverReport;
use parking_lot::Mutex;

use crate::Api;
use crate::call::Call;
use crate::status::{Code, Status};

const OLD_VERSION: Status = Status::fixed(
    Code::FailedPrecondition,
    "cored: giving up an archive needs the cluster version 0.9. Until then, a member forgets its \
     archiver when it restarts",
);

/// What this member has heard of its cluster's archivers, directly or through the log.
#[derive(Debug, Default)]
pub struct ArchiveReports {
    /// The time of the most favorable report, and how far the archive was behind then.
    best: Mutex<Option<(Instant, Duration)>>,
}

impl ArchiveReports {
    pub fn report(&self, behind: Duration) {
        if self.age().is_none_or(|age| behind <= age) {
            *self.best.lock() = Some((Instant::now(), behind));
        }
    }

    pub fn forget(&self) {
        *self.best.lock() = None;
    }

    /// The time since the archive was last known to be up to date, or `None` without an archiver. It
    /// grows both while the archiver is behind and while it is silent.
    pub fn age(&self) -> Option<Duration> {
        let (at, behind) = (*self.best.lock())?;
        Some(behind.saturating_add(at.elapsed()))
    }
}

impl Api {
    pub(crate) async fn report_backup(
        &self,
        call: &Call,
        request: coredpb::ReportBackupRequest,
    ) -> Result<coredpb::ReportBackupResponse, Status> {
        let behind_s = request.behind_seconds;
        if behind_s == 0 {
            self.note_backup();
        }
        if request.from_archiver {
            self.settings.archive.report(Duration::from_secs(behind_s));
            if self.queue.view().version.release.has_archiver_record() {
                let report = ArchiverReport { received_ms: cored_os::unix_ms(), behind_s };
                self.call_as_root(call, Request::Archiver(Some(report))).await?;
            }
        }
        Ok(coredpb::ReportBackupResponse { header: Some(self.queue.header(0)) })
    }

    pub(crate) async fn give_up_archive(
        &self,
        call: &Call,
        _: coredpb::GiveUpArchiveRequest,
    ) -> Result<coredpb::GiveUpArchiveResponse, Status> {
        let header = self.catch_up_as_root(call).await?;
        if !self.queue.view().version.release.has_archiver_record() {
            return Err(OLD_VERSION);
        }
        self.call_as_root(call, Request::Archiver(None)).await?;
        // The log may lack the reports that this member has received.
        self.settings.archive.forget();
        Ok(coredpb::GiveUpArchiveResponse { header })
    }
}
