//! Fuzz target for the test in `tests/connection/frames.rs`. The `run` script builds and starts it.
#![no_main]

#[path = "../tests/connection/allocator.rs"]
mod allocator;
#[path = "../tests/connection/choices.rs"]
pub mod choices;
#[path = "../tests/connection/frames.rs"]
mod frames;
#[path = "../tests/connection/memory.rs"]
mod memory;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| frames::run(&mut choices::Choices::of(bytes)));
