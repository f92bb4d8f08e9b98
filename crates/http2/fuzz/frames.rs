//! Fuzz target for the test in `tests/frames.rs`. The `run` script builds and starts it.
#![no_main]

#[path = "../tests/frames.rs"]
mod frames;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| frames::run(&mut frames::choices::Choices::of(bytes)));
