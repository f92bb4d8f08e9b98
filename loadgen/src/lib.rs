//! A load generator for any server with the etcd v3 API.
//!
//! **Invariants.** It uses only the public API, so results for cored and etcd are comparable. The
//! cluster may be in production, so it writes only under its prefix, deletes only keys that it has
//! created, and compacts only if it is told to.
//! A figure for which it has too few samples is omitted, and a run that did nothing fails.
//! **It must not know** about the server's internals.
//!
//! In a *closed loop*, each client sends its next request when the previous response arrives, which
//! measures the server's maximum throughput. In an *open loop*, a schedule decides when each
//! request is due regardless of earlier responses, which measures the latency that users see at a
//! given rate. An open loop reports two latencies: the *response time* since the request was due,
//! and the *service time* since it was sent.
//!
//! Each thread has its own executor, connections, clients and histograms, and shares only a few
//! counters. The main thread (`Coordinator`) collects the histograms once per second.
//!
//! With `--verify`, every client records its acknowledged writes, and all of them are read back
//! after the run. With the `watch` workload, every watcher checks that it misses no event.
//!
//! The modules are listed in reading order: arguments, run, clients, connections, results.

pub mod args;
pub mod cleanup;
pub mod existing_keys;
pub mod invocation;
pub mod no_space;
pub mod quota;
pub mod run;
pub mod server;
pub mod sweep;
pub mod workload_name;

pub mod kubernetes;
pub mod watch;
pub mod worker;

pub mod pace;
pub mod schedule;

pub mod keyspace;
pub mod tag;
pub mod workload;

pub mod readback;
pub mod verify;

pub mod cheap;
pub mod client;
pub mod headers;
pub mod wire;

pub mod history;
pub mod record;
pub mod usage;
pub mod validity;

pub mod baseline;
pub mod hlog;
mod numbers;
pub mod page;
pub mod report;
pub mod screen;
pub mod sizing;

#[cfg(test)]
mod fake;
