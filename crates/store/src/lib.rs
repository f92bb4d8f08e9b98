//! The data model: versioned keys, leases, users, watchers and transactions, and the records that
//! change them.
//!
//! **Invariants.** Everything here is synchronous and deterministic: the same calls in the same
//! order give the same bytes on every member. Threads share checkpoints and sealed layers and
//! indexes, which are immutable, and the cache of values, on which no result depends. They also share a
//! checkpoint's repair state and a few counters, such as the meters in `tenants`. All other data
//! belongs to one thread.
//!
//! **It must not know** about files, sockets, clocks, threads or Raft. Time is an argument. A
//! checkpoint's files are behind a trait, which background threads call, but never a core.
//!
//! The modules:
//!
//! ```text
//! types           revisions, IDs, key ranges         limits   bounds on the work of one turn
//! format_version  which release knows which format
//! redo            the replicated records             mvcc     keys and their versions
//! txn             evaluates transactions             watch    watchers and their events
//! lease           leases and their deadlines         auth     users, roles and permissions
//! cluster         member names, URLs and IDs         message_fields  encodings in peer messages
//! tenants         limits per user and prefix         probe    marks rare branches for tests
//! work            measures the work of a request     standby  what a standby knows of its source
//! pool            divides memory between clients     moved    indexes that follow a range move
//! ```
//!
//! `mvcc` uses `unsafe` in two places, both for performance: `ThinBytes`, a byte string behind a
//! thin pointer, and `ValidArchive::view`, which reads a verified block without revalidating it.
#![deny(unsafe_code)]

pub mod auth;
pub mod cluster;
pub mod format_version;
pub mod lease;
pub mod limits;
mod message_fields;
pub mod moved;
pub mod mvcc;
pub mod pool;
pub mod probe;
pub mod redo;
pub mod standby;
pub mod tenants;
pub mod txn;
pub mod types;
pub mod watch;
pub mod work;
