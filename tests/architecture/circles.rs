//! Finds files in `src` that import each other, directly or through other files.
//!
//! A file imports another if its code outside tests names an item that the other file defines.
//! `mod x;` and `pub use` only arrange names, so they are no imports. Calls of methods are not seen.

use std::collections::{BTreeMap, BTreeSet};

use crate::rust::Source;

/// The files by the paths of their modules, such as `crate::proxy::race`.
type Modules<'a> = BTreeMap<String, &'a Source>;
/// For each file, the files that it imports, and the items that it takes from each.
type Imports<'a> = BTreeMap<&'a str, BTreeMap<&'a str, BTreeSet<&'a str>>>;

/// Returns one message for each import that is part of an import cycle.
pub(crate) fn find(sources: &[Source]) -> Vec<String> {
    let imports = imports(sources);
    let mut findings = Vec::new();
    for (file, imported) in &imports {
        for (other, items) in imported {
            if reaches(&imports, other, file) {
                let items = items.iter().copied().collect::<Vec<_>>().join(", ");
                findings.push(format!("{file} imports {other}: {items}"));
            }
        }
    }
    findings
}

fn imports(sources: &[Source]) -> Imports<'_> {
    let mut modules = Modules::new();
    for source in sources {
        if let Some(path) = source.path.strip_prefix("src/") {
            let path = path.trim_end_matches(".rs").trim_end_matches("/mod");
            modules.insert(format!("crate::{}", path.replace('/', "::")), source);
        }
    }
    let mut imports = Imports::new();
    for (module, source) in &modules {
        for name in source.names().filter(|name| !name.is_reexport()) {
            if let (owner, Some(item)) = resolve(&modules, module, &name.path)
                && owner != *module
                && let Some(owner) = modules.get(&owner)
            {
                let imported = imports.entry(&source.path).or_default();
                imported.entry(&owner.path).or_default().insert(item);
            }
        }
    }
    imports
}

/// Follows a path that is written in the module `start`. Returns the module at which it arrives, and
/// the item in that module unless the path names the module itself.
fn resolve<'a>(modules: &Modules<'a>, start: &str, path: &'a str) -> (String, Option<&'a str>) {
    let mut module = start.to_owned();
    for segment in path.split("::") {
        let child = format!("{module}::{segment}");
        match segment {
            "self" => {}
            "crate" => module = segment.to_owned(),
            "super" => module.truncate(module.rfind("::").unwrap_or(0)),
            _ if modules.contains_key(&child) => module = child,
            _ => {
                let origin = modules.get(&module).and_then(|file| file.origin(segment));
                // Ignore an import whose path starts with its own name, such as
                // `use anyhow::anyhow`. Resolving it would recurse for ever.
                let origin = origin.filter(|path| path.split("::").next() != Some(segment));
                let Some(origin) = origin else {
                    return (module, Some(segment));
                };
                match resolve(modules, &module, origin) {
                    (imported_module, None) => module = imported_module,
                    item => return item,
                }
            }
        }
    }
    (module, None)
}

fn reaches(imports: &Imports<'_>, from: &str, to: &str) -> bool {
    let mut seen = BTreeSet::new();
    let mut pending = vec![from];
    while let Some(file) = pending.pop() {
        if seen.insert(file)
            && let Some(imported) = imports.get(file)
        {
            pending.extend(imported.keys());
        }
    }
    seen.contains(to)
}

#[test]
fn circles_are_found_however_the_path_is_written() {
    for (parent, first, second, expected) in [
        ("", "use super::b::B;", "use crate::m::a::A;", 2),
        ("", "use super::b::*;", "use super::a::{self}; a::f();", 2),
        ("fn f() { a::f() }", "use super::M;", "", 2),
        ("use self::a::A;", "use super::b::B;", "use super::M;", 3),
        ("pub use a::A as C;", "use super::b::B;", "use super::C;", 2),
        ("pub use a::A; struct M(A);", "use super::M;", "", 2),
        ("mod a; pub(crate) use a::{A, C};", "use super::M;", "", 0),
        ("use a::A;", "use super::b::B;", "", 0),
        ("use a::A;", "#[cfg(test)] use super::M;", "", 0),
    ] {
        let sources = [("mod", parent), ("a", first), ("b", second)]
            .map(|(name, text)| Source::parse(format!("{}/m/{name}.rs", "src"), text.to_owned()));
        assert_eq!(find(&sources).len(), expected, "{parent} {first} {second}");
    }
}
