//! Tests a connection through its public interface, against hostile and well-behaved peers.

mod allocator;
mod attacks;
mod choices;
mod frames;
mod memory;
mod peers;
mod windows;
