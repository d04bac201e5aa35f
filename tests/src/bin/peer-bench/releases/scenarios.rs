//! The releases that are measured. Their modes are those of the applications in `tests/releases/`.

use serde::Serialize;

/// The names of the images, and the argument of their program `start`.
pub(super) const GUNICORN: &str = "gunicorn";
pub(super) const PHP: &str = "php";

/// A stack that works, and the releases that follow.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Scenario {
    /// The row of the short table.
    pub(super) title: &'static str,
    pub(super) application: &'static str,
    pub(super) replicas: usize,
    /// The mode of the first deployment.
    pub(super) first_mode: &'static str,
    /// The mode of the releases.
    pub(super) mode: &'static str,
    pub(super) change: Change,
    pub(super) releases: usize,
    /// For how many seconds a release is observed at least.
    pub(super) observed_seconds: u64,
    /// Whether Docker Swarm is measured too.
    pub(super) compared: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) enum Change {
    Deploy,
    DeployWithLateRollback,
    Restart,
}

/// Scenarios that run at the same time. `SKEP_RELEASES` selects groups by their names.
pub(super) type Group = (&'static str, Vec<Scenario>);

const DEFAULT: Scenario = Scenario {
    title: "",
    application: GUNICORN,
    replicas: 1,
    first_mode: "good",
    mode: "good",
    change: Change::Deploy,
    releases: 1,
    observed_seconds: 0,
    compared: true,
};

/// The groups of the comparison.
pub(super) fn compared() -> Vec<Group> {
    let bad = |title, mode| Scenario { title, mode, observed_seconds: 15, ..DEFAULT };
    let late = Scenario { observed_seconds: 45, ..bad("crashes after 20 s", "crash-after-20") };
    let late_with_rollback = Scenario {
        title: "the same with `--on-late-failure rollback`",
        change: Change::DeployWithLateRollback,
        compared: false,
        ..late
    };
    let variants = |scenario: Scenario| {
        let all = [(GUNICORN, 1), (GUNICORN, 3), (PHP, 1), (PHP, 3)];
        all.map(|(application, replicas)| Scenario { application, replicas, ..scenario }).to_vec()
    };
    let sqlite = |title, change| Scenario { title, change, first_mode: "sqlite", mode: "sqlite", ..DEFAULT };
    vec![
        ("errors", variants(bad("answers 500 to everything", "errors"))),
        ("memory", variants(bad("its workers are killed for memory", "memory"))),
        ("variable", variants(bad("a variable is missing: it listens, then exits", "missing-variable"))),
        ("crash", variants(bad("crashes after 2 s", "crash-after-2"))),
        ("late", variants(late)),
        ("late-rollback", variants(late_with_rollback)),
        ("port", variants(bad("listens on the wrong port", "wrong-port"))),
        (
            "sqlite",
            vec![
                sqlite("good, one replica with SQLite on a volume", Change::Deploy),
                sqlite("a restart of that replica", Change::Restart),
            ],
        ),
        ("ten", vec![Scenario { title: "good, ten replicas", replicas: 10, ..DEFAULT }]),
    ]
}

/// 50 good releases, most of which look bad in some way.
pub(super) fn good() -> Vec<Group> {
    let good = |title, releases| Scenario { title, releases, compared: false, ..DEFAULT };
    let slow = |title, mode| Scenario { mode, ..good(title, 2) };
    let always = |title, mode| Scenario { first_mode: mode, mode, ..good(title, 5) };
    vec![
        (
            "slow",
            vec![
                Scenario { replicas: 3, ..good("ordinary", 10) },
                Scenario { application: PHP, replicas: 3, ..good("ordinary", 10) },
                slow("listens, but answers only after a minute", "slow-silent"),
                slow("listens only after a minute", "slow-closed"),
                slow("answers 503 for a minute", "slow-503"),
            ],
        ),
        (
            "unusual",
            vec![
                Scenario { application: PHP, ..good("ordinary", 4) },
                always("always answers 401 at `/`", "root-401"),
                always("always answers 503 at `/`", "root-503"),
                Scenario { application: PHP, ..always("speaks only HTTP/2, like gRPC (nginx alone)", "grpc") },
                Scenario { replicas: 2, ..always("its database is down, so old and new tasks answer 500", "database") },
            ],
        ),
    ]
}
