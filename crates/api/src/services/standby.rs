//! The Standby service, which passes an operator's commands to the standby's thread.

use cored_proto::coredpb;
use cored_store::standby::State;

use crate::Api;
use crate::call::Call;
use crate::status::{Code, NO_FOLLOW_FLAG, Status};
use crate::upstream::Command;

const NO_STANDBY: Status = Status::fixed(Code::FailedPrecondition, "this cluster is not a standby");

impl Api {
    pub(crate) async fn standby_status(
        &self,
        _: &Call,
        _: coredpb::StandbyStatusRequest,
    ) -> Result<coredpb::StandbyStatusResponse, Status> {
        let report = self.run_standby_command(Command::Status).await?;
        let header = Some(self.queue.header(report.revision));
        Ok(coredpb::StandbyStatusResponse { header, report: Some(report) })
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
        let Some(source) = &self.settings.source else {
            let follows = self.queue.view().follows;
            return Err(if follows { NO_FOLLOW_FLAG } else { NO_STANDBY });
        };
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
