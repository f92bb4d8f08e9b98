//! Compiles `proto/proto/*.proto` into `proto/src/generated`: the Rust types, the descriptor bytes
//! and the tables of methods and fields. The output is checked in, so that no other build has to
//! compile the protobuf compiler. With `--check`, it only fails if the output is out of date.

mod shapes;

use std::collections::BTreeMap;
use std::error::Error;
use std::ffi::OsString;
use std::path::Path;
use std::{env, fs, io};

use prost::Message as _;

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
    let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let sources = package.join("proto");
    let checked_in = package.join("src/generated");
    let arguments: Vec<String> = env::args().skip(1).collect();
    if arguments.is_empty() {
        return generate(&sources, &checked_in);
    }
    if arguments != ["--check"] {
        return Err("the only flag is --check".into());
    }

    let current = tempfile::tempdir()?;
    generate(&sources, current.path())?;
    if read_files(current.path())? != read_files(&checked_in)? {
        return Err("proto/src/generated is out of date: cargo run -p cored-proto-generate".into());
    }
    Ok(())
}

fn generate(sources: &Path, out: &Path) -> Result<(), Box<dyn Error>> {
    let descriptors = protox::compile(FILES, [sources])?;
    // Clients do not need source comments, so strip them from the published descriptors.
    let mut bare = descriptors.clone();
    for file in &mut bare.file {
        file.source_code_info = None;
    }
    fs::create_dir_all(out)?;
    fs::write(out.join("descriptors.bin"), bare.encode_to_vec())?;
    fs::write(out.join("methods.rs"), methods(&bare))?;
    fs::write(out.join("shapes.rs"), shapes::tables(&bare))?;

    let mut config = prost_build::Config::new();
    config.bytes(["."]).out_dir(out).include_file("packages.rs");
    config.compile_fds(descriptors)?;
    Ok(())
}

/// The contents of a directory's files, by name.
fn read_files(directory: &Path) -> io::Result<BTreeMap<OsString, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        files.insert(entry.file_name(), fs::read(entry.path())?);
    }
    Ok(files)
}

/// Generates the `Method` enum and its descriptors, in file and service order. A variant has its
/// method's name; those of the health service and `Standby.Status` also have their service's,
/// because etcd has a `Watch` and a `Status` too.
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
                let prefix = match (service.name(), method.name()) {
                    ("Health", _) | ("Standby", "Status") => service.name(),
                    _ => "",
                };
                let service = format!("{}.{}", file.package(), service.name());
                let name = method.name();
                let input = method.input_type().trim_start_matches('.');
                let output = method.output_type().trim_start_matches('.');
                variants += &format!("{prefix}{name},\n");
                all += &format!("Method::{prefix}{name},\n");
                rows += &format!(
                    "Descriptor {{ service: {service:?}, name: {name:?}, path: \"/{service}/{name}\", \
                     kind: Kind::{kind}, input: {input:?}, output: {output:?} }},\n"
                );
            }
        }
    }
    format!(
        "/// A gRPC method. `as usize` gives its index in [`Method::ALL`].\n\
         #[derive(Clone, Copy, PartialEq, Eq, Debug)] pub enum Method {{\n{variants}}}\n\
         impl Method {{ pub const ALL: &[Method] = &[\n{all}]; }}\n\
         const METHODS: &[Descriptor] = &[\n{rows}];\n"
    )
}
