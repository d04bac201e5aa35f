//! Checks that the modules of the command line's nouns do not use each other, and that shared modules use none of them.

use crate::source;
use crate::world::World;

const COMMANDS: &str = "cli/src/commands/";

/// These folders serve all commands.
const SHARED: [&str; 4] = ["cli/src/builder/", "cli/src/installer/", "cli/src/ui/", "cli/src/flags/"];

pub(super) fn check(world: &World) -> Vec<String> {
    let mut wrong = Vec::new();
    for (_, file) in world.rust() {
        let module = file.path.strip_prefix(COMMANDS).map(|path| path.trim_end_matches(".rs").trim_end_matches("/mod"));
        let own = module.and_then(|module| module.split('/').next());
        let is_shared = SHARED.iter().any(|folder| file.path.starts_with(folder));
        if !is_shared && own.is_none() {
            continue;
        }
        let code = source::code(&file.text);
        let relative = module.map(|module| "super::".repeat(module.split('/').count()));
        let is_noun = |name: &str| {
            [format!("{COMMANDS}{name}"), format!("{COMMANDS}{name}.rs")].iter().any(|path| world.paths.contains(path))
        };
        for prefix in relative.as_deref().into_iter().chain(["commands::"]) {
            for (at, _) in code.match_indices(prefix) {
                let names = first_names(&code[at + prefix.len()..]);
                for noun in names.into_iter().filter(|name| Some(*name) != own && is_noun(name)) {
                    let line = code[..at].matches('\n').count() + 1;
                    wrong.push(format!(
                        "{}:{line}: uses commands::{noun}; move shared code to ui/, flags/ or skep-client",
                        file.path
                    ));
                }
            }
        }
    }
    wrong
}

/// The first name of a path, or of each path in a group: `a` and `d` in `{a::{b, c}, d}`.
fn first_names(paths: &str) -> Vec<&str> {
    let mut starts = vec![0];
    if paths.starts_with('{') {
        let mut depth = 0;
        for (at, character) in paths.char_indices() {
            depth += i32::from(character == '{') - i32::from(character == '}');
            match (depth, character) {
                (0, _) => break,
                (1, '{' | ',') => starts.push(at + 1),
                _ => {}
            }
        }
    }
    let name = |start: usize| {
        paths[start..].trim_start().split(|character: char| !character.is_alphanumeric() && character != '_').next()
    };
    starts.into_iter().filter_map(name).filter(|name| !name.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{krate, world};

    #[test]
    fn a_noun_uses_no_other_noun() {
        for (path, text, errors) in [
            ("commands/node/add.rs", "use crate::commands::node::ssh; use super::task;", 0),
            ("commands/node/add.rs", "use super::super::task;", 1),
            ("commands/node/mod.rs", "use super::task::Row;", 1),
            ("commands/node/mod.rs", "use crate::commands::{node::{a, task}, task};", 1),
            ("commands/secret.rs", "fn f() { crate::commands::task::ls() } // commands::task", 1),
            ("commands/stack/mod.rs", "use crate::commands::task;", 1),
            ("ui/logs.rs", "use crate::commands::task;", 1),
            ("lib.rs", "use crate::commands::task;", 0),
        ] {
            let files = [(&*format!("cli/src/{path}"), text), ("cli/src/commands/task.rs", "")];
            let wrong = check(&world(vec![krate("skep-cli", "cli", &[])], &files));
            assert_eq!(wrong.len(), errors, "{path}: {text}: {wrong:?}");
        }
    }
}
