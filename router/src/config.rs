//! The desired state of a router, as plain data. The worker builds it from its assignments; managers have validated it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_with::{As, DisplayFromStr};
use skep_replay::{FailingRoute, Report, StackCheck};

/// All that a router needs to serve requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouterConfig {
    /// Version of this value. [`RouterStatus::applied`] contains it when it is in force.
    pub generation: u64,
    /// The services that the router may connect to, by name. Each further port has an entry: [`site_of_port`].
    pub sites: BTreeMap<String, Site>,
    /// Certificates by host name: `shop.example.com`, or `*.example.com` for names without one of their own.
    pub certificates: BTreeMap<String, KeyPair>,
    /// Open ACME challenges by host name. The router answers each with HTTP-01 and with TLS-ALPN-01.
    pub challenges: BTreeMap<String, Challenge>,
    /// Clients whose `X-Forwarded-*` headers and PROXY protocol headers are accepted.
    #[serde(with = "As::<Vec<DisplayFromStr>>")]
    pub trusted_proxies: Vec<IpNet>,
    /// Whether each request is logged.
    pub access_log: bool,
}

/// The key in [`RouterConfig::sites`] for a further port of a service. Each port is balanced and judged by itself.
pub fn site_of_port(service: &str, port: u16) -> String {
    format!("{service}:{port}")
}

/// The name of the service in a key of [`RouterConfig::sites`].
pub fn service_of(site: &str) -> &str {
    site.split_once(':').map_or(site, |(service, _)| service)
}

/// A port of a service behind the router.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Site {
    /// The addresses that lead to it. A service that only authenticates requests for others has none.
    pub routes: Vec<HostPath>,
    /// Host names that redirect to the first route. A path gets the prefix of that route, unless it has it already.
    pub redirects: Vec<String>,
    /// Its ready tasks, by task id.
    pub tasks: BTreeMap<String, SocketAddr>,
    /// The traffic state of those that are not regular.
    #[serde(rename = "standings")]
    pub traffic_states: BTreeMap<String, TrafficState>,
    /// The version of each task during an update; a greater one is newer. Empty: all tasks are alike.
    pub versions: BTreeMap<String, u64>,
    /// The id of the task that each one has replaced in an update.
    pub predecessors: BTreeMap<String, String>,
    /// The path prefixes whose requests may be replayed; `None`: all.
    pub replay_paths: Option<Vec<String>>,
    /// The order to replay requests for a deployment.
    pub stack_check: Option<StackCheck>,
    /// The ids of the tasks that serve HTTPS.
    pub tls_tasks: BTreeSet<String>,
    /// For how long after the loss of its last task requests wait for the next one.
    #[serde(rename = "hold")]
    pub queue_timeout: Duration,
    /// Whether the route's prefix is removed from the path.
    pub strip_prefix: bool,
    /// Whether requests without TLS are served instead of redirected.
    pub plain_http: bool,
    /// Whether all requests reach the tasks as HTTP/2. Otherwise only gRPC does.
    pub h2c: bool,
    /// Whether a cookie keeps a client with one task.
    pub sticky: bool,
    /// Whether responses are compressed.
    pub compress: bool,
    /// The largest body of a request, in bytes; `None`: no limit.
    pub max_body: Option<u64>,
    /// The clients that may send requests; `None`: all.
    #[serde(with = "As::<Option<Vec<DisplayFromStr>>>")]
    pub allow_from: Option<Vec<IpNet>>,
    /// The bcrypt hashes of passwords by user; `None`: no basic authentication. Without users, nobody is admitted.
    pub basic_auth: Option<BTreeMap<String, Confidential>>,
    /// The service that decides about each request.
    pub forward_auth: Option<ForwardAuth>,
}

/// Which requests a task gets, the best first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TrafficState {
    /// All.
    #[default]
    Regular,
    /// Those that the other version answers with 404. Its successor serves.
    Retiring,
    /// Only replays, unless there is no better task.
    #[serde(rename = "Trial")]
    Canary,
    /// Those that no other task has taken while they were queued.
    #[serde(rename = "Flawed")]
    LastResort,
}

