//! Checks that the imports inside a crate point one way. No top-level modules of any crate may form a cycle, and in the
//! crates that make the managers' decisions, no files may.
//!
//! An import, or a path in the code, counts for the module that defines the item. Re-exports, tests and method calls
//! do not count.

use std::collections::{BTreeMap, BTreeSet};

use crate::source;
use crate::world::{Crate, World};

/// The crates in which single files are checked too.
const STRICT: &[&str] = &["skep-domain", "skep-admission", "skep-plan", "skep-stacks", "skep-health"];

/// The segments of a path. The root module of a crate has none.
type Path = Vec<String>;
/// The first module imports the second one.
type Edge = (Path, Path);

/// A path that a module mentions.
struct Import {
    path: Path,
    is_re_export: bool,
}

type Modules = BTreeMap<Path, Vec<Import>>;

pub(super) fn check(world: &World) -> Vec<String> {
    let mut errors = Vec::new();
    for krate in &world.crates {
        let between_files = edges(&modules(world, krate));
        let mut cyclic = in_cycles(&between_top_level_modules(&between_files));
        if STRICT.contains(&krate.name.as_str()) {
            cyclic.extend(in_cycles(&between_files));
        }
        for (from, to) in cyclic {
            let (dir, from, to) = (&krate.dir, from.join("::"), to.join("::"));
            errors
                .push(format!("{dir}/src: `{from}` imports `{to}` in a cycle; move the shared item to a lower module"));
        }
    }
    errors
}

fn modules(world: &World, krate: &Crate) -> Modules {
    let folder = format!("{}/src/", krate.dir);
    let mut modules = Modules::new();
    for file in &world.files {
        let Some(name) = file.path.strip_prefix(&folder).and_then(|name| name.strip_suffix(".rs")) else { continue };
        let segments = name.split('/').filter(|segment| !matches!(*segment, "mod" | "lib" | "main"));
        let module: Path = segments.map(str::to_owned).collect();
        if !module.iter().any(|segment| matches!(segment.as_str(), "tests" | "testing" | "bin")) {
            modules.entry(module).or_default().extend(imports(&source::code(&file.text)));
        }
    }
    modules
}

fn edges(modules: &Modules) -> BTreeSet<Edge> {
    let mut edges = BTreeSet::new();
    for (module, imports) in modules {
        for import in imports.iter().filter(|import| !import.is_re_export) {
            edges.insert((module.clone(), defining_module(modules, module, &import.path)));
        }
    }
    edges.retain(|(from, to)| from != to);
    edges
}

/// Merges each module into its top-level module. The root, which wires them together, is left out.
fn between_top_level_modules(edges: &BTreeSet<Edge>) -> BTreeSet<Edge> {
    let top_level = edges.iter().filter_map(|(from, to)| Some((from.get(..1)?.to_vec(), to.get(..1)?.to_vec())));
    top_level.filter(|(from, to)| from != to).collect()
}

fn in_cycles(edges: &BTreeSet<Edge>) -> BTreeSet<Edge> {
    edges.iter().filter(|(from, to)| reachable(edges, to).contains(from)).cloned().collect()
}

fn reachable<'a>(edges: &'a BTreeSet<Edge>, start: &'a Path) -> BTreeSet<&'a Path> {
    let (mut seen, mut open) = (BTreeSet::new(), vec![start]);
    while let Some(module) = open.pop() {
        if seen.insert(module) {
            open.extend(edges.iter().filter(|(from, _)| from == module).map(|(_, to)| to));
        }
    }
    seen
}

