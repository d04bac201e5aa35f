//! Checks the dependencies between crates.

use crate::world::World;

/// All crates may use these.
const COMMON: &[&str] = &["skep-common", "skep-features"];

/// The allowed dependencies of each crate. All crates of the workspace have to be listed.
const ALLOWED: &[(&str, &[&str])] = &[
    ("skep-budget", &[]),
    ("skep-common", &[]),
    ("skep-features", &[]),
    ("skep-patterns", &["skep-budget"]),
    ("skep-proto", &[]),
    ("skep-raft", &["skep-proto"]),
    ("skep-state", &["skep-proto"]),
    ("skep-domain", &["skep-proto", "skep-state"]),
    ("skep-admission", &["skep-proto", "skep-state", "skep-domain"]),
    ("skep-plan", &["skep-proto", "skep-state", "skep-domain", "skep-admission"]),
    ("skep-stacks", &["skep-proto", "skep-state", "skep-domain", "skep-admission", "skep-plan"]),
    ("skep-health", &["skep-proto", "skep-state", "skep-domain", "skep-admission", "skep-plan", "skep-stacks"]),
    ("skep-seeded", &[]),
    (
        "skep-sim",
        &[
            "skep-proto",
            "skep-state",
            "skep-domain",
            "skep-admission",
            "skep-plan",
            "skep-stacks",
            "skep-health",
            "skep-lifecycle",
            "skep-net-paths",
            "skep-replay",
        ],
    ),
    (
        "skep-manager",
        &[
            "skep-budget",
            "skep-proto",
            "skep-raft",
            "skep-state",
            "skep-domain",
            "skep-admission",
            "skep-plan",
            "skep-stacks",
            "skep-health",
        ],
    ),
    ("skep-lifecycle", &["skep-proto"]),
    ("skep-tree", &["skep-budget"]),
    ("skep-transfer", &["skep-proto", "skep-tree"]),
    ("skep-image", &["skep-budget", "skep-tree"]),
    ("skep-registry", &["skep-image"]),
    ("skep-build", &["skep-budget", "skep-image", "skep-patterns", "skep-tree"]),
    ("skep-runtime", &["skep-budget", "skep-tree"]),
    ("skep-backup", &["skep-proto", "skep-engine", "skep-image", "skep-runtime", "skep-tree"]),
    (
        "skep-engine",
        &[
            "skep-budget",
            "skep-proto",
            "skep-lifecycle",
            "skep-image",
            "skep-runtime",
            "skep-tree",
            "skep-netdrv",
            "skep-net-plan",
        ],
    ),
    (
        "skep-worker",
        &[
            "skep-tree",
            "skep-budget",
            "skep-proto",
            "skep-lifecycle",
            "skep-transfer",
            "skep-engine",
            "skep-image",
            "skep-registry",
            "skep-runtime",
            "skep-netdrv",
            "skep-net-plan",
            "skep-router",
        ],
    ),
    ("skep-nftables", &[]),
    ("skep-net-plan", &["skep-nftables"]),
    ("skep-net-kernel", &["skep-nftables"]),
    ("skep-net-paths", &[]),
    ("skep-tunnel", &["skep-net-kernel", "skep-net-paths"]),
    ("skep-resolver", &["skep-net-plan", "skep-net-kernel"]),
    ("skep-replay", &["skep-proto"]),
    ("skep-router", &["skep-net-kernel", "skep-net-plan", "skep-replay", "skep-resolver"]),
    ("skep-netdrv", &["skep-net-plan", "skep-net-kernel", "skep-resolver", "skep-tunnel"]),
    ("skep-net-testkit", &["skep-net-kernel"]),
    ("skep-doctor", &["skep-net-kernel", "skep-netdrv"]),
    ("skep-model", &[]),
    ("skep-client", &["skep-model"]),
    ("skep-terminal", &[]),
    ("skep-top", &["skep-client", "skep-model", "skep-terminal"]),
    ("skep-web", &["skep-client", "skep-compose", "skep-model"]),
    (
        "skep-metrics",
        &[
            "skep-engine",
            "skep-model",
            "skep-net-kernel",
            "skep-netdrv",
            "skep-domain",
            "skep-proto",
            "skep-resolver",
            "skep-router",
            "skep-runtime",
            "skep-state",
        ],
    ),
    (
        "skep-api",
        &[
            "skep-budget",
            "skep-metrics",
            "skep-model",
            "skep-proto",
            "skep-domain",
            "skep-admission",
            "skep-backup",
            "skep-engine",
            "skep-image",
            "skep-registry",
            "skep-build",
            "skep-runtime",
            "skep-net-plan",
        ],
    ),
    (
        "skep-daemon",
        &[
            "skep-tree",
            "skep-api",
            "skep-model",
            "skep-doctor",
            "skep-metrics",
            "skep-proto",
            "skep-manager",
            "skep-state",
            "skep-domain",
            "skep-admission",
            "skep-plan",
            "skep-worker",
            "skep-router",
            "skep-backup",
            "skep-engine",
            "skep-image",
            "skep-registry",
            "skep-build",
            "skep-runtime",
            "skep-net-plan",
        ],
    ),
    ("skep-compose", &["skep-model"]),
    // The tunnel for its process, which is a hidden command.
    (
        "skep-cli",
        &[
            "skep-api",
            "skep-client",
            "skep-model",
            "skep-compose",
            "skep-doctor",
            "skep-terminal",
            "skep-top",
            "skep-web",
            "skep-lab",
            "skep-migrate",
            "skep-patterns",
            "skep-tree",
            "skep-tunnel",
        ],
    ),
    // The runtime for `skep shim`, which is the supervisor of one container; the resolver and the router for their
    // processes.
    (
        "skep",
        &[
            "skep-cli",
            "skep-daemon",
            "skep-api",
            "skep-model",
            "skep-runtime",
            "skep-resolver",
            "skep-router",
            "skep-proto",
        ],
    ),
    ("skep-migrate", &["skep-model", "skep-image", "skep-tree", "skep-net-kernel", "skep-net-plan"]),
    ("skep-lab", &["skep-proto", "skep-net-kernel", "skep-tree", "skep-guest"]),
    ("skep-guest", &[]),
    ("skep-machine", &["skep-guest"]),
    ("skep-whoami", &[]),
    ("skep-history", &[]),
    (
        "skep-scale",
        &[
            "skep-daemon",
            "skep-lab",
            "skep-net-plan",
            "skep-domain",
            "skep-admission",
            "skep-plan",
            "skep-proto",
            "skep-resolver",
            "skep-state",
            "skep-tests",
            "skep-worker",
        ],
    ),
    ("xtask", &[]),
];

