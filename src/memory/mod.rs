//! Allocates the memory, measures it, and keeps it within its limit.

pub mod allocator;
pub(crate) mod budgets;
pub(crate) mod governor;
pub mod huge_pages;
