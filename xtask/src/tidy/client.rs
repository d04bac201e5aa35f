//! Checks that the client for macOS and Windows depends on no crate of the daemon.

use crate::world::{LINUX, World};

/// The crates of the client. They compile on all three systems.
const PORTABLE: [&str; 11] = [
    "skep",
    "skep-budget",
    "skep-cli",
    "skep-client",
    "skep-common",
    "skep-compose",
    "skep-model",
    "skep-patterns",
    "skep-terminal",
    "skep-top",
    "skep-web",
];

pub(super) fn check(world: &World) -> Vec<String> {
    let needs_linux =
        |name: &&String| !PORTABLE.contains(&name.as_str()) && world.crates.iter().any(|krate| krate.name == **name);
    let mut wrong = Vec::new();
    for krate in world.crates.iter().filter(|krate| PORTABLE.contains(&krate.name.as_str())) {
        for name in
            krate.dependencies.iter().filter(needs_linux).filter(|name| !krate.linux_dependencies.contains(name))
        {
            wrong.push(format!(
                "{}/Cargo.toml: {name} needs Linux; move it to [target.'{LINUX}'.dependencies]",
                krate.dir
            ));
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{krate, world};

    #[test]
    fn the_client_has_the_daemon_only_on_linux() {
        let mut cli = krate("skep", "cli/main", &["skep-client", "skep-daemon", "tokio"]);
        let (client, daemon) = (krate("skep-client", "client", &[]), krate("skep-daemon", "daemon", &[]));
        assert_eq!(check(&world(vec![cli.clone(), client.clone(), daemon.clone()], &[])).len(), 1);
        cli.linux_dependencies = vec!["skep-daemon".to_owned()];
        assert!(check(&world(vec![cli, client, daemon], &[])).is_empty());
    }
}
