//! Lease state.
//!
//! - [`AttachedKeys`], one per shard, indexes the keys attached to each lease.
//! - [`Table`], one per core, holds all leases.
//! - [`Clock`], on the coordinator, tracks their deadlines.
//!
//! Callers supply the current time and log the changes. `engine::control::lease_end` revokes leases
//! and deletes their keys.

mod clock;
mod index;
mod table;

pub use clock::{Clock, Renewed};
pub use index::{AttachedKeys, Binding};
pub use table::{Logged, Table};
