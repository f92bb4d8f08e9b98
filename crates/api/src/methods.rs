//! The table of all methods. Admission checks each call by its row, and a method of the `.proto`
//! files does not compile without one.

use std::rc::Rc;

use bytes::Bytes;
use cored_engine::request::ReadLimits;
use cored_proto::{Method, etcdserverpb as pb};

use crate::call::Call;
use crate::services::auth::IntoCommand as _;
use crate::status::Status;
use crate::stream::{Requests, Responses};
use crate::{Api, BoxFuture, Response, decode, encode, single_request};

/// What admission knows about a method.
#[derive(Clone, Copy)]
pub struct Properties {
    pub access: Access,
    pub size: Size,
    pub(crate) effect: Effect,
    pub(crate) place: Place,
    pub(crate) handler: Handler,
    /// Its paths in the JSON gateway, below `/v3/`.
    pub routes: &'static [&'static str],
}

impl Properties {
    /// Whether the method is Put, Range, DeleteRange or Txn, whose calls can be parked.
    #[inline]
    pub fn is_kv(&self) -> bool {
        matches!(self.handler, Handler::Kv)
    }

    /// Whether a call waits for an unknown token to arrive from another member. The tokens of a
    /// standby's source never do.
    pub(crate) fn waits_for_token(&self) -> bool {
        self.access != Access::Diagnosis
    }

    /// Whether the method is served to anyone, even by a member that knows no users yet.
    pub(crate) fn is_health_check(&self) -> bool {
        self.access == Access::Anyone && self.place == Place::Local
    }
}

/// Who may call a method while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Anyone,
    /// It depends on the request, which the handler must authorize to get a `Permit`. A caller
    /// without an identity may send a [small](Size::Small) one, to get the error that etcd gives.
    Checked,
    /// Any user.
    User,
    /// Users with the root role, which the leader must confirm.
    Root,
    /// Like `Root`, but a standby needs no quorum for it while its source responds.
    Diagnosis,
}

/// A method's largest request, after decompression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Size {
    /// 4 KiB, for numbers and credentials.
    Small,
    /// 64 KiB, for names and URLs.
    Names,
    /// `--max-request-bytes` plus 512 KiB, as in etcd, for keys and values.
    Keys,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// None, so the call can be retried.
    Read,
    Write,
    /// The call is administrative, and always audited.
    Admin,
}

/// Where a standby has a method served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    Local,
    Source,
    /// At the source, which still serves it after a takeover. The response is valid only if this
    /// cluster is confirmed to be a standby afterwards.
    Confirmed,
    /// Like `Confirmed`, for a call whose effect a takeover would lose, because no fence stops it. It
    /// waits while a takeover is in progress, both before it is sent and before it is acknowledged.
    Held,
}

type Served<'a, T> = BoxFuture<'a, Result<T, Status>>;

/// How a method runs, and what it costs.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    /// Consists of one engine request, for which it waits without a task; see [`Api::start_kv`].
    Kv,
    /// Reserves memory and a part of its owner's window itself, by what the request reads and
    /// writes.
    Keys(for<'a> fn(&'a Api, &'a Call, Bytes) -> Served<'a, Response>),
    /// Runs with this many bytes reserved for its response, and a matching part of the window.
    /// Unless that is 0, it runs again with more if its response does not fit.
    Unary(usize, for<'a> fn(&'a Rc<Api>, &'a Call, Bytes) -> Served<'a, Bytes>),
    /// May wait indefinitely, so it holds nothing but its request and the copies that it makes.
    Waits(for<'a> fn(&'a Rc<Api>, &'a Call, Bytes) -> Served<'a, Bytes>),
    Stream(for<'a> fn(&'a Api, &'a Call, &'a mut Requests, &'a Responses) -> Served<'a, ()>),
}

/// Wraps a handler that takes a decoded request and returns a response. `unknown` is for the lock
/// and election services; see [`Status::into_unknown`].
macro_rules! typed {
    ($handler:ident $(, $unknown:ident)?) => {
        |api, call, request| {
            Box::pin(async move {
                let response = api.$handler(call, decode(request)?).await;
                Ok(encode(&response$(.map_err(Status::$unknown))??))
            })
        }
    };
}

