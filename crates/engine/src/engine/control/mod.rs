//! Control state: leases, alarms, users, compactions, the range map, and published member
//! attributes (R13).
//!
//! ```text
//! who          does
//! core 0       takes the next position, logs the record in lane 0, and appends it to the feed
//! each core    applies the feed up to the watermark W before it handles any input
//! core 0       responds to the client once W has reached the record's position
//! ```
//!
//! ```text
//! module            purpose
//! records           tracks the records whose response waits until all cores have applied them
//! proposed_state    changes alarms, users, limits, standby state and published member attributes
//! leases            grants and renews leases
//! revocation        decides which leases are revoked next
//! revocation_batch  revokes a batch of leases and deletes their keys (R9)
//! compaction        validates and logs compactions
//! auto_compact      schedules automatic compactions
//! gc                removes old versions after a compaction
//! cluster_version   decides which formats may be written
//! archiver          logs the reports of an archiver
//! tenants           tracks the limits per user and prefix
//! ```
//!
//! A record is *in effect* on a core once that core has applied it.
//!
//! All but `gc` and `tenants` run on core 0. Each core applies the records in
//! `dispatch::control_records`.

pub mod archiver;
pub mod auto_compact;
pub mod cluster_version;
pub mod compaction;
pub mod gc;
pub mod leases;
pub mod proposed_state;
pub mod records;
pub mod revocation;
pub mod revocation_batch;
mod tenants;
