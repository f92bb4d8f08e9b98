//! A sans-I/O implementation of HTTP/2 (RFC 9113) for servers and clients. A [`Connection`]
//! consumes bytes from the peer and produces bytes to send; the caller owns the socket.
//!
//! **Invariant.** [`PeerLimits`] and the flood limits bound the memory and work that a peer can
//! cause, and [`Connection::memory_bytes`] reports that memory. **It must not know** about
//! sockets or executors, nor about gRPC beyond the name of one header; only `client` does.
//!
//! - `connection`: the state machine, split into receiving, sending and control frames
//! - `stream`, `table`: per-stream state and flow control
//! - `frame`: frame layout
//! - `head`, `hpack`: header lists and their compression
//! - `flood_limit`: rate limits against frame floods
//! - `client`: a gRPC client over a tokio socket, for tools and tests

#![forbid(unsafe_code)]

pub mod client;

mod connection;
mod flood_limit;
mod frame;
mod head;
mod hpack;
mod stream;
mod table;

pub use connection::{Connection, ConnectionError, Inbox, NewRequest, PeerLimits, Suspended};
pub use frame::{PREFACE, Reason};
pub use head::{Head, RequestHead, TIMEOUT_HEADER};
pub use stream::{End, StreamReset};
pub use table::StreamTable;
