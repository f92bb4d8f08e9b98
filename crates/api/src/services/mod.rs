//! The handlers of the methods, one service per file. Each decodes and validates its request, calls
//! the engine, and encodes the response.

pub mod alarm;
mod attempts;
pub(crate) mod auth;
pub mod backup;
mod cluster;
mod deferred_rows;
mod election;
mod health;
pub(crate) mod key_queue;
pub(crate) mod kv;
mod lease;
mod limits;
mod lock;
pub(crate) mod maintenance;
mod quota;
mod roster;
mod standby;
mod ttl;
mod watch;
