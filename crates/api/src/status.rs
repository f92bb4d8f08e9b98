//! The errors returned to clients, with etcd's gRPC codes and messages. Clients match on the
//! messages, so they must be identical to etcd's. The names follow etcd's documentation.

use std::borrow::Cow;

use cored_engine::request::{self, MemberError};
use cored_proto::sizes;
use cored_store::auth;
use cored_store::txn::TxnError;
use cored_store::watch::StreamError;

#[derive(Clone, Copy, PartialEq, Eq, Debug, prost::Enumeration)]
#[repr(u8)]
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
    /// Converts a numeric code. Unrecognized ones map to `Unknown`.
    pub fn from_number(number: u32) -> Code {
        Code::try_from(number.cast_signed()).unwrap_or(Code::Unknown)
    }
}

/// A large response has lost its pinned revision.
pub(crate) const PIN_REVOKED: Status = Status::fixed(
    Code::Aborted,
    "the response was aborted: its compacted revision had to be freed to stay within the quota",
);

/// What a fenced cored says where etcd says [`Status::CORRUPT`].
pub(crate) const FENCED: Status = Status::fixed(
    Code::FailedPrecondition,
    "this cluster is fenced: another one is taking over from it, or has done so",
);

/// Maximum message length. Some messages echo part of the request, which can be several MiB.
const TEXT_BYTES_MAX: usize = 1024;

/// The status of a failed call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    pub code: Code,
    pub message: Cow<'static, str>,
}

impl Status {
    pub const fn fixed(code: Code, message: &'static str) -> Status {
        Status { code, message: Cow::Borrowed(message) }
    }

    /// An `Unimplemented` status with grpc-go's message.
    pub fn unimplemented(method: &str) -> Status {
        let message = Cow::Owned(format!("method {method} not implemented"));
        Status { code: Code::Unimplemented, message }
    }

    /// The message, truncated for sending to the client.
    pub fn text(&self) -> &str {
        &self.message[..self.message.floor_char_boundary(TEXT_BYTES_MAX)]
    }

    /// Formats the status as Go does. etcd reports watch request errors in this form.
    pub fn to_go_string(&self) -> String {
        format!("rpc error: code = {:?} desc = {}", self.code, self.message)
    }

