//! The gRPC health service. As in etcd, it only knows the empty service name (the whole server) and
//! always reports `SERVING`. Use `/health` and `/readyz` to see whether the store works.

use std::collections::HashMap;

use cored_proto::grpc::health::v1 as pb;
use pb::health_check_response::ServingStatus;

use crate::status::Status;
use crate::stream::Responses;
use crate::{Api, Caller, encode};

const WHOLE_SERVER: &str = "";

impl Api {
    pub(crate) async fn health_check(
        &self,
        _: &Caller,
        check: pb::HealthCheckRequest,
    ) -> Result<pb::HealthCheckResponse, Status> {
        match check.service.as_str() {
            WHOLE_SERVER => Ok(response(ServingStatus::Serving)),
            _ => Err(Status::UNKNOWN_SERVICE),
        }
    }

    pub(crate) async fn health_list(
        &self,
        _: &Caller,
        _: pb::HealthListRequest,
    ) -> Result<pb::HealthListResponse, Status> {
        let statuses = HashMap::from([(WHOLE_SERVER.to_owned(), response(ServingStatus::Serving))]);
        Ok(pb::HealthListResponse { statuses })
    }

    /// Sends the status, which never changes, and waits until the client disconnects.
    pub(crate) async fn health_watch(
        &self,
        _: &Caller,
        check: pb::HealthCheckRequest,
        responses: &Responses,
    ) -> Result<(), Status> {
        let status = match check.service.as_str() {
            WHOLE_SERVER => ServingStatus::Serving,
            _ => ServingStatus::ServiceUnknown,
        };
        drop(check);
        responses.push(encode(&response(status)));
        responses.closed().await;
        Ok(())
    }
}

fn response(status: ServingStatus) -> pb::HealthCheckResponse {
    pb::HealthCheckResponse { status: status as i32 }
}
