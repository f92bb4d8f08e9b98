//! The errors that clients get: gRPC codes and texts of etcd. Clients compare the texts, so they must be exactly the
//! same. The names are those of etcd's documentation.

use std::borrow::Cow;

use crate::auth;
use crate::request::{self, MemberError};
use crate::txn::Refusal;

/// A gRPC status code. The numbers are gRPC's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
#[allow(missing_docs, reason = "these are gRPC's names")]
pub enum Code {
    Ok = 0,
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Code {
    /// The code with this number; unknown numbers are `Unknown`.
    #[must_use]
    pub fn of_number(number: u32) -> Code {
        use Code::*;
        let all = [
            Ok,
            Canceled,
            Unknown,
            InvalidArgument,
            DeadlineExceeded,
            NotFound,
            AlreadyExists,
            PermissionDenied,
            ResourceExhausted,
            FailedPrecondition,
            Aborted,
            OutOfRange,
            Unimplemented,
            Internal,
            Unavailable,
            DataLoss,
            Unauthenticated,
        ];
        all.get(number as usize).copied().unwrap_or(Unknown)
    }
}

/// Longest text that clients get. Some texts repeat a part of the request, which can have some MiB.
const TEXT_BYTES_MAX: usize = 1024;

/// The status of a call that failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// The code.
    pub code: Code,
    /// The text for the client.
    pub message: Cow<'static, str>,
}

impl Status {
    /// A status with a fixed text.
    #[must_use]
    pub const fn fixed(code: Code, message: &'static str) -> Status {
        Status { code, message: Cow::Borrowed(message) }
    }

    /// The status of a method that is not implemented, with grpc-go's text.
    #[must_use]
    pub fn unimplemented(method: &str) -> Status {
        let message = Cow::Owned(format!("method {method} not implemented"));
        Status { code: Code::Unimplemented, message }
    }

    /// The beginning of the message, as clients get it.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.message[..self.message.floor_char_boundary(TEXT_BYTES_MAX)]
    }

    /// Formats the status like Go. etcd sends errors of watch requests as text.
    #[must_use]
    pub fn in_go_words(&self) -> String {
        format!("rpc error: code = {:?} desc = {}", self.code, self.message)
    }

    /// The same text with the code `Unknown`. All errors of etcd's lock and election services have this code, because
    /// these services are clients of their own server and return its errors.
    #[must_use]
    pub fn into_unknown(self) -> Status {
        Status { code: Code::Unknown, ..self }
    }
}