    /// Replaces the code with `Unknown`. etcd's lock and election services use it for all errors,
    /// because they are clients of their own server and pass its errors through.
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
    EMPTY_KEY = InvalidArgument "etcdserver: key is not provided";
    /// `ignore_value` or `ignore_lease` with a key that does not exist, or an empty operation.
    KEY_NOT_FOUND = InvalidArgument "etcdserver: key not found";
    /// `ignore_value` together with a value.
    VALUE_PROVIDED = InvalidArgument "etcdserver: value is provided";
    /// `ignore_lease` together with a lease.
    LEASE_PROVIDED = InvalidArgument "etcdserver: lease is provided";
    /// A transaction has more compares or operations than `--max-txn-ops`, or rereads the same keys
    /// too often.
    TOO_MANY_OPS = InvalidArgument "etcdserver: too many operations in txn request";
    /// A transaction branch writes a key twice.
    DUPLICATE_KEY = InvalidArgument "etcdserver: duplicate key given in txn request";
    INVALID_SORT_OPTION = InvalidArgument "etcdserver: invalid sort option";
    INVALID_CLIENT_API_VERSION = InvalidArgument "etcdserver: invalid client api version";
    UNHEALTHY = Unavailable "etcdserver: unhealthy cluster";
    MEMBER_BAD_URLS = InvalidArgument "etcdserver: given member URLs are invalid";
    /// The request exceeds `--max-request-bytes`.
    REQUEST_TOO_LARGE = InvalidArgument "etcdserver: request is too large";
    /// The response is larger than clients accept, or needs too much memory.
    RESPONSE_TOO_LARGE = ResourceExhausted "etcdserver: response is too large";
    COMPACTED = OutOfRange "etcdserver: mvcc: required revision has been compacted";
    FUTURE_REVISION = OutOfRange "etcdserver: mvcc: required revision is a future revision";
    LEASE_NOT_FOUND = NotFound "etcdserver: requested lease not found";
    LEASE_EXISTS = FailedPrecondition "etcdserver: lease already exists";
    LEASE_TTL_TOO_LARGE = OutOfRange "etcdserver: too large lease TTL";
    /// The write would exceed the quota, or the `NOSPACE` alarm is active.
    NO_SPACE = ResourceExhausted "etcdserver: mvcc: database space exceeded";
    CORRUPT = DataLoss "etcdserver: corrupt cluster";
    /// etcd declares this as `ResourceExhausted`, but sends `Unknown`.
    TOO_MANY_REQUESTS = Unknown "etcdserver: too many requests";
    NO_LEADER = Unavailable "etcdserver: no leader";
    /// Only the leader can transfer leadership.
    NOT_LEADER = FailedPrecondition "etcdserver: not leader";
    /// Leadership can only be transferred to a voter.
    BAD_LEADER_TRANSFEREE = FailedPrecondition "etcdserver: bad leader transferee";
    DEFRAGMENT_NO_ROOM = ResourceExhausted "cored: garbage remains, because the disk has too little free space to copy the live data of one file, or a backup holds the old files";
    DEFRAGMENT_FAILED = Internal "cored: cannot defragment, because a checkpoint has failed; see the member's log";
    MOVE_TOO_LONG = Unknown "etcdserver: request timed out, leader transfer took too long";
    DOWNGRADE_IN_PROCESS = FailedPrecondition "etcdserver: cluster has a downgrade job in progress";
    WRONG_DOWNGRADE_VERSION_FORMAT = InvalidArgument "etcdserver: wrong downgrade target version format";
    INVALID_DOWNGRADE_TARGET = InvalidArgument "etcdserver: invalid downgrade target version";
    UNKNOWN_METHOD = Unknown "etcdserver: unknown method";
    LEADER_CHANGED = Unavailable "etcdserver: leader changed";
    STOPPED = Unavailable "etcdserver: server stopped";
    /// The request may or may not have been executed.
    TIMEOUT = Unavailable "etcdserver: request timed out";
    AUTH_NOT_ENABLED = FailedPrecondition "etcdserver: authentication is not enabled";
    AUTH_FAILED = InvalidArgument "etcdserver: authentication failed, invalid user ID or password";
    /// The token is unknown, invalid or expired.
    INVALID_AUTH_TOKEN = Unauthenticated "etcdserver: invalid auth token";
    ROOT_USER_NOT_EXIST = FailedPrecondition "etcdserver: root user does not exist";
    ROOT_ROLE_NOT_EXIST = FailedPrecondition "etcdserver: root user does not have root role";
    USER_ALREADY_EXIST = FailedPrecondition "etcdserver: user name already exists";
    USER_EMPTY = InvalidArgument "etcdserver: user name is empty";
    USER_NOT_FOUND = FailedPrecondition "etcdserver: user name not found";
    ROLE_ALREADY_EXIST = FailedPrecondition "etcdserver: role name already exists";
    ROLE_NOT_FOUND = FailedPrecondition "etcdserver: role name not found";
    ROLE_EMPTY = InvalidArgument "etcdserver: role name is empty";
    PERMISSION_NOT_GIVEN = InvalidArgument "etcdserver: permission not given";
    PERMISSION_DENIED = PermissionDenied "etcdserver: permission denied";
    ROLE_NOT_GRANTED = FailedPrecondition "etcdserver: role is not granted to the user";
    PERMISSION_NOT_GRANTED = FailedPrecondition "etcdserver: permission is not granted to the role";
    /// The only auth error without the `etcdserver:` prefix.
    NO_PASSWORD_USER = Unknown "auth: authentication failed, password was given for no password user";
    AUTH_OLD_REVISION = InvalidArgument "etcdserver: revision of auth store is old";
    INVALID_AUTH_MANAGEMENT = InvalidArgument "etcdserver: invalid auth management";
    STREAM_SORTED = Unimplemented "RangeStream does not support custom sort orders";
    STREAM_FILTERED = Unimplemented "RangeStream does not support revision filters";
    ELECTION_NO_LEADER = Unknown "election: no leader";
    ELECTION_NOT_LEADER = Unknown "election: not leader";
    ELECTION_LEADER_MISSING = Unknown r#""leader" field must be provided"#;
    /// The lease expired while its owner was waiting for the lock.
    LOCK_SESSION_EXPIRED = Unknown "mutex: session is expired";
    UNKNOWN_SERVICE = NotFound "unknown service";
    NO_REQUEST = Internal "cardinality violation: received no request message from non-client-streaming RPC";
}

