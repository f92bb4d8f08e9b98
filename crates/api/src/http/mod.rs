//! The endpoints that are not gRPC methods: `/health`, `/version`, `/debug/…` and the like.

mod debug;
pub mod endpoints;
