//! What is wrong with a member: one list of *conditions*, which the health checks, `Status`, the
//! metric `cored_condition`, the log, `coredctl report` and the web UI all render.
//!
//! ```text
//! kind     the table of all conditions, with their impact and their runbook
//! list     the conditions that hold now. The code that knows a cause sets and clears it there
//! engine   those that follow from the engine's state
//! ```
//!
//! **Invariant.** A condition only describes: no write, read or election depends on one.
//! **It must not know** how conditions are served, or about the network and the data directory.

#![forbid(unsafe_code)]

mod engine;
mod kind;
mod list;

pub use engine::EngineConditions;
pub use kind::{Impact, Kind};
pub use list::{Condition, Conditions, Finding, Reporter, of_member};

/// The HTTP path at which a member serves [`Conditions::to_json`].
pub const PATH: &str = "/health/conditions";