impl Site {
    /// The traffic state of one of its tasks.
    pub fn traffic_state(&self, task: &str) -> TrafficState {
        self.traffic_states.get(task).copied().unwrap_or_default()
    }

    pub(crate) fn sample_rules(&self) -> SampleRules {
        let (paths, routes) = (self.replay_paths.clone(), self.routes.clone());
        SampleRules { paths, routes, strip_prefix: self.strip_prefix, h2c: self.h2c }
    }

    /// The tasks with the best traffic state, for a process that knows no traffic states.
    pub(crate) fn best_tasks(&self) -> BTreeMap<String, SocketAddr> {
        let best = self.tasks.keys().map(|id| self.traffic_state(id)).min();
        self.tasks
            .iter()
            .filter(|(id, _)| Some(self.traffic_state(id)) == best)
            .map(|(id, at)| (id.clone(), *at))
            .collect()
    }
}

/// The settings that decide which requests become samples, and in which form.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SampleRules {
    paths: Option<Vec<String>>,
    routes: Vec<HostPath>,
    strip_prefix: bool,
    h2c: bool,
}

impl SampleRules {
    pub(crate) fn accepts_samples_of(&self, former: &Self) -> bool {
        let has_former_routes = former.routes.iter().all(|route| self.routes.contains(route));
        has_former_routes
            && (&self.paths, self.strip_prefix, self.h2c) == (&former.paths, former.strip_prefix, former.h2c)
    }

    pub(crate) fn allows(&self, path: &str) -> bool {
        let is_below = |prefix: &String| {
            let rest = path.strip_prefix(prefix.as_str());
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        self.paths.as_ref().is_none_or(|prefixes| prefixes.iter().any(is_below))
    }
}

/// A host name with a path prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPath {
    /// In lower case, without a final dot. `*.example.com` matches one more label, unless a route has the name itself.
    pub host: String,
    /// Empty, or segments of unreserved characters, each after a slash: `/api/v1`.
    pub prefix: String,
}

/// Authentication by another service: 2xx admits the request, and any other response goes to the client.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardAuth {
    /// A key of [`RouterConfig::sites`]. If it is missing or has no task, nobody is admitted.
    pub site: String,
    /// Path and query of the request to that service.
    pub path: String,
    /// Headers of its response that the task gets, in lower case. Those of the client are removed.
    pub headers: Vec<String>,
}

/// A certificate with its key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPair {
    /// PEM with the chain, the server's certificate first, and the private key.
    pub pem: Confidential,
}

/// An ACME challenge (RFC 8555, RFC 8737).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    /// The last segment of the path that the CA requests.
    pub token: String,
    /// The body of the response. Its SHA-256 digest is part of the certificate for TLS-ALPN-01.
    pub key_authorization: String,
}

/// Text that `Debug` does not show.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Confidential(pub String);

impl fmt::Debug for Confidential {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("..")
    }
}

/// What the routers of a node do, including those that were replaced and still finish their connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouterStatus {
    /// The generation in force: tasks that it does not have get no new requests, and their idle connections are closed.
    pub applied: u64,
    /// Ids of tasks that this generation does not have, and that still answer a request. WebSockets and streams of
    /// server-sent events don't count: they end only when their task stops.
    pub busy: BTreeSet<String>,
    /// Why no router serves, in one sentence for users; `None`: one serves, or none is wanted.
    pub problem: Option<String>,
    /// What the requests and their replays show.
    pub verification: Verification,
}

/// The most comparisons that a router reports.
pub const MAX_REPORTS: usize = 128;
/// The most failing routes that a router reports. Each is a fault in the facts of its node.
pub const MAX_FAILING_ROUTES: usize = 24;

/// What a router knows about the health of its services. Each element has the name of its service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verification {
    /// The comparisons that the managers have to know of.
    pub reports: Vec<(String, Report)>,
    /// The routes at which the requests of clients fail.
    pub failing_routes: Vec<(String, FailingRoute)>,
}
