//! The rules of this repository, each in its own module. A rule is a pure function from the input to a list of errors.

mod architecture;
mod arrows;
mod client;
mod closures;
mod commands;
mod cycles;
mod docs;
mod places;
mod purity;
mod security;
mod sizes;
mod type_names;
mod unsafety;
mod words;

use crate::world::World;

/// The results of all rules.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// Errors have to be fixed.
    pub(crate) errors: Vec<String>,
    /// Warnings are hints.
    pub(crate) warnings: Vec<String>,
}

/// Checks all rules.
pub(crate) fn check(world: &World) -> Findings {
    let mut errors = Vec::new();
    errors.extend(arrows::check(world));
    errors.extend(client::check(world));
    errors.extend(closures::check(world));
    errors.extend(commands::check(world));
    errors.extend(cycles::check(world));
    errors.extend(purity::check(world));
    errors.extend(unsafety::check(world));
    errors.extend(docs::missing(world));
    errors.extend(architecture::check(world));
    errors.extend(architecture::walks(world));
    errors.extend(sizes::comments(world));
    errors.extend(security::check(world));
    errors.extend(places::check(world));
    errors.extend(words::check(world));
    errors.extend(type_names::check(world));
    Findings { errors, warnings: docs::too_long(world) }
}

#[cfg(test)]
mod testing {
    //! Input for tests.
    use crate::world::{Crate, TextFile, World};

    pub(super) fn krate(name: &str, dir: &str, dependencies: &[&str]) -> Crate {
        Crate {
            name: name.into(),
            dir: dir.into(),
            dependencies: dependencies.iter().map(|dependency| (*dependency).to_owned()).collect(),
            roots: vec![format!("{dir}/src/lib.rs")],
            ..Crate::default()
        }
    }

    pub(super) fn world(crates: Vec<Crate>, files: &[(&str, &str)]) -> World {
        let paths = files.iter().flat_map(|(path, _)| {
            path.match_indices('/').map(|(at, _)| path[..at].to_owned()).chain([(*path).to_owned()])
        });
        World {
            root: "/somewhere/built".into(),
            home: "/home/alice".into(),
            crates,
            paths: paths.collect(),
            files: files.iter().map(|(path, text)| TextFile { path: (*path).into(), text: (*text).into() }).collect(),
        }
    }
}
