//! Checks that no files of the planner import each other in a circle. An import counts for the file that defines the
//! item. So does a path in the code. Re-exports, tests and calls of methods do not count.

use std::collections::{BTreeMap, BTreeSet};

use crate::source;
use crate::world::World;

const FOLDER: &str = "manager/plan/src/";

type ItemPath = Vec<String>;
/// The paths in each module, and whether each is a re-export.
type Imports = BTreeMap<ItemPath, Vec<(ItemPath, bool)>>;

pub(super) fn check(world: &World) -> Vec<String> {
    let mut all = Imports::new();
    for (_, file) in world.rust() {
        let Some(name) = file.path.strip_prefix(FOLDER).and_then(|name| name.strip_suffix(".rs")) else { continue };
        let module = name.split('/').filter(|part| !matches!(*part, "mod" | "lib")).map(str::to_owned).collect();
        all.insert(module, imports(&source::code(&file.text)));
    }
    let mut edges = BTreeSet::new();
    for (module, paths) in &all {
        let targets = paths.iter().filter(|(_, is_export)| !is_export).map(|(path, _)| owner(&all, module, path));
        edges.extend(targets.filter(|to| to != module).map(|to| (module.join("::"), to.join("::"))));
    }
    // An edge of a circle has one before it and one after it.
    loop {
        let (sources, targets): (BTreeSet<String>, BTreeSet<String>) = edges.iter().cloned().unzip();
        if sources == targets {
            break;
        }
        edges.retain(|(from, to)| targets.contains(from) && sources.contains(to));
    }
    edges.iter().map(|(from, to)| format!("{FOLDER}: {from} imports {to} in a circle; move the item down")).collect()
}

fn imports(code: &str) -> Vec<(ItemPath, bool)> {
    let mut paths = Vec::new();
    for start in ["\nuse ", "\npub use ", "\npub(crate) use ", "\npub(super) use "] {
        for tree in code.split(start).skip(1).filter_map(|rest| rest.split(';').next()) {
            let (prefix, names) = tree.split_once('{').unwrap_or(("", tree));
            for name in names.split([',', '}']).filter_map(|name| name.split_whitespace().next()) {
                paths.push((format!("{prefix}{name}").split("::").map(str::to_owned).collect(), start != "\nuse "));
            }
        }
    }
    let product = code.split("#[cfg(test)]").next().unwrap_or_default();
    let statements = product.split(';').filter(|statement| !statement.split_whitespace().any(|word| word == "use"));
    let words = statements.flat_map(|text| text.split(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | ':')));
    let mut inline = Vec::new();
    for (first, rest) in words.filter_map(|word| word.split_once("::")) {
        let imported =
            paths.iter().map(|(path, _): &(ItemPath, _)| path).find(|it| it.last().is_some_and(|it| it == first));
        let mut path = imported.cloned().unwrap_or_else(|| vec![first.to_owned()]);
        path.extend(rest.split("::").map(str::to_owned));
        inline.push((path, false));
    }
    [paths, inline].concat()
}

/// The module that defines what `path` names in `module`. For items of other crates, that is `module`.
fn owner(all: &Imports, module: &[String], path: &[String]) -> ItemPath {
    let mut at = module.to_vec();
    for part in path {
        let child = [at.as_slice(), std::slice::from_ref(part)].concat();
        match part.as_str() {
            "crate" => at.clear(),
            "super" => at.truncate(at.len().saturating_sub(1)),
            "self" => {}
            _ if all.contains_key(&child) => at = child,
            _ if at == module => break,
            _ => {
                let import = all.get(&at).into_iter().flatten().find(|(other, _)| other.last() == Some(part));
                return import.map_or_else(|| at.clone(), |(other, _)| owner(all, &at, other));
            }
        }
    }
    at
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{krate, world};

    #[test]
    fn a_circle_is_found_through_a_re_export() {
        for (text, errors) in [("\nuse crate::{A, B};", 2), ("\nfn f(a: crate::A) {}", 2), ("\nuse std::fmt;", 0)] {
            let files = [
                ("manager/plan/src/lib.rs", "\npub use a::A;"),
                ("manager/plan/src/a.rs", "\nuse super::b::C;"),
                ("manager/plan/src/b.rs", text),
            ];
            assert_eq!(check(&world(vec![krate("skep-plan", "manager/plan", &[])], &files)).len(), errors, "{text}");
        }
    }
}
