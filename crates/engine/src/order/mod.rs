//! The global order of revisions across lanes: the counter, the watermark, and which revisions a
//! new epoch voids. It deals only in numbers and does not know what a revision contains.

pub mod epoch;
pub mod leader;
pub mod pins;
pub mod role;
pub mod usage;
pub mod watermark;

pub use epoch::{Epoch, EpochRecord, Epochs, OutOfOrder, Runs};
pub use leader::Leader;
pub use pins::{Pin, Pins};
pub use role::{Role, RoleChanges, RoleRequests};
pub use usage::Usage;
pub use watermark::Order;
