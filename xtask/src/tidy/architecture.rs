//! Checks that ARCHITECTURE.md lists all crates, and that all paths in it and in the walks of crates exist.

use crate::world::World;

const MAP: &str = "ARCHITECTURE.md";

pub(super) fn check(world: &World) -> Vec<String> {
    let Some(text) = world.text(MAP) else {
        return vec![format!("{MAP} is missing")];
    };
    let mut wrong = missing_paths(world, MAP, text.lines().enumerate());
    for krate in &world.crates {
        let on_map =
            |path: &str| path == krate.dir || path.strip_prefix(&krate.dir).is_some_and(|rest| rest.starts_with('/'));
        if !text.lines().flat_map(named).any(on_map) {
            wrong.push(format!("{MAP}: crate {} ({}) is missing", krate.name, krate.dir));
        }
    }
    wrong
}

/// Checks the paths in the documentation of each module, from its first walk on.
pub(super) fn walks(world: &World) -> Vec<String> {
    let mut wrong = Vec::new();
    for (_, file) in world.rust() {
        let documentation = file.text.lines().enumerate().take_while(|(_, line)| line.starts_with("//!"));
        let walks = documentation.skip_while(|(_, line)| !line.starts_with("//! # Walk"));
        wrong.extend(missing_paths(world, &file.path, walks));
    }
    wrong
}

fn missing_paths<'a>(world: &World, file: &str, lines: impl Iterator<Item = (usize, &'a str)>) -> Vec<String> {
    let mut wrong = Vec::new();
    for (number, line) in lines {
        for path in named(line) {
            let relative = path.trim_end_matches('/');
            if !world.paths.iter().any(|path| path == relative) {
                wrong.push(format!("{file}:{}: {path} does not exist", number + 1));
            }
        }
    }
    wrong
}

/// The targets of links, and text in backticks that looks like a path of the repository: `a/b`, `a/`, `b.rs`.
fn named(line: &str) -> impl Iterator<Item = &str> {
    let quoted = line.split('`').skip(1).step_by(2).filter(|text| is_path(text));
    quoted.chain(linked(line))
}

/// The targets of links to files, `[text](target)`.
fn linked(line: &str) -> impl Iterator<Item = &str> {
    let targets = line.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(target, _)| target);
    let files = targets.map(|target| target.split_once('#').map_or(target, |(file, _)| file));
    files.filter(|file| !file.is_empty() && !file.contains("://"))
}

fn is_path(text: &str) -> bool {
    let plain = text.chars().all(|character| character.is_ascii_alphanumeric() || "/._-".contains(character));
    let begins = text.starts_with(|character: char| character.is_ascii_lowercase() || character == '.')
        && !text.starts_with("./");
    let known = [".rs", ".md", ".toml", ".proto", ".service"].iter().any(|end| text.ends_with(end));
    plain && begins && (text.contains('/') || (known && !text.starts_with('.')))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{krate, world};

    #[test]
    fn paths_are_recognised_among_other_words() {
        let line = "[x](y/z) [`q/r.rs`](q/r.rs#top), not [here](#top) nor [there](https://example.org/x)";
        assert_eq!(named(line).collect::<Vec<_>>(), ["q/r.rs", "y/z", "q/r.rs"]);
        let line = "`a/b.rs` and `lib.rs`, `a/`, not `fn(&View) -> X`, `2377/tcp`, `/etc/skep`, `skep daemon`, `.proto` nor `SWMTKN-1-x`";
        assert_eq!(named(line).collect::<Vec<_>>(), ["a/b.rs", "lib.rs", "a/"]);
    }

    #[test]
    fn walks_name_existing_paths() {
        for (text, errors) in [
            ("//! # Walk: x\n//! `x/src/a.rs`", 0),
            ("//! # Walk: x\n//! `x/src/gone.rs`", 1),
            ("//! `linux/arm64`\n//! # Walk: x\n\n/// `linux/arm64`", 0),
        ] {
            let wrong = walks(&world(vec![krate("skep", "x", &[])], &[("x/src/a.rs", text)]));
            assert_eq!(wrong.len(), errors, "{text}: {wrong:?}");
        }
    }

    #[test]
    fn architecture_names_existing_paths_and_every_crate() {
        let crates = vec![krate("skep-state", "manager/state", &[])];
        let files = |map| [("ARCHITECTURE.md", map), ("manager/state/src/lib.rs", "//! x")];
        for (map, errors) in [
            ("`manager/state/` and `manager/state/src/lib.rs`", 0),
            ("[manager/state](manager/state)", 0),
            ("[the state](manager/state/src/lib.rs)", 0),
            ("[the state](manager/state/src/gone.rs)", 1),
            ("`manager/state/src/gone.rs`", 1),
            // The name without a link is not enough.
            ("the crate in manager/state", 1),
            ("nothing", 1),
            ("`manager/plan`", 2),
        ] {
            let wrong = check(&world(crates.clone(), &files(map)));
            assert_eq!(wrong.len(), errors, "{map}: {wrong:?}");
        }
        assert_eq!(check(&world(crates, &[])).len(), 1, "no map at all");
    }
}
