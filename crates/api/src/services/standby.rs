//! The Standby service, which passes an operator's commands to the standby's thread.

use cored_proto::coredpb;

use crate::Api;
use crate::call::Call;
use crate::status::{Code, Status};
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
        let command = match (request.dry_run, request.without_source) {
            (false, false) => Command::TakeOver,
            (true, false) => Command::Check,
            (false, true) => Command::WithoutSource,
            (true, true) => {
                return Err(Status::fixed(Code::InvalidArgument, "a dry run needs the source"));
            }
        };
        let report = self.run_standby_command(command).await?;
        let header = Some(self.queue.header(report.revision));
        Ok(coredpb::TakeOverResponse { header, report: Some(report) })
    }

    pub(crate) async fn reseed(
        &self,
        _: &Call,
        _: coredpb::ReseedRequest,
    ) -> Result<coredpb::ReseedResponse, Status> {
        let rejected = |why: String| Status { code: Code::FailedPrecondition, message: why.into() };
        self.followed().ok_or(NO_STANDBY)?.reseed().await.map_err(rejected)?;
        Ok(coredpb::ReseedResponse { header: Some(self.queue.header(0)) })
    }

    async fn run_standby_command(
        &self,
        command: Command,
    ) -> Result<coredpb::StandbyReport, Status> {
        let source = self.settings.source.as_ref().ok_or(NO_STANDBY)?;
        source.command(command).await.ok_or(Status::TOO_MANY_REQUESTS)
    }
}
