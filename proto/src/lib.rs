//! The etcd v3 API as Rust types, one module per protobuf package.
//!
//! **Invariant.** The types are generated from the `.proto` files in `proto/`, so they have etcd's
//! wire format. After changing those, run `cargo run -p cored-proto-generate`. **It must not know**
//! any other crate of cored, or do I/O.

#![forbid(unsafe_code)]

pub mod backup;
pub mod call;
pub mod compaction;
pub mod history;
pub mod shape;
pub mod sizes;

#[allow(missing_docs, clippy::all)]
mod packages {
    include!("generated/packages.rs");
}

// prost does not derive `Eq` for messages that contain lists of messages.
impl Eq for authpb::Role {}

pub use packages::{authpb, coredpb, etcdserverpb, grpc, mvccpb, v3electionpb, v3lockpb};

/// The encoded `google.protobuf.FileDescriptorSet` of all packages, for a reflection service. Each
/// file comes after the files that it imports.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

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

struct Descriptor {
    service: &'static str,
    name: &'static str,
    path: &'static str,
    kind: Kind,
    input: &'static str,
    output: &'static str,
}

include!("generated/methods.rs");

impl Method {
    /// The method with this [path](Method::path).
    pub fn at(path: &str) -> Option<Method> {
        Method::ALL.iter().copied().find(|method| method.path() == path)
    }

    /// Full name of the service, such as `etcdserverpb.KV`.
    pub const fn service(self) -> &'static str {
        METHODS[self as usize].service
    }

    /// Name within the service, such as `Put`.
    pub const fn name(self) -> &'static str {
        METHODS[self as usize].name
    }

    /// The path of a gRPC call: `/<service>/<name>`.
    pub const fn path(self) -> &'static str {
        METHODS[self as usize].path
    }

    pub const fn kind(self) -> Kind {
        METHODS[self as usize].kind
    }

    /// Full name of the request message, such as `etcdserverpb.PutRequest`.
    pub const fn input(self) -> &'static str {
        METHODS[self as usize].input
    }

    /// Full name of the response message.
    pub const fn output(self) -> &'static str {
        METHODS[self as usize].output
    }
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
