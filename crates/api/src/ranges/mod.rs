//! Responses with more rows than the engine reads in one turn.

pub(crate) mod large;
pub(crate) mod lazy_response;
pub(crate) mod read_txn;
pub(crate) mod reader;
mod sorted;
