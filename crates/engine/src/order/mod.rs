//! What a member's cores share to keep one order across lanes: the counter of positions, the
//! watermark, the feed of control records, and the role.
//!
//! Other member-wide state is here too: the progress of the lanes and of a large revision, the
//! signals for checkpoints, the current leader, the pinned revisions, the bytes in use, the budget
//! for writes, and the activity that the cores publish for other threads.

pub mod activity;
mod cache_padded;
pub mod checkpoint_signals;
pub mod feed;
pub mod lane_progress;
pub mod large_revision;
pub mod leader;
mod memory_use;
mod packed;
pub mod pins;
pub mod role;
pub mod usage;
pub mod watermark;
mod write_budget;

pub use activity::Activity;
pub use feed::Feed;
pub use leader::Leader;
pub use memory_use::MemoryUse;
pub(crate) use memory_use::{Budgets, MemoryState, RejectedEntry};
pub use pins::{Pin, Pins};
pub use role::{Role, RoleChanges, RoleRequests};
pub use usage::{Quota, Usage};
pub use watermark::Order;
pub use write_budget::WriteBudget;
