//! What the process learns from the operating system: CPUs, memory, resource limits and time.
//!
//! **It must not know** any other crate of cored. The deterministic crates must not depend on it.

mod clock;
mod machine;

pub use clock::{Clock, timestamp};
pub use machine::{allow_huge_pages, cpus, kernel, memory_bytes, probe_uring, raise};
