//! Lease state.
//!
//! - [`AttachedKeys`], one per shard, indexes the keys attached to each lease.
//! - [`Table`], one per core, holds all leases.
//! - [`Clock`], on the coordinator, tracks their deadlines.
//!
//! Callers supply the current time and log the changes. `engine::control::revocation` revokes
//! leases and deletes their keys.

mod clock;
mod index;
mod search;
mod table;

pub use clock::{Clock, Renewal, TimeToLive};
pub use index::{AttachedKey, AttachedKeys, Binding, MovedBindings};
pub use search::Search;
pub use table::{LoggedLease, Table};
