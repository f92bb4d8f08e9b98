//! Keeps atomics that different cores write on different cache lines.

use std::ops::Deref;

/// Pads a value to avoid false sharing. 128 bytes, because x86 fetches cache lines in pairs.
#[repr(align(128))]
#[derive(Debug)]
pub struct CachePadded<T>(pub T);

impl<T> Deref for CachePadded<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}