macro_rules! unary {
    ($($handler:tt)+) => { Handler::Unary(0, typed!($($handler)+)) };
}

/// For a response that lists all leases, all users, or the like. The method must change nothing.
macro_rules! listing {
    ($($handler:tt)+) => { Handler::Unary(ReadLimits::RANGE.bytes, typed!($($handler)+)) };
}

macro_rules! waits {
    ($($handler:tt)+) => { Handler::Waits(typed!($($handler)+)) };
}

macro_rules! keys {
    ($handler:ident) => {
        Handler::Keys(|api, call, request| Box::pin(api.$handler(call, request)))
    };
}

/// For a method with one request and many responses.
macro_rules! server_stream {
    ($handler:ident) => {
        Handler::Stream(|api, call, requests, responses| {
            Box::pin(
                async move { api.$handler(call, single_request(requests).await?, responses).await },
            )
        })
    };
}

macro_rules! stream {
    ($handler:ident) => {
        Handler::Stream(|api, call, requests, responses| {
            Box::pin(api.$handler(call, requests, responses))
        })
    };
}

/// For a change to users or roles whose request converts to a command.
macro_rules! command {
    ($request:ident) => {
        Handler::Unary(0, |api, call, request| {
            Box::pin(async move {
                let request: pb::$request = decode(request)?;
                Ok(encode(&api.change_auth(call, request.into_command()).await?))
            })
        })
    };
}

macro_rules! table {
    ($($method:ident: $access:ident $size:ident $effect:ident $place:ident $handler:expr, $($route:literal)*;)*) => {
        /// Returns a method's row.
        pub fn properties(method: Method) -> &'static Properties {
            match method {
                $(Method::$method => {
                    static ROW: Properties = Properties {
                        access: Access::$access,
                        size: Size::$size,
                        effect: Effect::$effect,
                        place: Place::$place,
                        handler: $handler,
                        routes: &[$($route),*],
                    };
                    &ROW
                })*
            }
        }
    };
}

