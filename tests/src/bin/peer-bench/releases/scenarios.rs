//! The releases that are measured. Their modes are those of the applications in `tests/releases/`.

use serde::Serialize;

use super::images::Application::{self, Gunicorn, Php, Shop, Vite};
use super::images::SITE_RELEASES;
use super::load::{Attack, Traffic};

/// A stack that works, and the releases that follow.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Scenario {
    /// The row of the short table.
    pub(super) title: &'static str,
    pub(super) application: Application,
    pub(super) replicas: usize,
    /// The mode of the first deployment.
    pub(super) first_mode: &'static str,
    /// The mode of the releases.
    pub(super) mode: &'static str,
    pub(super) is_sticky: bool,
    pub(super) api: Option<Api>,
    pub(super) clients: Clients,
    pub(super) attack: Option<Attack>,
    pub(super) change: Change,
    /// The texts with which Skep's command has to explain the failure.
    pub(super) cause: &'static [&'static str],
    /// The route that a condition has to name, together with the revision.
    pub(super) failing_route: Option<&'static str>,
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
    /// A deployment that should be refused, and then the same with `--no-verify`.
    DeployAndOverrule,
    Restart,
    /// With Docker's client, which also makes the first deployment.
    DockerServiceUpdate,
    DockerStackDeploy,
}

/// A second service without a host name, which the first one calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) enum Api {
    Unchanged,
    /// The releases change only this service.
    Released,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub(super) enum Clients {
    Http(Traffic),
    Chromium,
}

impl Scenario {
    /// Version 0 is the first deployment.
    pub(super) fn mode_of(&self, version: usize) -> &'static str {
        if version == 0 { self.first_mode } else { self.mode }
    }
}