/// Additional dependencies for tests.
const FOR_TESTS: &[&str] = &[
    "skep-compose",
    "skep-state",
    "skep-image",
    "skep-net-testkit",
    "skep-net-kernel",
    "skep-seeded",
    "skep-history",
    "skep-guest",
    "skep-machine",
];

/// This crate tests several crates together, and may use all of them.
const ANYTHING: &str = "skep-tests";

pub(super) fn check(world: &World) -> Vec<String> {
    let ours = |name: &&String| world.crates.iter().any(|krate| krate.name == **name);
    let mut wrong = Vec::new();
    for krate in world.crates.iter().filter(|krate| krate.name != ANYTHING) {
        let Some((_, allowed)) = ALLOWED.iter().find(|(name, _)| *name == krate.name) else {
            wrong.push(format!(
                "{}/Cargo.toml: crate {} is not listed: add its allowed dependencies to xtask/src/tidy/arrows.rs, and the crate to ARCHITECTURE.md",
                krate.dir, krate.name
            ));
            continue;
        };
        for dependency in krate.dependencies.iter().filter(ours).filter(|name| !COMMON.contains(&name.as_str())) {
            if !allowed.contains(&dependency.as_str()) {
                wrong.push(format!("{}/Cargo.toml: {} must not depend on {dependency}", krate.dir, krate.name));
            }
        }
        for dependency in krate.dev_dependencies.iter().filter(ours).filter(|name| !COMMON.contains(&name.as_str())) {
            if !allowed.contains(&dependency.as_str()) && !FOR_TESTS.contains(&dependency.as_str()) {
                wrong
                    .push(format!("{}/Cargo.toml: tests of {} must not depend on {dependency}", krate.dir, krate.name));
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
    fn dependencies_point_one_way() {
        let table: [(&str, &[&str], bool); 6] = [
            ("skep-daemon", &["skep-manager", "skep-worker", "tokio"], true),
            ("skep-manager", &["skep-worker"], false),
            ("skep-worker", &["skep-manager"], false),
            ("skep-proto", &["skep-state"], false),
            ("skep-tests", &["skep-manager", "skep-worker"], true),
            ("skep-unlisted", &[], false),
        ];
        for (name, dependencies, fine) in table {
            let mut crates = vec![krate(name, "x", dependencies)];
            crates.extend(
                dependencies
                    .iter()
                    .filter(|dependency| dependency.starts_with("skep"))
                    .map(|dependency| krate(dependency, "y", &[])),
            );
            let wrong = check(&world(crates, &[]));
            assert_eq!(wrong.is_empty(), fine, "{name} -> {dependencies:?}: {wrong:?}");
        }
    }

    fn reaches(from: &str, to: &str) -> bool {
        let next = ALLOWED.iter().find(|(name, _)| *name == from).map_or(&[][..], |(_, to)| to);
        next.iter().any(|dependency| *dependency == to || reaches(dependency, to))
    }

    #[test]
    fn the_api_the_command_line_and_raft_do_not_depend_on_the_planner() {
        assert!(reaches("skep-api", "skep-admission"));
        assert!(!reaches("skep-api", "skep-plan"));
        assert!(!reaches("skep-cli", "skep-plan"));
        assert!(!reaches("skep-raft", "skep-plan"));
    }

    #[test]
    fn the_map_has_no_cycles() {
        for (name, _) in ALLOWED {
            assert!(!reaches(name, name), "{name}");
        }
    }

    #[test]
    fn tests_may_use_the_test_kit() {
        let mut netdrv = krate("skep-netdrv", "netdrv", &[]);
        netdrv.dev_dependencies = vec!["skep-net-testkit".into()];
        let kit = krate("skep-net-testkit", "netdrv/testkit", &[]);
        assert!(check(&world(vec![netdrv.clone(), kit.clone()], &[])).is_empty());
        netdrv.dependencies = netdrv.dev_dependencies.clone();
        assert_eq!(check(&world(vec![netdrv, kit], &[])).len(), 1);
    }
}
