//! Control state: leases, alarms, users, compactions, the range map, and published member
//! attributes (R13).
//!
//! ```text
//! core 0       logs a control record in lane 0, with a stamp: the revision counter
//! core 0       TakeEffect ─▶ all cores    when the record is committed, and W has reached the stamp
//! each core    updates its copy and any dependent state, then acknowledges
//! core 0       responds to the client     when all cores have
//! ```
//!
//! ```text
//! records      queue of pending records        proposed_state   alarms, users, published members
//! leases       grants and renewals             revocation       revokes leases, deletes keys (R9)
//! compaction   client compactions              auto_compact     the automatic schedule
//! gc           removes old versions            cluster_version  which formats may be written
//! ```
//!
//! All but `gc` run on core 0. Each core applies the records in `dispatch::control_records`.

pub mod auto_compact;
pub mod cluster_version;
pub mod compaction;
pub mod gc;
pub mod leases;
pub mod proposed_state;
pub mod records;
pub mod revocation;
