//! No files, and no directories, import each other in a cycle. A name counts for the file that
//! defines it, not for those that pass it on.

use std::collections::{BTreeMap, BTreeSet};

use super::{all_code, fail_if_any, word};

/// Modules that are in a cycle with their own submodules, which use what they define. To remove one,
/// move those definitions into a submodule. Do not add any. `.` is a crate's root.
const SHARING_MODULES: &[(&str, &str)] = &[
    ("crates/api/src", ". admission request_queue"),
    ("crates/config/src", "."),
    ("crates/ctl/src", "member"),
    (
        "crates/disk/src",
        "backup/bbolt backup/etcd checkpoints checkpoints/transfer convert disk_reserve",
    ),
    ("crates/engine/src", "engine/message lane memory request route/balance"),
    ("crates/follow/src", "."),
    ("crates/frontend/src", ". http2"),
    ("crates/metrics/src", ". table"),
    ("crates/sim/src", ". world"),
    ("crates/store/src", "auth mvcc/build mvcc/checkpoint mvcc/index redo tenants txn watch"),
    ("wal/src", "recover"),
];

/// Imports that close a cycle of directories, from the first to the second. Do not add any.
const BACKWARD_IMPORTS: &[(&str, &str)] = &[("crates/api/src/handover", "crates/api/src/auth")];

/// The `src` directory of a crate, followed by the names within it.
type ItemPath = Vec<String>;

/// Pairs of a module and one that it imports.
type Imports = BTreeSet<(ItemPath, ItemPath)>;

/// A module that has a file.
struct Module {
    code: String,
    /// The paths that it names within its crate.
    paths: Vec<ItemPath>,
}

type Modules = BTreeMap<ItemPath, Module>;

#[test]
fn no_files_import_each_other_in_a_cycle() {
    let mut sharing = BTreeSet::new();
    for (package, modules) in SHARING_MODULES {
        for module in modules.split_whitespace() {
            sharing.insert(format!("{package}/{module}").trim_end_matches("/.").to_owned());
        }
    }
    let is_upward = |(from, to): &(ItemPath, ItemPath)| from.starts_with(to);
    let mut imports = imports();
    imports.retain(|(from, to)| !is_backward(&siblings(from, to)));
    let mut unneeded = sharing.clone();
    for (_, to) in in_cycles(&imports).iter().filter(|import| is_upward(import)) {
        unneeded.remove(&to.join("/"));
    }
    imports.retain(|import| !(is_upward(import) && sharing.contains(&import.1.join("/"))));
    let mut wrong = describe(&in_cycles(&imports));
    wrong.extend(unneeded.iter().map(|module| format!("remove {module} from SHARING_MODULES")));
    fail_if_any(&wrong);
}

/// Within each directory, a subdirectory counts as one file.
#[test]
fn no_directories_import_each_other_in_a_cycle() {
    let mut imports: Imports = imports().iter().filter_map(|(a, b)| siblings(a, b)).collect();
    let all = imports.len();
    imports.retain(|import| !is_backward(&Some(import.clone())));
    assert_eq!(all - imports.len(), BACKWARD_IMPORTS.len(), "one of BACKWARD_IMPORTS is gone");
    fail_if_any(&describe(&in_cycles(&imports)));
}

/// The entries of one directory that contain `from` and `to`, unless one of them contains the other.
fn siblings(from: &[String], to: &[String]) -> Option<(ItemPath, ItemPath)> {
    let at = from.iter().zip(to).position(|(a, b)| a != b)?;
    Some((from[..=at].to_vec(), to[..=at].to_vec()))
}

fn is_backward(siblings: &Option<(ItemPath, ItemPath)>) -> bool {
    let Some((from, to)) = siblings else { return false };
    BACKWARD_IMPORTS.contains(&(&from.join("/"), &to.join("/")))
}

fn in_cycles(imports: &Imports) -> Imports {
    let mut imported: BTreeMap<&ItemPath, Vec<&ItemPath>> = BTreeMap::new();
    for (from, to) in imports {
        imported.entry(from).or_default().push(to);
    }
    let leads_back = |(from, to): &&(ItemPath, ItemPath)| {
        let mut reached = BTreeSet::new();
        let mut pending = vec![to];
        while let Some(next) = pending.pop() {
            if reached.insert(next) {
                pending.extend(imported.get(next).into_iter().flatten());
            }
        }
        reached.contains(from)
    };
    imports.iter().filter(leads_back).cloned().collect()
}

fn describe(imports: &Imports) -> Vec<String> {
    let lines = imports.iter().map(|(from, to)| (from.join("/"), to.join("/")));
    lines.map(|(from, to)| format!("{from} → {to} is in a cycle")).collect()
}

