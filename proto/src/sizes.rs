//! Maximum request and message sizes, and the limits derived from `--max-request-bytes`.
//!
//! All other limits on the write path are soft: a queue, batch, frame, segment, block or response
//! that is below its limit accepts one more item of any size. A member can therefore store and
//! replicate values larger than its own flag allows, for example as a standby for another cluster.

/// The largest gRPC message that etcd and its clients accept.
pub const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;

/// Cap on `--max-request-bytes`: 512 MiB. etcd cannot replicate more either (`readBytesLimit` in
/// `rafthttp/msg_codec.go`). This is half the maximum size of a WAL record, which leaves room for
/// the other redo records in the request's Raft entry.
pub const REQUEST_BYTES_MAX: usize = 512 << 20;

/// The largest message that the server accepts, and the size of watch fragments. As in etcd, it is
/// `--max-request-bytes` plus 512 KiB.
pub fn message_bytes(max_request_bytes: usize) -> usize {
    max_request_bytes + (512 << 10)
}

/// A watch's error for a revision that does not fit in a gRPC message.
pub const TOO_LARGE: &str =
    "the events of one revision exceed 2 GiB; watch with the option fragment";
