//! Tests a connection through its public interface, against hostile and well-behaved peers.

mod attacks;
mod choices;
mod frames;
mod peers;
mod windows;
