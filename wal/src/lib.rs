//! A write-ahead log: a durable sequence of byte records.
//!
//! A [`Log`] batches opaque records into groups, writes each group with one aligned write, and
//! reports the latest durable record.
//!
//! **Invariants.** Opening the log replays every record that was ever reported durable, in order,
//! or fails with the location of the corruption. Only `open`, `verify`, `flush` and `close` block,
//! and dropping a log waits for its I/O in flight.
//!
//! **It must not know** about Raft, keys or clients. A `Log` reads no clock: the caller passes the
//! time to [`Log::tick`].
//!
//! ```text
//! append ─▶ forming group ─▶ submit ─▶ one write ─▶ complete ─▶ durable sequence
//!                 ▲                        │ O_DIRECT, RWF_DSYNC into a zero-filled segment
//!                 └── records that arrive while a write is in flight form the next group
//! ```
//!
//! A log is stored in preallocated files (segments), and a record as one or more checksummed
//! frames. [`segment`] describes the file header, [`record`] the frame format, and [`recover`]
//! how a torn write is distinguished from corruption.

mod area;
mod buffer;
pub mod disk;
mod error;
mod group;
mod log;
mod names;
mod options;
mod owner;
pub mod record;
pub mod recover;
pub mod segment;
#[cfg(feature = "testing")]
pub mod testing;

pub use area::{Area, ReceivedPart};
pub use buffer::{BLOCK_BYTES, Buffer};
pub use disk::Disk;
pub use error::Error;
pub use log::{Log, Offset, Stats};
pub use options::Options;
pub use owner::Owner;
pub use record::{PAYLOAD_BYTES_MAX, Sequence};
pub use recover::{Record, RecoverySummary, TornTail};
