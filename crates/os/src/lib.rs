//! What the process learns from the operating system: CPUs, memory, resource limits and time.
//!
//! **Invariant.** The deterministic crates, such as the engine, do not depend on this one.
//! **It must not know** any other crate of cored.

#![forbid(unsafe_code)]

mod cgroups;
mod clock;
mod cpu;
mod machine;
mod memory;

pub use clock::{Clock, monotonic_ns, timestamp, unix_ms};
pub use cpu::{CpuSample, thread_cpu_time};
pub use machine::{allow_huge_pages, cpus, kernel, raise};
pub use memory::{
    MemoryMeter, MemoryUse, is_memory_limit_stated, memory_bytes, state_memory_limit,
};
pub use rustix::process::Resource;
