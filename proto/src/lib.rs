//! The etcd v3 API as Rust types, one module per protobuf package.
//!
//! **Invariant.** The types are generated at build time from the `.proto` files in `proto/`, so
//! they have etcd's wire format. **It must not know** any other crate of cored, or do I/O.

#![forbid(unsafe_code)]

pub mod shape;

#[allow(missing_docs, clippy::all)]
mod packages {
    include!(concat!(env!("OUT_DIR"), "/packages.rs"));
}

// prost does not derive `Eq` for messages that contain lists of messages.
impl Eq for authpb::Role {}

pub use packages::{authpb, coredpb, etcdserverpb, grpc, mvccpb, v3electionpb, v3lockpb};

/// The encoded `google.protobuf.FileDescriptorSet` of all packages, for a reflection service. Each
/// file comes after the files that it imports.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The streaming mode of a gRPC method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// One request, one response.
    Unary,
    /// One request, any number of responses.
    ServerStream,
    /// Any number of requests, one response.
    ClientStream,
    /// Any number of requests and responses.
    BidiStream,
}

/// A gRPC method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Method {
    /// Full name of the service, such as `etcdserverpb.KV`.
    pub service: &'static str,
    /// Name of the method, such as `Put`. The path of a gRPC call is `/<service>/<name>`.
    pub name: &'static str,
    pub kind: Kind,
    /// Full name of the request message, such as `etcdserverpb.PutRequest`.
    pub input: &'static str,
    /// Full name of the response message.
    pub output: &'static str,
}

pub const METHODS: &[Method] = include!(concat!(env!("OUT_DIR"), "/methods.rs"));

pub fn index(service: &str, name: &str) -> Option<usize> {
    METHODS.iter().position(|method| (method.name, method.service) == (name, service))
}

/// gRPC status code names, indexed by code.
pub const CODE_NAMES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

#[cfg(test)]
mod tests;
