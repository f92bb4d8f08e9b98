//! The largest requests and messages. Limits of other modules that depend on `--max-request-bytes` come from here.
//!
//! All other limits on the way of a write are soft: a queue, batch, frame, segment, block or response takes one more item
//! while it is below its limit, however large that item is. So a member stores and replicates values that are larger than
//! its own flag allows, such as those of a cluster that it follows.

/// The largest gRPC message that etcd and its clients accept.
pub const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;

/// A larger `--max-request-bytes` has the effect of this value, 512 MiB. etcd cannot replicate more either (`readBytesLimit`
/// in `rafthttp/msg_codec.go`). The other half of a WAL record is for the records that share a Raft entry with the request.
pub const REQUEST_BYTES_MAX: usize = cored_wal::PAYLOAD_BYTES_MAX / 2;

/// The largest message that the server receives, and the size of watch fragments. As in etcd, it is 512 KiB above
/// `--max-request-bytes`.
#[must_use]
pub fn message_bytes(max_request_bytes: usize) -> usize {
    max_request_bytes + (512 << 10)
}

/// The memory of a core for requests that are still arriving, and again for those that wait for memory: 256 MiB, or 16 of
/// the largest messages.
#[must_use]
pub fn pending_bytes(max_request_bytes: usize) -> usize {
    (16 * message_bytes(max_request_bytes)).max(256 << 20)
}
