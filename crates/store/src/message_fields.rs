//! Wire encodings for this crate's types that occur in messages between members. The engine's
//! `codec` encodes the messages themselves. The errors here and those in `codec` share one set of
//! tags, so a new error needs a tag that neither file uses.

use crate::auth::{AuthError, Command, ForbiddenKeys, Hash, IssuedToken, Permit, Principal};
use crate::format_version::Release;
use crate::redo::fields::{Field, string};
use crate::redo::{self, Configuration, DecodeError, Reader, Record, RecordRef};
use crate::txn::TxnError;
use crate::{fields, variants, written_as};

variants! { Command {
    1 Enable,
    2 Disable,
    3 UserAdd { name, password, options },
    4 UserDelete { name },
    5 UserChangePassword { name, password },
    6 UserGrantRole { user, role },
    7 UserRevokeRole { user, role },
    8 RoleAdd { name },
    9 RoleDelete { name },
    10 RoleGrantPermission { role, permission },
    11 RoleRevokePermission { role, key, range_end },
} }

variants! { TxnError {
    1 KeyNotFound,
    2 LeaseNotFound,
    3 Compacted,
    4 FutureRevision,
    35 ResponseTooLarge,
    36 RecordTooLarge,
    37 TooMuchWork,
    38 OverQuota,
    39 PrefixFull { crc, of_keys },
    40 TooManyLeases,
} }

variants! { AuthError {
    20 RootUserNotExist,
    21 RootRoleNotExist,
    22 UserAlreadyExist,
    23 UserEmpty,
    24 UserNotFound,
    25 RoleAlreadyExist,
    26 RoleNotFound,
    27 RoleEmpty,
    28 PermissionNotGiven,
    29 PermissionDenied,
    30 RoleNotGranted,
    31 PermissionNotGranted,
    32 NoPasswordUser,
    33 OldRevision,
    34 InvalidManagement,
} }

fields! {
    IssuedToken { token, user, since }
    Principal { user, revision }
    Hash { 0 }
    ForbiddenKeys { ranges, why }
}

written_as! {
    Permit as u64: |permit| permit.number(), |number| Some(Permit::from_number(number));
}

/// A membership is sent as its redo record, in a format that every supported release can read.
impl Field for Configuration {
    fn put(&self, out: &mut Vec<u8>) {
        let mut record = Vec::new();
        redo::encode(&mut record, &Record::Members(self.clone()), Release::OLDEST);
        string(out, &record);
    }

    fn get(from: &mut Reader<'_>) -> Result<Configuration, DecodeError> {
        match Reader::new(from.string()?).record() {
            Ok(Some(RecordRef::Other(Record::Members(configuration)))) => Ok(configuration),
            _ => Err(from.malformed()),
        }
    }
}