/// Scenarios that run at the same time. `SKEP_RELEASES` selects groups by their names.
pub(super) type Group = (&'static str, Vec<Scenario>);

const DEFAULT: Scenario = Scenario {
    title: "",
    application: Gunicorn,
    replicas: 1,
    first_mode: "good",
    mode: "good",
    is_sticky: false,
    api: None,
    clients: Clients::Http(Traffic::OnePage),
    attack: None,
    change: Change::Deploy,
    cause: &[],
    failing_route: None,
    releases: 1,
    observed_seconds: 0,
    compared: true,
};

/// A shop with a replica for each node. Only Skep runs it.
const SHOP: Scenario =
    Scenario { application: Shop, replicas: 3, clients: Clients::Http(Traffic::FivePages), compared: false, ..DEFAULT };

/// The groups of the first table.
pub(super) fn main_table() -> Vec<Group> {
    [compared(), partly_broken(), other_commands(), good_with_demanding_clients()].concat()
}

/// The groups that Docker Swarm runs too.
fn compared() -> Vec<Group> {
    let bad = |title, mode| Scenario { title, mode, observed_seconds: 15, ..DEFAULT };
    let late = Scenario { observed_seconds: 45, ..bad("crashes after 20 s", "crash-after-20") };
    let late_with_rollback = Scenario {
        title: "the same with `--on-late-failure rollback`",
        change: Change::DeployWithLateRollback,
        compared: false,
        ..late
    };
    let wrong_port =
        Scenario { cause: &["listens on 8080, not 8000"], ..bad("listens on the wrong port", "wrong-port") };
    let variants = |scenario: Scenario| {
        let all = [(Gunicorn, 1), (Gunicorn, 3), (Php, 1), (Php, 3)];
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
        ("port", variants(wrong_port)),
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

/// Bad releases whose tasks run and answer.
fn partly_broken() -> Vec<Group> {
    let bad = |title, mode| Scenario { title, mode, observed_seconds: 15, ..SHOP };
    let broken_route = |title, traffic| Scenario {
        clients: Clients::Http(traffic),
        cause: &["GET /cart returns 500", "no such table: carts"],
        ..bad(title, "broken-route")
    };
    let logins = Scenario { replicas: 1, ..broken_route("bad, with sessions in memory", Traffic::LoggedIn) };
    let sticky = Scenario {
        is_sticky: true,
        ..broken_route("one route returns 500, with `skep.http.sticky`", Traffic::FivePages)
    };
    let rare = broken_route("that route is requested once a second, across three routers", Traffic::RareRoute);
    let wrong_directory = Scenario {
        application: Vite,
        cause: &["returns 404"],
        ..bad("404 for everything (a wrong directory)", "wrong-directory")
    };
    let api = Scenario {
        api: Some(Api::Released),
        cause: &["GET /products returns 500", "no such table: stock"],
        ..bad("an internal API returns 500, which breaks one page of five", "errors")
    };
    let write = Scenario {
        clients: Clients::Http(Traffic::Writes),
        failing_route: Some("POST /orders"),
        observed_seconds: 40,
        ..bad("one important write fails while others succeed", "broken-write")
    };
    vec![("route", vec![logins, sticky, rare, wrong_directory]), ("indirect", vec![api, write])]
}

/// Releases with Docker's client, and with `--no-verify`.
fn other_commands() -> Vec<Group> {
    let errors = |title, change| Scenario { title, change, mode: "errors", observed_seconds: 15, ..SHOP };
    let maintenance = Scenario {
        title: "an intended 503 (a maintenance page)",
        mode: "maintenance",
        change: Change::DeployAndOverrule,
        cause: &["503", "--no-verify"],
        ..SHOP
    };
    let scenarios = vec![
        errors("500 for everything, with `docker service update`", Change::DockerServiceUpdate),
        errors("500 for everything, with `docker stack deploy`", Change::DockerStackDeploy),
        maintenance,
    ];
    vec![("commands", scenarios)]
}

/// Good releases with browsers, and with an attacker.
fn good_with_demanding_clients() -> Vec<Group> {
    let site = Scenario { application: Vite, releases: SITE_RELEASES, compared: false, ..DEFAULT };
    let hashed_script =
        |replicas| Scenario { title: "good, with a new hashed script", replicas, clients: Clients::Chromium, ..site };
    let invalid_requests = Scenario {
        title: "good, while an anonymous client gets one 400 and seven 501 at an otherwise idle node",
        clients: Clients::Http(Traffic::OnePageAtOtherRouters),
        attack: Some(Attack::InvalidRequests),
        releases: 2,
        ..SHOP
    };
    let rate_limit = |title, mode| Scenario {
        title,
        first_mode: mode,
        mode,
        clients: Clients::Http(Traffic::FivePagesSlowly),
        attack: Some(Attack::NewPaths),
        releases: 2,
        ..site
    };
    let attacked = vec![
        invalid_requests,
        rate_limit(
            "good, while an anonymous client requests 5 new paths a second from an nginx with `limit_req` by client",
            "limit-by-client",
        ),
        rate_limit("the same with `limit_req` by the router's address", "limit-by-proxy"),
    ];
    // Chromium needs much of the CPUs, so only one runs at a time.
    vec![("script", vec![hashed_script(1)]), ("script", vec![hashed_script(5)]), ("attack", attacked)]
}

/// More than 50 good releases, most of which look bad in some way.
pub(super) fn good() -> Vec<Group> {
    let good = |title, releases| Scenario { title, releases, compared: false, ..DEFAULT };
    let slow = |title, mode| Scenario { mode, ..good(title, 2) };
    let always = |title, mode| Scenario { first_mode: mode, mode, ..good(title, 5) };
    let shop = |title, traffic| Scenario { title, clients: Clients::Http(traffic), releases: 3, ..SHOP };
    let with_tokens = |title, traffic| Scenario { api: Some(Api::Unchanged), ..shop(title, traffic) };
    let renaming = shop("renames two of its seven pages", Traffic::Links);
    vec![
        (
            "replays",
            vec![
                Scenario { first_mode: "renamed-routes", mode: "renamed-routes", ..renaming },
                with_tokens("has one-time links, which answer 404 after their use", Traffic::OneTimeLinks),
                with_tokens("has an OAuth callback, which answers 500 for a used code", Traffic::OAuthCallbacks),
                Scenario { attack: Some(Attack::Scanner), ..shop("runs under a scanner", Traffic::FivePages) },
            ],
        ),
        (
            "slow",
            vec![
                Scenario { replicas: 3, ..good("ordinary", 10) },
                Scenario { application: Php, replicas: 3, ..good("ordinary", 10) },
                slow("listens, but answers only after a minute", "slow-silent"),
                slow("listens only after a minute", "slow-closed"),
                slow("answers 503 for a minute", "slow-503"),
            ],
        ),
        (
            "unusual",
            vec![
                Scenario { application: Php, ..good("ordinary", 4) },
                always("always answers 401 at `/`", "root-401"),
                always("always answers 503 at `/`", "root-503"),
                Scenario { application: Php, ..always("speaks only HTTP/2, like gRPC (nginx alone)", "grpc") },
                Scenario { replicas: 2, ..always("its database is down, so old and new tasks answer 500", "database") },
            ],
        ),
    ]
}