macro_rules! statuses {
    ($($(#[$doc:meta])* $name:ident = $code:ident $message:literal;)*) => {
        impl Status {
            $($(#[$doc])* pub const $name: Status = Status::fixed(Code::$code, $message);)*
        }
    };
}

statuses! {
    /// An empty key in a request, a comparison or an operation.
    EMPTY_KEY = InvalidArgument "etcdserver: key is not provided";
    /// `ignore_value` or `ignore_lease` with a key that does not exist, or an empty operation.
    KEY_NOT_FOUND = InvalidArgument "etcdserver: key not found";
    /// `ignore_value` together with a value.
    VALUE_PROVIDED = InvalidArgument "etcdserver: value is provided";
    /// `ignore_lease` together with a lease.
    LEASE_PROVIDED = InvalidArgument "etcdserver: lease is provided";
    /// A list of a transaction has more than `--max-txn-ops` entries, or the transaction reads the same keys too often.
    TOO_MANY_OPS = InvalidArgument "etcdserver: too many operations in txn request";
    /// A key written twice on one branch of a transaction.
    DUPLICATE_KEY = InvalidArgument "etcdserver: duplicate key given in txn request";
    /// A sort order or target that does not exist.
    INVALID_SORT_OPTION = InvalidArgument "etcdserver: invalid sort option";
    /// An invalid `client-api-version`.
    INVALID_CLIENT_API_VERSION = InvalidArgument "etcdserver: invalid client api version";
    /// The peer URLs of a member are not valid URLs.
    MEMBER_BAD_URLS = InvalidArgument "etcdserver: given member URLs are invalid";
    /// More than `--max-request-bytes`.
    REQUEST_TOO_LARGE = InvalidArgument "etcdserver: request is too large";
    /// The answer is longer than clients accept, or needs too much memory.
    RESPONSE_TOO_LARGE = ResourceExhausted "etcdserver: response is too large";
    /// The requested revision was compacted.
    COMPACTED = OutOfRange "etcdserver: mvcc: required revision has been compacted";
    /// A revision that does not exist yet.
    FUTURE_REVISION = OutOfRange "etcdserver: mvcc: required revision is a future revision";
    /// The lease does not exist, or has expired.
    LEASE_NOT_FOUND = NotFound "etcdserver: requested lease not found";
    /// The ID of a new lease is in use.
    LEASE_EXISTS = FailedPrecondition "etcdserver: lease already exists";
    /// The time to live is too long.
    LEASE_TTL_TOO_LARGE = OutOfRange "etcdserver: too large lease TTL";
    /// The write would exceed the quota, or the alarm `NOSPACE` is raised.
    NO_SPACE = ResourceExhausted "etcdserver: mvcc: database space exceeded";
    /// The alarm `CORRUPT` is raised, because data is damaged.
    CORRUPT = DataLoss "etcdserver: corrupt cluster";
    /// Too many requests wait already. etcd declares the code `ResourceExhausted`, but sends `Unknown`.
    TOO_MANY_REQUESTS = Unknown "etcdserver: too many requests";
    /// There is no leader.
    NO_LEADER = Unavailable "etcdserver: no leader";
    /// Only the leader can transfer the leadership.
    NOT_LEADER = FailedPrecondition "etcdserver: not leader";
    /// The leadership can only be transferred to a voter.
    BAD_LEADER_TRANSFEREE = FailedPrecondition "etcdserver: bad leader transferee";
    /// The other member did not become leader in time.
    MOVE_TOO_LONG = Unknown "etcdserver: request timed out, leader transfer took too long";
    /// The cluster goes back to an older release already.
    DOWNGRADE_IN_PROCESS = FailedPrecondition "etcdserver: cluster has a downgrade job in progress";
    /// The target of a downgrade is no version.
    WRONG_DOWNGRADE_VERSION_FORMAT = InvalidArgument "etcdserver: wrong downgrade target version format";
    /// The cluster cannot go back to this version.
    INVALID_DOWNGRADE_TARGET = InvalidArgument "etcdserver: invalid downgrade target version";
    /// An action that does not exist.
    UNKNOWN_METHOD = Unknown "etcdserver: unknown method";
    /// The leader changed during the request.
    LEADER_CHANGED = Unavailable "etcdserver: leader changed";
    /// The member is stopping.
    STOPPED = Unavailable "etcdserver: server stopped";
    /// The request timed out. It may have been executed.
    TIMEOUT = Unavailable "etcdserver: request timed out";
    /// A login while authentication is disabled.
    AUTH_NOT_ENABLED = FailedPrecondition "etcdserver: authentication is not enabled";
    /// Unknown user or wrong password.
    AUTH_FAILED = InvalidArgument "etcdserver: authentication failed, invalid user ID or password";
    /// The token is unknown, invalid or expired.
    INVALID_AUTH_TOKEN = Unauthenticated "etcdserver: invalid auth token";
    /// See [`auth::Refusal`].
    ROOT_USER_NOT_EXIST = FailedPrecondition "etcdserver: root user does not exist";
    /// See [`auth::Refusal`].
    ROOT_ROLE_NOT_EXIST = FailedPrecondition "etcdserver: root user does not have root role";
    /// See [`auth::Refusal`].
    USER_ALREADY_EXIST = FailedPrecondition "etcdserver: user name already exists";
    /// See [`auth::Refusal`].
    USER_EMPTY = InvalidArgument "etcdserver: user name is empty";
    /// See [`auth::Refusal`].
    USER_NOT_FOUND = FailedPrecondition "etcdserver: user name not found";
    /// See [`auth::Refusal`].
    ROLE_ALREADY_EXIST = FailedPrecondition "etcdserver: role name already exists";
    /// See [`auth::Refusal`].
    ROLE_NOT_FOUND = FailedPrecondition "etcdserver: role name not found";
    /// See [`auth::Refusal`].
    ROLE_EMPTY = InvalidArgument "etcdserver: role name is empty";
    /// See [`auth::Refusal`].
    PERMISSION_NOT_GIVEN = InvalidArgument "etcdserver: permission not given";
    /// See [`auth::Refusal`].
    PERMISSION_DENIED = PermissionDenied "etcdserver: permission denied";
    /// See [`auth::Refusal`].
    ROLE_NOT_GRANTED = FailedPrecondition "etcdserver: role is not granted to the user";
    /// See [`auth::Refusal`].
    PERMISSION_NOT_GRANTED = FailedPrecondition "etcdserver: permission is not granted to the role";
    /// See [`auth::Refusal`]. The only text without the prefix `etcdserver:`.
    NO_PASSWORD_USER = Unknown "auth: authentication failed, password was given for no password user";
    /// See [`auth::Refusal`].
    AUTH_OLD_REVISION = InvalidArgument "etcdserver: revision of auth store is old";
    /// See [`auth::Refusal`].
    INVALID_AUTH_MANAGEMENT = InvalidArgument "etcdserver: invalid auth management";
    /// A streamed range must have the order of the keys.
    STREAM_SORTED = Unimplemented "RangeStream does not support custom sort orders";
    /// A streamed range cannot be filtered by revisions.
    STREAM_FILTERED = Unimplemented "RangeStream does not support revision filters";
    /// An election without candidates.
    ELECTION_NO_LEADER = Unknown "election: no leader";
    /// The caller is not the leader of the election.
    ELECTION_NOT_LEADER = Unknown "election: not leader";
    /// The request has no leader key.
    ELECTION_LEADER_MISSING = Unknown r#""leader" field must be provided"#;
    /// The lease expired while its owner waited for the lock.
    LOCK_SESSION_EXPIRED = Unknown "mutex: session is expired";
    /// A health check of an unknown service.
    UNKNOWN_SERVICE = NotFound "unknown service";
    /// A streaming call without its request.
    NO_REQUEST = Internal "cardinality violation: received no request message from non-client-streaming RPC";
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Status {
        match refusal {
            Refusal::KeyNotFound => Status::KEY_NOT_FOUND,
            Refusal::LeaseNotFound => Status::LEASE_NOT_FOUND,
            Refusal::Compacted => Status::COMPACTED,
            Refusal::FutureRevision => Status::FUTURE_REVISION,
            Refusal::TooLong => Status::RESPONSE_TOO_LARGE,
            Refusal::KeepsTooMuch => Status::REQUEST_TOO_LARGE,
            Refusal::ReadsTooMuch => Status::TOO_MANY_OPS,
        }
    }
}

impl From<MemberError> for Status {
    fn from(error: MemberError) -> Status {
        let code = match error {
            MemberError::NotFound => Code::NotFound,
            // etcd declares FailedPrecondition, but sends Unknown.
            MemberError::NotEnoughStarted => Code::Unknown,
            _ => Code::FailedPrecondition,
        };
        Status { code, message: Cow::Owned(format!("etcdserver: {error}")) }
    }
}

impl From<auth::Refusal> for Status {
    fn from(refusal: auth::Refusal) -> Status {
        match refusal {
            auth::Refusal::RootUserNotExist => Status::ROOT_USER_NOT_EXIST,
            auth::Refusal::RootRoleNotExist => Status::ROOT_ROLE_NOT_EXIST,
            auth::Refusal::UserAlreadyExist => Status::USER_ALREADY_EXIST,
            auth::Refusal::UserEmpty => Status::USER_EMPTY,
            auth::Refusal::UserNotFound => Status::USER_NOT_FOUND,
            auth::Refusal::RoleAlreadyExist => Status::ROLE_ALREADY_EXIST,
            auth::Refusal::RoleNotFound => Status::ROLE_NOT_FOUND,
            auth::Refusal::RoleEmpty => Status::ROLE_EMPTY,
            auth::Refusal::PermissionNotGiven => Status::PERMISSION_NOT_GIVEN,
            auth::Refusal::PermissionDenied => Status::PERMISSION_DENIED,
            auth::Refusal::RoleNotGranted => Status::ROLE_NOT_GRANTED,
            auth::Refusal::PermissionNotGranted => Status::PERMISSION_NOT_GRANTED,
            auth::Refusal::NoPasswordUser => Status::NO_PASSWORD_USER,
            auth::Refusal::OldRevision => Status::AUTH_OLD_REVISION,
            auth::Refusal::InvalidManagement => Status::INVALID_AUTH_MANAGEMENT,
        }
    }
}

impl From<request::Error> for Status {
    fn from(error: request::Error) -> Status {
        match error {
            request::Error::Refused(refusal) => refusal.into(),
            request::Error::Member(error) => error.into(),
            request::Error::Auth(refusal) => refusal.into(),
            request::Error::LeaseExists => Status::LEASE_EXISTS,
            request::Error::NoSpace => Status::NO_SPACE,
            request::Error::Corrupt => Status::CORRUPT,
            request::Error::TooManyRequests => Status::TOO_MANY_REQUESTS,
            request::Error::NoLeader => Status::NO_LEADER,
            request::Error::LeaderChanged => Status::LEADER_CHANGED,
            request::Error::Stopped => Status::STOPPED,
            request::Error::Timeout => Status::TIMEOUT,
        }
    }
}
