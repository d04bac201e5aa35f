//! Checks that Rust files start with module documentation, and warns about long files.

use crate::world::World;

/// Number of lines above which a file may have several responsibilities.
const LONG: usize = 600;

pub(super) fn missing(world: &World) -> Vec<String> {
    let files = world.rust().map(|(_, file)| file);
    files
        .filter(|file| {
            !file.text.lines().find(|line| !line.trim().is_empty()).is_some_and(|line| line.starts_with("//! "))
        })
        .map(|file| format!("{}: add module documentation (//!): what the module does, and who calls it", file.path))
        .collect()
}

pub(super) fn too_long(world: &World) -> Vec<String> {
    let long = world.rust().map(|(_, file)| (file, file.text.lines().count()));
    long.filter(|(_, lines)| *lines > LONG)
        .map(|(file, lines)| format!("{}: {lines} lines: check whether it has several responsibilities", file.path))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{krate, world};

    #[test]
    fn a_file_begins_with_its_doc() {
        for (text, fine) in [
            ("//! What it is.\nfn f() {}", true),
            ("\n//! What it is.", true),
            ("fn f() {}\n//! late", false),
            ("// a comment", false),
            ("//!", false),
            ("", false),
        ] {
            let wrong = missing(&world(vec![krate("skep", "x", &[])], &[("x/src/a.rs", text)]));
            assert_eq!(wrong.is_empty(), fine, "{text:?}: {wrong:?}");
        }
    }

    #[test]
    fn long_files_are_named() {
        let text = "//! x\n".repeat(LONG + 1);
        assert_eq!(too_long(&world(vec![krate("skep", "x", &[])], &[("x/src/a.rs", &text)])).len(), 1);
    }
}
