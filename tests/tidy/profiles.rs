//! The profile `release` compiles some packages with less optimization, to build faster. The published
//! binaries must not inherit that.

use std::fs;

use super::{fail_if_any, root};

/// The lines of the table with this header.
fn table<'a>(manifest: &'a str, header: &str) -> Vec<&'a str> {
    let lines = manifest.lines().skip_while(|line| *line != header).skip(1);
    lines.take_while(|line| !line.starts_with('[')).collect()
}

#[test]
fn the_published_binaries_are_fully_optimized() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).expect("the manifest");
    let release = table(&manifest, "[profile.release.package]");
    let dist = table(&manifest, "[profile.dist.package]");
    assert!(!release.is_empty());
    let mut wrong = Vec::new();
    for line in release {
        let Some((package, _)) = line.split_once(".opt-level = ") else { continue };
        let undo = format!("{package}.opt-level = 3");
        if !dist.contains(&undo.as_str()) {
            wrong.push(format!("Cargo.toml: [profile.dist.package] lacks `{undo}`"));
        }
    }
    fail_if_any(&wrong);
}
