//! Responses with more rows than the engine reads in one turn.

mod announced;
pub(crate) mod large;
pub(crate) mod lazy_response;
mod padding;
pub(crate) mod read_txn;
pub(crate) mod reader;
mod sorted;