/// A file with methods of an enclosing module's type continues that module, and does not import it.
fn imports() -> Imports {
    let modules = modules();
    let mut imports = Imports::new();
    for (path, module) in &modules {
        let types: Vec<&str> = module.code.lines().filter_map(implemented_type).collect();
        for home in module.paths.iter().filter_map(|path| home(&modules, path)) {
            let is_continued = path.starts_with(&home)
                && types.iter().any(|name| {
                    defines(&modules[&home].code, name) && !defines(&module.code, name)
                });
            if *path != home && !is_continued {
                imports.insert((path.clone(), home));
            }
        }
    }
    imports
}

/// The type in `impl<A> Type<A> {`. The implementation of a trait does not count.
fn implemented_type(line: &str) -> Option<&str> {
    let mut rest = line.strip_prefix("impl")?;
    if rest.starts_with('<') {
        rest = &rest[rest.find("> ")? + 1..];
    }
    if rest.contains(" for ") {
        return None;
    }
    Some(word(rest.strip_prefix(' ')?.trim_start_matches("super::").trim_start_matches("crate::")))
}

fn defines(code: &str, name: &str) -> bool {
    const KEYWORDS: &[&str] = &["struct", "enum", "trait", "type", "fn", "const", "static"];
    let mut items = code.lines().filter(|line| !line.starts_with(' '));
    items.any(|line| {
        let mut pairs = line.split(' ').zip(line.split(' ').skip(1));
        pairs.any(|(keyword, next)| KEYWORDS.contains(&keyword) && word(next) == name)
    })
}

fn modules() -> Modules {
    let mut modules = Modules::new();
    for (path, code) in all_code() {
        let Some((package, file)) = path.split_once("src/") else { continue };
        let mut module = vec![format!("{package}src")];
        module.extend(file.trim_end_matches(".rs").split('/').map(str::to_owned));
        module.pop_if(|name| ["mod", "lib", "main"].contains(&name.as_str()));
        // In an inline module, `super` is the file itself. A visibility imports nothing.
        let code = code.join("\n").replace("    use super::", "").replace("pub(in ", "pub(in_");
        // `lib.rs` comes before `main.rs`.
        modules.entry(module).or_insert(Module { code, paths: Vec::new() });
    }
    let files: BTreeSet<ItemPath> = modules.keys().cloned().collect();
    for (path, Module { code, paths }) in &mut modules {
        for (at, _) in code.match_indices([' ', '(', '<', '&', '[', '!']) {
            let rest = &code[at + 1..];
            let first = word(rest);
            if !rest[first.len()..].starts_with("::") {
                continue;
            }
            let is_child = files.contains(&[path, &[first.to_owned()][..]].concat());
            if is_child || ["crate", "super", "self"].contains(&first) {
                parse_tree(rest, path.clone(), paths);
            }
        }
    }
    modules
}

/// Adds the paths of `a::{b, c::D}`, which is relative to `path`. Returns the text after it.
fn parse_tree<'a>(text: &'a str, mut path: ItemPath, found: &mut Vec<ItemPath>) -> &'a str {
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = rest.trim_start_matches([',', ' ', '\n']);
            if let Some(after) = rest.strip_prefix('}') {
                return after;
            }
            rest = parse_tree(rest, path.clone(), found);
            rest = &rest[rest.find([',', '}']).expect("the list is closed")..];
        }
    }
    let name = word(text);
    match name {
        "crate" => path.truncate(1),
        "super" => path.truncate(1.max(path.len() - 1)),
        "self" | "" => {}
        _ => path.push(name.to_owned()),
    }
    let rest = &text[name.len()..];
    if let Some(rest) = rest.strip_prefix("::") {
        return parse_tree(rest, path, found);
    }
    found.push(path);
    rest
}

/// The module that defines `path`, unless it comes from another crate.
fn home(modules: &Modules, path: &[String]) -> Option<ItemPath> {
    let len = (1..=path.len()).rfind(|len| modules.contains_key(&path[..*len])).expect("a crate");
    let Module { code, paths } = &modules[&path[..len]];
    if let Some(name) = path.get(len).filter(|name| !defines(code, name)) {
        let is_origin = |it: &&ItemPath| it.last() == Some(name) && !path.starts_with(it);
        if let Some(origin) = paths.iter().find(is_origin) {
            return home(modules, origin);
        }
        let mut uses = code.split("use ").skip(1).filter_map(|rest| rest.split(';').next());
        if uses.any(|tree| tree.split([':', '{', ' ']).any(|part| word(part) == name)) {
            return None;
        }
        // Otherwise a macro defines it.
    }
    Some(path[..len].to_vec())
}
