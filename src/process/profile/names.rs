//! Resolves addresses to function names.
//!
//! A release build has no debug info, and that of the profile `dist` has only the last segment of a
//! function's name, such as `eq` or `{async_fn#0}`. Full names therefore come from the symbol table.
//! Inlined functions are only in the debug info, so their names are qualified with their source
//! file's module path instead.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::c_void;
use std::fs::File;
use std::iter;

use backtrace::SymbolName;
use memmap2::Mmap;
use object::{Object as _, ObjectSymbol as _, SymbolKind};

/// The directories of the packages in this repository.
const OWN_PACKAGES: [&str; 3] = ["loadgen", "proto", "wal"];

/// A function and the line that was executing in it.
#[derive(Default)]
pub(super) struct SourceLocation {
    pub(super) function: String,
    pub(super) file: String,
    pub(super) line: u64,
}

/// Maps each return address to the function containing the preceding instruction and the functions
/// inlined there, innermost first.
pub(super) fn places(addresses: HashSet<u64>) -> HashMap<u64, Vec<SourceLocation>> {
    // SAFETY: a running binary cannot be modified, only replaced by another file.
    let binary = File::open("/proc/self/exe").and_then(|file| unsafe { Mmap::map(&file) });
    let symbols = binary.as_ref().ok().and_then(|binary| Symbols::read(binary));
    let name = |address| symbols.as_ref()?.name(address);
    let places =
        addresses.into_iter().map(|at| (at, places_at(at, name(at.wrapping_sub(1))))).collect();
    // The cache holds several MiB and is rarely needed again.
    backtrace::clear_symbol_cache();
    places
}

fn places_at(address: u64, compiled: Option<&[u8]>) -> Vec<SourceLocation> {
    let mut places = Vec::new();
    backtrace::resolve(address as *mut c_void, |symbol| {
        let file = symbol.filename().map(|file| file.display().to_string()).unwrap_or_default();
        places.extend(symbol.name().map(|name| SourceLocation {
            function: with_module(readable(&name), &file),
            file,
            line: symbol.lineno().unwrap_or_default().into(),
        }));
    });
    if places.is_empty() {
        places.push(SourceLocation {
            function: format!("{address:#x}"),
            ..SourceLocation::default()
        });
    }
    if let (Some(name), Some(outermost)) = (compiled, places.last_mut()) {
        outermost.function = readable(&SymbolName::new(name));
    }
    places
}

/// The functions in this binary's symbol table.
struct Symbols<'a> {
    /// The load bias: memory address minus file address.
    load_bias: u64,
    /// Maps each start address to the end address and name.
    functions: BTreeMap<u64, (u64, &'a [u8])>,
}

impl<'a> Symbols<'a> {
    fn read(binary: &'a [u8]) -> Option<Symbols<'a>> {
        let binary = object::File::parse(binary).ok()?;
        // SAFETY: `getauxval` has no preconditions.
        let entry = unsafe { libc::getauxval(libc::AT_ENTRY) };
        let functions = binary.symbols().filter(|symbol| symbol.kind() == SymbolKind::Text);
        let function = |symbol: object::Symbol<'a, '_>| {
            let start = symbol.address();
            Some((start, (start + symbol.size(), symbol.name_bytes().ok()?)))
        };
        Some(Symbols {
            load_bias: entry.wrapping_sub(binary.entry()),
            functions: functions.filter_map(function).collect(),
        })
    }

    fn name(&self, address: u64) -> Option<&'a [u8]> {
        let address = address.wrapping_sub(self.load_bias);
        let (_, (end, name)) = self.functions.range(..=address).next_back()?;
        (address < *end).then_some(*name)
    }
}

/// Demangles a name, without its hash suffix and generic arguments.
fn readable(name: &SymbolName<'_>) -> String {
    strip_generics(&format!("{name:#}"))
}

/// Qualifies a bare function name with the module of its source file.
fn with_module(name: String, file: &str) -> String {
    match module(file) {
        Some(module) if !name.contains("::") => format!("{module}::{name}"),
        _ => name,
    }
}

/// `raft::log_unstable` for `…/raft-0.7.0/src/log_unstable.rs`, and `core::ops` for
/// `…/core/src/ops/mod.rs`.
fn module(file: &str) -> Option<String> {
    let (package, modules) = file.strip_suffix(".rs")?.rsplit_once("/src/")?;
    let package = package.rsplit('/').next()?;
    let version = package.match_indices('-').find(|(at, _)| {
        package[at + 1..].starts_with(|character: char| character.is_ascii_digit())
    });
    let package = match version {
        Some((at, _)) => package[..at].replace('-', "_"),
        None if file.starts_with("/rustc/") => package.to_owned(),
        None if OWN_PACKAGES.contains(&package)
            || file.contains(&format!("crates/{package}/src/")) =>
        {
            format!("cored_{package}")
        }
        // The root package. Its directory cannot identify it: a checkout can have any name, and
        // reproducible builds omit the path.
        None => "cored".to_owned(),
    };
    let modules = modules.split('/').filter(|module| !["lib", "main", "mod"].contains(module));
    Some(iter::once(&*package).chain(modules).collect::<Vec<_>>().join("::"))
}

/// Strips generic arguments and trait casts: `<Vec<T> as Extend<T>>::extend::<I>` becomes
/// `Vec::extend`.
fn strip_generics(name: &str) -> String {
    let mut brief = String::new();
    // For each open bracket, whether its content is a part of the path.
    let mut open = Vec::new();
    for (at, character) in name.char_indices() {
        match character {
            '<' => open.push(at == 0 || name[..at].ends_with(['<', ' ', '('])),
            '>' if !name[..at].ends_with('-') => drop(open.pop()),
            ' ' if name[at..].starts_with(" as ") && !open.is_empty() => {
                open.pop();
                open.push(false);
            }
            _ if open.iter().all(|is_path| *is_path) => brief.push(character),
            _ => {}
        }
    }
    brief.replace("::::", "::").trim_end_matches("::").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_is_found_by_its_file() {
        let own = |path| format!("/home/me/database/{path}");
        for (file, expected) in [
            (&*own("src/lib.rs"), Some("cored")),
            (&own("src/process/profile/names.rs"), Some("cored::process::profile::names")),
            (&own("crates/store/src/mvcc/mod.rs"), Some("cored_store::mvcc")),
            (&own("wal/src/log/mod.rs"), Some("cored_wal::log")),
            ("/registry/src/index-1/aws-lc-rs-1.2.3/src/hmac.rs", Some("aws_lc_rs::hmac")),
            ("/rustc/59807616/library/core/src/ops/mod.rs", Some("core::ops")),
            ("/registry/src/index-1/libmimalloc-sys-0.1.2/c_src/src/alloc.c", None),
            ("", None),
        ] {
            assert_eq!(module(file).as_deref(), expected, "{file}");
        }
    }

    #[test]
    fn generics_are_stripped_from_names() {
        for (name, expected) in [
            ("main", "main"),
            ("<Vec<T> as Extend<T>>::extend::<I>", "Vec::extend"),
            ("<<A as B>::C as D<fn(&u64) -> bool>>::e::{{closure}}", "A::C::e::{{closure}}"),
            ("sort<u64, fn(&u64, &u64) -> bool>", "sort"),
            ("call<Box<dyn Fn<(), Output = ()> + Send>>", "call"),
        ] {
            assert_eq!(strip_generics(name), expected);
        }
    }
}
