//! Control state: leases, alarms, users, compactions, the range map, and published member
//! attributes (R13).
//!
//! ```text
//! core 0       takes the next position, logs the record in lane 0, and appends it to the feed
//! each core    applies the feed up to W before it handles any input
//! core 0       responds to the client     when W has reached the position
//! ```
//!
//! ```text
//! records      records that all cores confirm   proposed_state   alarms, users, published members
//! leases       grants and renewals             revocation       revokes leases, deletes keys (R9)
//! compaction   client compactions              auto_compact     the automatic schedule
//! gc           removes old versions            cluster_version  which formats may be written
//! tenants      limits per user and prefix
//! ```
//!
//! All but `gc` and `tenants` run on core 0. Each core applies the records in
//! `dispatch::control_records`.

pub mod auto_compact;
pub mod cluster_version;
pub mod compaction;
pub mod gc;
pub mod leases;
pub mod proposed_state;
pub mod records;
pub mod revocation;
mod tenants;