table! {
    Range:                Checked Keys  Read  Confirmed Handler::Kv, "kv/range";
    RangeStream:          Checked Keys  Read  Confirmed server_stream!(range_stream), ;
    Put:                  Checked Keys  Write Source    Handler::Kv, "kv/put";
    DeleteRange:          Checked Keys  Write Source    Handler::Kv, "kv/deleterange";
    Txn:                  Checked Keys  Write Source    Handler::Kv, "kv/txn";
    Compact:              Root    Small Admin Source    unary!(compact), "kv/compaction";
    Watch:                Checked Keys  Read  Source    stream!(watch), "watch";

    LeaseGrant:           User    Small Write Source    unary!(lease_grant), "lease/grant";
    LeaseRevoke:          User    Small Write Source    unary!(lease_revoke), "lease/revoke" "kv/lease/revoke";
    LeaseKeepAlive:       User    Small Write Confirmed stream!(lease_keep_alive), "lease/keepalive";
    LeaseTimeToLive:      User    Small Read  Confirmed keys!(time_to_live), "lease/timetolive" "kv/lease/timetolive";
    LeaseLeases:          User    Small Read  Confirmed listing!(leases), "lease/leases" "kv/lease/leases";

    MemberAdd:            Root    Names Admin Local     unary!(member_add), "cluster/member/add";
    MemberRemove:         Root    Small Admin Local     unary!(member_remove), "cluster/member/remove";
    MemberUpdate:         Root    Names Admin Local     unary!(member_update), "cluster/member/update";
    MemberList:           User    Small Read  Local     unary!(member_list), "cluster/member/list";
    MemberPromote:        Root    Small Admin Local     unary!(member_promote), "cluster/member/promote";

    Alarm:                Checked Small Admin Held      unary!(alarm), "maintenance/alarm";
    Status:               User    Small Read  Local     unary!(status), "maintenance/status";
    Defragment:           Root    Small Admin Local     unary!(defragment), "maintenance/defragment";
    Hash:                 Root    Small Admin Source    unary!(hash), "maintenance/hash";
    HashKV:               Root    Small Admin Source    unary!(hash_kv), "maintenance/hashkv";
    Snapshot:             Root    Small Admin Source    server_stream!(snapshot), "maintenance/snapshot";
    MoveLeader:           Root    Small Admin Local     unary!(move_leader), "maintenance/transfer-leadership";
    Downgrade:            Root    Small Admin Local     unary!(downgrade), "maintenance/downgrade";

    Authenticate:         Anyone  Small Write Held      waits!(authenticate), "auth/authenticate";
    AuthStatus:           Anyone  Small Read  Confirmed unary!(auth_status), "auth/status";
    AuthEnable:           Root    Small Admin Held      command!(AuthEnableRequest), "auth/enable";
    AuthDisable:          Root    Small Admin Held      command!(AuthDisableRequest), "auth/disable";
    UserAdd:              Root    Names Admin Held      unary!(user_add), "auth/user/add";
    UserGet:              Checked Names Admin Confirmed listing!(user_get), "auth/user/get";
    UserList:             Root    Small Admin Confirmed listing!(user_list), "auth/user/list";
    UserDelete:           Root    Names Admin Held      command!(AuthUserDeleteRequest), "auth/user/delete";
    UserChangePassword:   Root    Names Admin Held      unary!(change_password), "auth/user/changepw";
    UserGrantRole:        Root    Names Admin Held      command!(AuthUserGrantRoleRequest), "auth/user/grant";
    UserRevokeRole:       Root    Names Admin Held      command!(AuthUserRevokeRoleRequest), "auth/user/revoke";
    RoleAdd:              Root    Names Admin Held      command!(AuthRoleAddRequest), "auth/role/add";
    RoleGet:              Checked Names Admin Confirmed listing!(role_get), "auth/role/get";
    RoleList:             Root    Small Admin Confirmed listing!(role_list), "auth/role/list";
    RoleDelete:           Root    Names Admin Held      command!(AuthRoleDeleteRequest), "auth/role/delete";
    RoleGrantPermission:  Root    Keys  Admin Held      command!(AuthRoleGrantPermissionRequest), "auth/role/grant";
    RoleRevokePermission: Root    Keys  Admin Held      command!(AuthRoleRevokePermissionRequest), "auth/role/revoke";

    Lock:                 Checked Keys  Write Source    waits!(lock, into_unknown), "lock/lock";
    Unlock:               Checked Keys  Write Source    unary!(unlock, into_unknown), "lock/unlock";
    Campaign:             Checked Keys  Write Source    waits!(campaign, into_unknown), "election/campaign";
    Proclaim:             Checked Keys  Write Source    keys!(serve_proclaim), "election/proclaim";
    Leader:               Checked Keys  Read  Confirmed keys!(leader), "election/leader";
    Observe:              Checked Keys  Read  Source    server_stream!(observe), "election/observe";
    Resign:               Checked Keys  Write Source    unary!(resign, into_unknown), "election/resign";

    HealthCheck:          Anyone  Small Read  Local     unary!(health_check), ;
    HealthList:           Anyone  Small Read  Local     unary!(health_list), ;
    HealthWatch:          Anyone  Small Read  Local     server_stream!(health_watch), ;

    LimitSet:             Root    Names Admin Local     unary!(limit_set), "limit/set";
    LimitList:            Root    Small Admin Local     listing!(limit_list), "limit/list";

    StandbyStatus:      Diagnosis Small Read  Local     waits!(standby_status), "standby/status";
    TakeOver:             Root    Small Admin Local     waits!(take_over), "standby/takeover";
    ReportBackup:         Root    Small Write Local     unary!(report_backup), "backup/report";
    GiveUpArchive:        Root    Small Admin Local     unary!(give_up_archive), "backup/giveup";

    RosterApply:          Root    Names Admin Local     unary!(roster_apply), "roster/apply";
    RosterList:           Root    Small Read  Local     unary!(roster_list), "roster/list";
    MemberReplace:        Root    Names Admin Local     unary!(member_replace), "roster/replace";
}
