//! Compiles `proto/*.proto` into Rust types, the descriptor bytes and the table of methods.

use std::error::Error;
use std::path::PathBuf;

use prost::Message as _;

#[path = "build/shapes.rs"]
mod shapes;

const FILES: [&str; 7] = [
    "rpc.proto",
    "mvcc.proto",
    "auth.proto",
    "lock.proto",
    "election.proto",
    "health.proto",
    "cored.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed=build");
    let out = PathBuf::from(std::env::var("OUT_DIR")?);

    let descriptors = protox::compile(FILES, ["proto"])?;
    // Clients do not need source comments, so strip them from the published descriptors.
    let mut bare = descriptors.clone();
    for file in &mut bare.file {
        file.source_code_info = None;
    }
    std::fs::write(out.join("descriptors.bin"), bare.encode_to_vec())?;
    std::fs::write(out.join("methods.rs"), methods(&bare))?;
    std::fs::write(out.join("shapes.rs"), shapes::tables(&bare))?;

    prost_build::Config::new().bytes(["."]).include_file("packages.rs").compile_fds(descriptors)?;
    Ok(())
}

/// Generates the `Method` enum and its descriptors, in file and service order. A variant has its
/// method's name; those of the health service also have its prefix, because one is `Watch` too.
fn methods(descriptors: &prost_types::FileDescriptorSet) -> String {
    let mut variants = String::new();
    let mut all = String::new();
    let mut rows = String::new();
    for file in &descriptors.file {
        for service in &file.service {
            for method in &service.method {
                let kind = match (method.client_streaming(), method.server_streaming()) {
                    (false, false) => "Unary",
                    (false, true) => "ServerStream",
                    (true, false) => "ClientStream",
                    (true, true) => "BidiStream",
                };
                let prefix = if service.name() == "Health" { "Health" } else { "" };
                let service = format!("{}.{}", file.package(), service.name());
                let name = method.name();
                let [input, output] =
                    [method.input_type(), method.output_type()].map(|it| &it[1..]);
                variants += &format!("{prefix}{name},");
                all += &format!("Method::{prefix}{name},");
                rows += &format!(
                    "Descriptor {{ service: {service:?}, name: {name:?}, path: \"/{service}/{name}\", \
                     kind: Kind::{kind}, input: {input:?}, output: {output:?} }},"
                );
            }
        }
    }
    format!(
        "/// A gRPC method. `as usize` gives its index in [`Method::ALL`].\n\
         #[derive(Clone, Copy, PartialEq, Eq, Debug)] pub enum Method {{ {variants} }}\n\
         impl Method {{ pub const ALL: &[Method] = &[{all}]; }}\n\
         const METHODS: &[Descriptor] = &[{rows}];"
    )
}
