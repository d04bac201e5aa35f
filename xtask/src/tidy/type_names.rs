//! A type name has few meanings, so that a reader knows the type from its name.

use std::collections::BTreeMap;

use crate::world::World;

/// The number of product files that may declare a type with the same name.
const MAX_MEANINGS: usize = 3;

/// Names with one meaning in all modules: clap's arguments and subcommands, a module's settings, its errors, the shared
/// part of a handle, and a netlink socket.
const CONVENTIONAL: &[&str] = &["Args", "Command", "Config", "Error", "Inner", "Socket"];

/// Returns an error for each name that too many files declare.
pub(super) fn check(world: &World) -> Vec<String> {
    let is_product = |path: &str| path.ends_with(".rs") && path.contains("/src/") && !path.contains("tests");
    let mut files: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for file in world.files.iter().filter(|file| is_product(&file.path)) {
        for name in file.text.lines().filter_map(declared_type).filter(|name| !CONVENTIONAL.contains(name)) {
            files.entry(name).or_default().push(&file.path);
        }
    }
    let overloaded = files.into_iter().filter(|(_, paths)| paths.len() > MAX_MEANINGS);
    overloaded
        .map(|(name, paths)| format!("the type name {name} has too many meanings; rename one in {}", paths.join(", ")))
        .collect()
}

/// The name of the struct, enum or trait that a line declares at the top level of a file.
fn declared_type(line: &str) -> Option<&str> {
    let line = if line.starts_with("pub") { line.split_once(' ')?.1 } else { line };
    let rest = ["struct ", "enum ", "trait "].into_iter().find_map(|keyword| line.strip_prefix(keyword))?;
    rest.split(|character: char| !character.is_alphanumeric()).next()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::world;

    #[test]
    fn a_fourth_meaning_is_refused() {
        for (path, text, count) in [
            ("d/src/d.rs", "pub(crate) enum Place<T> {", 1),
            ("d/src/d.rs", "struct Placement;", 0),
            ("d/src/d.rs", "    struct Place;", 0),
            ("d/src/tests.rs", "struct Place;", 0),
        ] {
            let others = ["a/src/a.rs", "b/src/b.rs", "c/src/c.rs"].map(|path| (path, "pub struct Place(u8);"));
            let found = check(&world(vec![], &[&others[..], &[(path, text)]].concat()));
            assert_eq!(found.len(), count, "{path}: {text}: {found:?}");
        }
    }
}
