//! Lists the names of all [probes](cored_store::probe) in the source, so that a batch can tell
//! which ones it has not reached.

use std::path::Path;
use std::{env, fs, io};

/// The crates that the simulation runs and that can have probes.
const CRATES: [&str; 5] = ["disk", "engine", "follow", "handshake", "store"];

fn main() -> io::Result<()> {
    let mut names = Vec::new();
    for name in CRATES {
        let path = format!("../{name}/src");
        println!("cargo::rerun-if-changed={path}");
        find_probes(Path::new(&path), &mut names)?;
    }
    names.sort();
    // A mutated function has its probes twice.
    names.dedup();
    let out = env::var_os("OUT_DIR").expect("cargo sets it");
    fs::write(Path::new(&out).join("probes.rs"), format!("&{names:?}"))
}

fn find_probes(path: &Path, names: &mut Vec<String>) -> io::Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| find_probes(&entry?.path(), names));
    }
    if path.extension().is_some_and(|it| it == "rs") {
        let text = fs::read_to_string(path)?;
        let calls = [" probe(", " probe_if("].into_iter().flat_map(|it| text.split(it).skip(1));
        let literals =
            calls.filter_map(|rest| rest.trim_start().strip_prefix('"')?.split_once('"'));
        names.extend(literals.map(|(name, _)| name.to_owned()));
    }
    Ok(())
}
