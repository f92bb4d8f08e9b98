//! cored: a distributed key-value store that speaks the etcd v3 API.
//!
//! `docs/design.md` explains the architecture. The modules below are in reading order: a module uses
//! only modules of its own group and of the groups above it. Everything from [`redo`] to [`engine`] is
//! synchronous and uses no socket, file, clock or thread. The modules after [`engine`] wait for these,
//! on the executors of [`runtime`]. `coredctl` is a program of its own in `src/ctl`, which uses this library.
//!
//! Data is stored in the logs (crate `cored_wal`), whose records [`lane`] defines, and in checkpoints,
//! whose blocks are defined in [`mvcc`] and whose manifest is defined in [`checkpoint`].

pub mod config;
pub mod keys;
pub mod metrics;
pub mod release;
pub mod sizes;

pub mod redo;

pub mod auth;
pub mod cluster;
pub mod lease;
pub mod mvcc;
pub mod watch;

pub mod lane;

pub mod checkpoint;
pub mod order;
pub mod route;
pub mod txn;

pub mod backup;
pub mod control;
pub mod request;

pub mod replay;
pub mod shard;

pub mod engine;

pub mod dns;
pub mod runtime;
pub mod turns;

pub mod tls;

pub mod api;
pub mod client;
pub mod follow;

pub mod front;
pub mod peer;

pub mod node;
pub mod storage;

#[cfg(any(test, feature = "sim"))]
pub mod sim;