/// The paths in the `use` declarations and in the code of a file, up to its test module.
fn imports(code: &str) -> Vec<Import> {
    let product = code.split("\nmod tests {").next().unwrap_or_default();
    let mut imports = Vec::new();
    let mut other_code = String::new();
    for statement in product.split(';') {
        let Some((before, tree)) = statement.split_once("\nuse ").or_else(|| statement.split_once(" use ")) else {
            other_code.push_str(statement);
            continue;
        };
        other_code.push_str(before);
        if !before.contains("#[cfg(test)]") {
            let is_re_export = before.lines().last().is_some_and(|line| line.starts_with("pub"));
            imports.extend(use_tree(tree).into_iter().map(|path| Import { path, is_re_export }));
        }
    }
    let words = other_code.split(|character: char| !character.is_alphanumeric() && !matches!(character, '_' | ':'));
    let mut inline = Vec::new();
    for (first, rest) in words.filter_map(|word| word.split_once("::")) {
        let mut path = imported_as(&imports, first).cloned().unwrap_or_else(|| vec![first.to_owned()]);
        path.extend(segments(rest));
        inline.push(Import { path, is_re_export: false });
    }
    imports.extend(inline);
    imports
}

/// Expands `a::{b, c::{self, d}}` to `a::b`, `a::c` and `a::c::d`.
fn use_tree(tree: &str) -> Vec<Path> {
    let mut paths = Vec::new();
    let mut prefixes = Vec::new();
    for piece in tree.split_inclusive(['{', '}', ',']) {
        let name = piece.trim_end_matches(['{', '}', ',']).split_whitespace().next().unwrap_or_default();
        if piece.ends_with('{') {
            prefixes.push(name);
        } else if !name.is_empty() {
            paths.push(segments(&(prefixes.concat() + name)).filter(|segment| segment != "self").collect());
        }
        if piece.ends_with('}') {
            prefixes.pop();
        }
    }
    paths
}

fn segments(path: &str) -> impl Iterator<Item = String> {
    path.split("::").map(str::to_owned)
}

fn imported_as<'a>(imports: &'a [Import], name: &str) -> Option<&'a Path> {
    imports.iter().map(|import| &import.path).find(|path| path.last().is_some_and(|last| last == name))
}

/// The module that defines what `path` names in `module`. For items of other crates, that is `module`.
fn defining_module(modules: &Modules, module: &[String], path: &[String]) -> Path {
    let mut current = module.to_vec();
    for segment in path {
        let child = [current.as_slice(), std::slice::from_ref(segment)].concat();
        match segment.as_str() {
            "crate" => current.clear(),
            "super" => _ = current.pop(),
            "self" => {}
            _ if modules.contains_key(&child) => current = child,
            _ if current == module => break,
            name => {
                let origin = modules.get(&current).and_then(|imports| imported_as(imports, name));
                return origin.map_or_else(|| current.clone(), |origin| defining_module(modules, &current, origin));
            }
        }
    }
    current
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{krate, world};

    fn errors(name: &str, files: &[(&str, &str)]) -> usize {
        check(&world(vec![krate(name, "x", &[])], files)).len()
    }

    #[test]
    fn a_cycle_is_found_through_a_re_export() {
        for (text, expected) in [
            ("\nuse crate::{A, B};", 2),
            ("\nuse crate::{c::{self, D}, A};", 2),
            ("\nfn f(a: crate::A) {}", 2),
            ("\nuse std::fmt;", 0),
            ("\n#[cfg(test)]\nmod tests {\n    use crate::A;\n}", 0),
        ] {
            let files =
                [("x/src/lib.rs", "\npub use a::A;"), ("x/src/a.rs", "\nuse super::b::C;"), ("x/src/b.rs", text)];
            assert_eq!(errors("skep-worker", &files), expected, "{text}");
        }
    }

    #[test]
    fn top_level_modules_form_a_cycle_although_their_files_do_not() {
        let files = [
            ("x/src/a/mod.rs", "\nuse crate::b::B;"),
            ("x/src/a/low.rs", ""),
            ("x/src/b.rs", "\nuse crate::a::low::Low;"),
        ];
        assert_eq!(errors("skep-worker", &files), 2);
    }

    #[test]
    fn files_of_one_module_are_checked_in_strict_crates() {
        let files = [("x/src/a/mod.rs", "\nuse low::Low;"), ("x/src/a/low.rs", "\nuse super::High;")];
        assert_eq!(errors("skep-plan", &files), 2);
        assert_eq!(errors("skep-worker", &files), 0);
    }
}
