//! What the process learns from the operating system: CPUs, memory, resource limits and time.
//!
//! **Invariant.** The deterministic crates do not depend on it. **It must not know** any other
//! crate of cored.

#![forbid(unsafe_code)]

mod clock;
mod machine;

pub use clock::{Clock, timestamp};
pub use machine::{allow_huge_pages, cpus, kernel, memory_bytes, probe_uring, raise};
pub use rustix::process::Resource;
