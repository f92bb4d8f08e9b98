//! The client's view of a call, without any I/O: each request's method and response, and how it fails.

mod error;
mod identity;
mod outage;

use crate::Method;
use crate::coredpb::*;
use crate::etcdserverpb::*;
use crate::shape::{self, Shape};
use crate::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse, ResignRequest, ResignResponse,
};
use crate::v3lockpb::{LockRequest, LockResponse};
use prost::Message;

pub use error::{Down, Error, Reason, UNAVAILABLE, proves_no_effect};
pub use identity::{CLUSTER_METADATA, ClusterIdentity};
pub use outage::{Outage, Retry};

/// A request message.
pub trait Call: Message {
    type Response: Response;
    const PATH: &'static str;
    /// Whether the call is read-only, and so safe to retry when its outcome is unknown.
    const IS_READ: bool;
}

/// A response message.
pub trait Response: Message + Default {
    fn shape() -> &'static Shape;

    /// The header, or an empty one.
    fn header(&self) -> ResponseHeader;
}

/// Implements [`Call`] for each row: method path, request and response. `read` marks read-only
/// calls.
macro_rules! calls {
    ($($package:ident $path:literal $request:ident => $response:ident $($read:ident)?;)*) => {$(
        impl Call for $request {
            type Response = $response;
            const PATH: &'static str = concat!("/", stringify!($package), ".", $path);
            const IS_READ: bool = !stringify!($($read)?).is_empty();
        }

        impl Response for $response {
            fn shape() -> &'static Shape {
                output(<$request as Call>::PATH)
            }

            fn header(&self) -> ResponseHeader {
                self.header.unwrap_or_default()
            }
        }
    )*};
}

calls! {
    etcdserverpb "KV/Range" RangeRequest => RangeResponse read;
    etcdserverpb "KV/Put" PutRequest => PutResponse;
    etcdserverpb "KV/DeleteRange" DeleteRangeRequest => DeleteRangeResponse;
    etcdserverpb "KV/Txn" TxnRequest => TxnResponse;
    etcdserverpb "KV/Compact" CompactionRequest => CompactionResponse;
    etcdserverpb "Watch/Watch" WatchRequest => WatchResponse read;
    etcdserverpb "Lease/LeaseGrant" LeaseGrantRequest => LeaseGrantResponse;
    etcdserverpb "Lease/LeaseRevoke" LeaseRevokeRequest => LeaseRevokeResponse;
    etcdserverpb "Lease/LeaseKeepAlive" LeaseKeepAliveRequest => LeaseKeepAliveResponse read;
    etcdserverpb "Lease/LeaseTimeToLive" LeaseTimeToLiveRequest => LeaseTimeToLiveResponse read;
    etcdserverpb "Lease/LeaseLeases" LeaseLeasesRequest => LeaseLeasesResponse read;
    etcdserverpb "Cluster/MemberAdd" MemberAddRequest => MemberAddResponse;
    etcdserverpb "Cluster/MemberRemove" MemberRemoveRequest => MemberRemoveResponse;
    etcdserverpb "Cluster/MemberUpdate" MemberUpdateRequest => MemberUpdateResponse;
    etcdserverpb "Cluster/MemberList" MemberListRequest => MemberListResponse read;
    etcdserverpb "Cluster/MemberPromote" MemberPromoteRequest => MemberPromoteResponse;
    etcdserverpb "Maintenance/Alarm" AlarmRequest => AlarmResponse;
    etcdserverpb "Maintenance/Status" StatusRequest => StatusResponse read;
    etcdserverpb "Maintenance/Defragment" DefragmentRequest => DefragmentResponse;
    etcdserverpb "Maintenance/HashKV" HashKvRequest => HashKvResponse read;
    etcdserverpb "Maintenance/Snapshot" SnapshotRequest => SnapshotResponse read;
    etcdserverpb "Maintenance/MoveLeader" MoveLeaderRequest => MoveLeaderResponse;
    etcdserverpb "Maintenance/Downgrade" DowngradeRequest => DowngradeResponse;
    etcdserverpb "Auth/AuthEnable" AuthEnableRequest => AuthEnableResponse;
    etcdserverpb "Auth/AuthDisable" AuthDisableRequest => AuthDisableResponse;
    etcdserverpb "Auth/AuthStatus" AuthStatusRequest => AuthStatusResponse read;
    etcdserverpb "Auth/Authenticate" AuthenticateRequest => AuthenticateResponse read;
    etcdserverpb "Auth/UserAdd" AuthUserAddRequest => AuthUserAddResponse;
    etcdserverpb "Auth/UserGet" AuthUserGetRequest => AuthUserGetResponse read;
    etcdserverpb "Auth/UserList" AuthUserListRequest => AuthUserListResponse read;
    etcdserverpb "Auth/UserDelete" AuthUserDeleteRequest => AuthUserDeleteResponse;
    etcdserverpb "Auth/UserChangePassword" AuthUserChangePasswordRequest => AuthUserChangePasswordResponse;
    etcdserverpb "Auth/UserGrantRole" AuthUserGrantRoleRequest => AuthUserGrantRoleResponse;
    etcdserverpb "Auth/UserRevokeRole" AuthUserRevokeRoleRequest => AuthUserRevokeRoleResponse;
    etcdserverpb "Auth/RoleAdd" AuthRoleAddRequest => AuthRoleAddResponse;
    etcdserverpb "Auth/RoleGet" AuthRoleGetRequest => AuthRoleGetResponse read;
    etcdserverpb "Auth/RoleList" AuthRoleListRequest => AuthRoleListResponse read;
    etcdserverpb "Auth/RoleDelete" AuthRoleDeleteRequest => AuthRoleDeleteResponse;
    etcdserverpb "Auth/RoleGrantPermission" AuthRoleGrantPermissionRequest => AuthRoleGrantPermissionResponse;
    etcdserverpb "Auth/RoleRevokePermission" AuthRoleRevokePermissionRequest => AuthRoleRevokePermissionResponse;
    v3lockpb "Lock/Lock" LockRequest => LockResponse;
    v3electionpb "Election/Campaign" CampaignRequest => CampaignResponse;
    v3electionpb "Election/Observe" LeaderRequest => LeaderResponse read;
    v3electionpb "Election/Resign" ResignRequest => ResignResponse;
    coredpb "Limits/LimitSet" LimitSetRequest => LimitSetResponse;
    coredpb "Limits/LimitList" LimitListRequest => LimitListResponse read;
    coredpb "Standby/Status" StandbyStatusRequest => StandbyStatusResponse read;
    coredpb "Standby/TakeOver" TakeOverRequest => TakeOverResponse;
    coredpb "Backups/ReportBackup" ReportBackupRequest => ReportBackupResponse;
    coredpb "Backups/GiveUpArchive" GiveUpArchiveRequest => GiveUpArchiveResponse;
    coredpb "Roster/RosterApply" RosterApplyRequest => RosterApplyResponse;
    coredpb "Roster/RosterList" RosterListRequest => RosterListResponse read;
    coredpb "Roster/MemberReplace" MemberReplaceRequest => MemberReplaceResponse;
}

/// Returns the `Shape` (field descriptions) of the response of the method at `path`.
fn output(path: &str) -> &'static Shape {
    let method = Method::at(path).expect("a method of the API");
    shape::find(method.output()).expect("each response has a shape")
}

/// The streaming range method. It shares `RangeRequest` with `Range`, so it cannot have its own
/// [`Call`] impl.
pub const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
