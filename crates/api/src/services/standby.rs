//! The Standby service, which passes an operator's commands to the standby's thread.

use cored_proto::coredpb;
use cored_store::standby::State;

use crate::Api;
use crate::call::Call;
use crate::status::{Code, Status};
use crate::upstream::{Command, Upstream};

const NO_STANDBY: Status = Status::fixed(Code::FailedPrecondition, "this cluster is not a standby");

impl Api {
    pub(crate) async fn standby_status(
        &self,
        _: &Call,
        request: coredpb::StandbyStatusRequest,
    ) -> Result<coredpb::StandbyStatusResponse, Status> {
        let report = self.run_standby_command(Command::Status).await?;
        let header = Some(self.queue.header(report.revision));
        let source = if request.with_writes { self.followed() } else { None };
        let writes = source.map(Upstream::proxied_writes);
        Ok(coredpb::StandbyStatusResponse { header, report: Some(report), writes })
    }

    /// Canceling the call abandons a takeover that has not fenced the source yet.
    pub(crate) async fn take_over(
        &self,
        _: &Call,
        request: coredpb::TakeOverRequest,
    ) -> Result<coredpb::TakeOverResponse, Status> {
        let command = if request.dry_run { Command::Check } else { Command::TakeOver };
        let report = self.run_standby_command(command).await?;
        let header = Some(self.queue.header(report.revision));
        Ok(coredpb::TakeOverResponse { header, report: Some(report) })
    }

    async fn run_standby_command(
        &self,
        command: Command,
    ) -> Result<coredpb::StandbyReport, Status> {
        let source = self.settings.source.as_ref().ok_or(NO_STANDBY)?;
        match source.command(command).await {
            Some(report) => Ok(report),
            None if self.queue.view().follows => Err(Status::TOO_MANY_REQUESTS),
            None => Ok(coredpb::StandbyReport {
                state: State::Serving.to_proto().into(),
                revision: self.queue.read_index().await?.0,
                ..Default::default()
            }),
        }
    }
}