/// `Unavailable` is the code for which clients open a new stream, with a new login, and resume.
impl From<StreamError> for Status {
    fn from(error: StreamError) -> Status {
        match error {
            StreamError::AccessChanged => Status::fixed(
                Code::Unavailable,
                "users or permissions have changed; log in again and resume the watch",
            ),
            StreamError::Corrupt => Status::CORRUPT,
            StreamError::TooLarge => Status::fixed(Code::ResourceExhausted, sizes::TOO_LARGE),
            // The new stream's watcher is canceled with the compaction's revision.
            StreamError::Compacted => Status::fixed(
                Code::Unavailable,
                "a compaction has removed the rest of a response; resume the watch",
            ),
        }
    }
}

impl From<TxnError> for Status {
    fn from(rejection: TxnError) -> Status {
        match rejection {
            TxnError::KeyNotFound => Status::KEY_NOT_FOUND,
            TxnError::LeaseNotFound => Status::LEASE_NOT_FOUND,
            TxnError::Compacted => Status::COMPACTED,
            TxnError::FutureRevision => Status::FUTURE_REVISION,
            TxnError::ResponseTooLarge => Status::RESPONSE_TOO_LARGE,
            TxnError::RecordTooLarge => Status::REQUEST_TOO_LARGE,
            TxnError::TooMuchWork => Status::TOO_MANY_OPS,
            TxnError::OverQuota => Status::NO_SPACE,
            // Only if the limit was removed before the API could look it up.
            TxnError::PrefixFull { .. } => Status::fixed(Code::ResourceExhausted, "limit exceeded"),
            // Also for a user who may write no key, and so has a limit without a name.
            TxnError::TooManyLeases => {
                Status::fixed(Code::ResourceExhausted, "this user may have no more leases")
            }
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

impl From<auth::AuthError> for Status {
    fn from(rejection: auth::AuthError) -> Status {
        match rejection {
            auth::AuthError::RootUserNotExist => Status::ROOT_USER_NOT_EXIST,
            auth::AuthError::RootRoleNotExist => Status::ROOT_ROLE_NOT_EXIST,
            auth::AuthError::UserAlreadyExist => Status::USER_ALREADY_EXIST,
            auth::AuthError::UserEmpty => Status::USER_EMPTY,
            auth::AuthError::UserNotFound => Status::USER_NOT_FOUND,
            auth::AuthError::RoleAlreadyExist => Status::ROLE_ALREADY_EXIST,
            auth::AuthError::RoleNotFound => Status::ROLE_NOT_FOUND,
            auth::AuthError::RoleEmpty => Status::ROLE_EMPTY,
            auth::AuthError::PermissionNotGiven => Status::PERMISSION_NOT_GIVEN,
            auth::AuthError::PermissionDenied => Status::PERMISSION_DENIED,
            auth::AuthError::RoleNotGranted => Status::ROLE_NOT_GRANTED,
            auth::AuthError::PermissionNotGranted => Status::PERMISSION_NOT_GRANTED,
            auth::AuthError::NoPasswordUser => Status::NO_PASSWORD_USER,
            auth::AuthError::OldRevision => Status::AUTH_OLD_REVISION,
            auth::AuthError::InvalidManagement => Status::INVALID_AUTH_MANAGEMENT,
        }
    }
}

impl From<request::Error> for Status {
    fn from(error: request::Error) -> Status {
        match error {
            request::Error::Rejected(rejection) => rejection.into(),
            request::Error::Member(error) => error.into(),
            request::Error::Auth(rejection) => rejection.into(),
            request::Error::Invalid(invalid) => invalid.into(),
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
