//! Converts messages to and from JSON, as grpc-gateway does. It knows nothing about HTTP.

mod chunked;
pub(super) mod encoding;
pub(super) mod read;
pub(super) mod split;
pub(super) mod write;

#[cfg(test)]
mod tests;

use bytes::BytesMut;
use cored_api::status::{Code, Status};
use cored_proto::shape::Shape;

use encoding::Encoding;

pub(super) use chunked::ChunkedJson;

/// How a call's messages map to JSON.
#[derive(Clone, Copy)]
pub(super) struct JsonSchema {
    pub input: &'static Shape,
    pub output: &'static Shape,
    pub encoding: Encoding,
}

/// The status of a call whose response cannot be decoded.
pub(super) const MALFORMED: Status =
    Status::fixed(Code::Internal, "failed to marshal the response");

/// The error for a response that `?encoding=utf8` cannot represent. The call itself has succeeded, so
/// the code must not be one that means "no effect". gRPC uses this one if it cannot encode a response.
const NOT_UTF8: Status = Status::fixed(
    Code::Internal,
    "the request was executed, but its response has bytes that are not UTF-8: use encoding=base64",
);

pub(super) fn encoding_status(failure: write::Failure) -> Status {
    match failure {
        write::Failure::Malformed => MALFORMED,
        write::Failure::NotUtf8 => NOT_UTF8,
    }
}

pub(super) fn error_object(status: &Status, out: &mut BytesMut) {
    write::display(format_args!("{{\"code\":{},\"message\":", status.code as u8), out);
    write::string(status.text(), out);
    out.extend_from_slice(b"}");
}

/// Writes the line with which a response reports an error after its HTTP status has been sent.
pub(crate) fn error_line(status: &Status, out: &mut BytesMut) {
    out.extend_from_slice(b"{\"error\":");
    error_object(status, out);
    out.extend_from_slice(b"}\n");
}
