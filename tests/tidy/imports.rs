//! No files import each other in a cycle. A file may use what the modules around it define, so that
//! a type's methods can be in several files. A name that they only pass on counts as its own file's.

use std::collections::{BTreeMap, BTreeSet};

use super::{all_code, fail_if_any, word};

/// The `src` directory of a crate, followed by the names within it.
type ItemPath = Vec<String>;

/// For each module that has a file, the paths that it names within its crate.
type Modules = BTreeMap<ItemPath, Vec<ItemPath>>;

#[test]
fn no_files_import_each_other_in_a_cycle() {
    let modules = modules();
    let mut imports = BTreeMap::new();
    for (module, paths) in &modules {
        let homes = paths.iter().map(|path| home(&modules, path));
        imports.insert(module, BTreeSet::from_iter(homes.filter(|it| !module.starts_with(it))));
    }
    let mut wrong = Vec::new();
    for (module, direct) in &imports {
        for first in direct {
            let mut reached = BTreeSet::new();
            let mut pending = vec![first];
            while let Some(next) = pending.pop() {
                if reached.insert(next) {
                    pending.extend(&imports[next]);
                }
            }
            if reached.contains(module) {
                wrong.push(format!("{} → {} is in a cycle", module.join("/"), first.join("/")));
            }
        }
    }
    fail_if_any(&wrong);
}

fn modules() -> Modules {
    let mut sources = BTreeMap::new();
    for (path, code) in all_code() {
        let Some((package, file)) = path.split_once("src/") else { continue };
        let mut module = vec![format!("{package}src")];
        module.extend(file.trim_end_matches(".rs").split('/').map(str::to_owned));
        module.pop_if(|name| ["mod", "lib", "main"].contains(&name.as_str()));
        // `lib.rs` comes before `main.rs`. In an inline module, `super` is the file itself.
        sources.entry(module).or_insert(code.join("\n").replace("    use super::", ""));
    }
    let mut modules = Modules::new();
    for (module, code) in &sources {
        let mut paths = Vec::new();
        for (at, _) in code.match_indices([' ', '(', '<', '&', '[', '!']) {
            let rest = &code[at + 1..];
            let first = word(rest);
            if !rest[first.len()..].starts_with("::") {
                continue;
            }
            let is_child = sources.contains_key(&[module, &[first.to_owned()][..]].concat());
            if is_child || ["crate", "super", "self"].contains(&first) {
                parse_tree(rest, module.clone(), &mut paths);
            }
        }
        modules.insert(module.clone(), paths);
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

/// The module that defines `path`.
fn home(modules: &Modules, path: &[String]) -> ItemPath {
    let len = (1..=path.len()).rfind(|len| modules.contains_key(&path[..*len])).expect("a crate");
    let (module, item) = path.split_at(len);
    let is_its_origin = |other: &&ItemPath| {
        other.starts_with(module) && other.len() == len + 2 && other.last() == item.first()
    };
    match modules[module].iter().find(is_its_origin) {
        Some(origin) if modules.contains_key(&origin[..=len]) => home(modules, origin),
        _ => module.to_vec(),
    }
}
