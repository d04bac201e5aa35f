//! Checks that the lower layers inside a crate do not use the upper ones.

use crate::source;
use crate::world::World;

/// A folder, and a module of its crate that is built on it.
const UPPER_LAYERS: [(&str, &str); 2] =
    [("worker/engine/src/volumes/", "crate::container"), ("worker/engine/src/network/", "crate::container")];

pub(super) fn check(world: &World) -> Vec<String> {
    let mut wrong = Vec::new();
    for (_, file) in world.rust() {
        for (folder, upper) in UPPER_LAYERS {
            if file.path.starts_with(folder) && source::code(&file.text).contains(upper) {
                wrong.push(format!("{}: uses {upper}; move code that needs both into that module", file.path));
            }
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{krate, world};

    #[test]
    fn volumes_do_not_use_containers() {
        for (path, errors) in [("worker/engine/src/volumes/moves.rs", 1), ("worker/engine/src/tasks/mod.rs", 0)] {
            let crates = vec![krate("skep-engine", "worker/engine", &[])];
            assert_eq!(check(&world(crates, &[(path, "use crate::container::Containers;")])).len(), errors, "{path}");
        }
    }
}
