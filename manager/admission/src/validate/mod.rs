//! Validates requests of clients before they are proposed, and completes them: names are replaced by ids, and missing
//! values by defaults.
//!
//! Called by the cluster API on the leader, with the latest state. The state itself refuses conflicts between
//! concurrent requests (names, ports, subnets). The errors here name the field and say what to do.

mod addresses;
mod container;
mod data_path;
mod error;
mod fields;
mod files;
mod host;
mod labels;
mod limits;
mod network;
mod notifications;
mod ports;
mod routes;
mod scaling;
mod service;
mod socket;
mod usage;
mod valid;
mod warnings;

use std::time::Duration;

use ipnet::Ipv4Net;
use skep_common::labels::Object;
use skep_common::{Hinted, Subnet};
use skep_domain::rollout::Rollout;
use skep_proto::id::Id;
use skep_proto::time::duration;
use skep_proto::v1::{
    Annotations, Availability, Cluster, ClusterSpec, Config, ConfigSpec, Node, NodeSpec, ObjectKind, Role, Secret,
    SecretSpec, Service, TaskSpec,
};
use skep_state::subnet::parse_subnet;
use skep_state::{State, UsePeriod};

use crate::access::squatting;
pub use addresses::check_added_networks;
pub use data_path::{data_path, data_path_warnings};
pub use error::Error;
use error::invalid;
use fields::{MAX_DURATION, MAX_NAME, annotations, check_name};
pub use network::{default_ingress, free_address, joining, network, network_removal, only_overlay};
pub use notifications::notification_target;
pub use ports::manager_address;
pub use routes::warnings as route_warnings;
pub use scaling::warning as scaling_warning;
pub use service::service;
use usage::{User, check_unused, users};
pub use valid::Valid;
pub use valid::history;
pub use warnings::{network_warnings, replica_limit_warning, warnings};

/// Maximum size of a secret in bytes.
const SECRET_BYTES: usize = 500 * 1024;
/// Maximum size of a config in bytes.
const CONFIG_BYTES: usize = 1000 * 1024;
/// Maximum prefix length of subnets from a pool.
const MAX_PREFIX_LENGTH: u32 = 29;
/// Minimum period of heartbeats.
const MIN_HEARTBEAT: Duration = Duration::from_millis(100);
/// Minimum lifetime of a certificate.
const MIN_CERTIFICATE_EXPIRY: Duration = Duration::from_hours(1);

/// Validates a change of a node's specification. The last manager can't be demoted.
pub fn node(state: &State, node: &Node, mut spec: NodeSpec) -> Result<NodeSpec, Error> {
    let Annotations { name, labels } = spec.annotations();
    labels::check(Object::Node, labels, &[&node.spec().annotations().labels])?;
    if !name.is_empty() {
        check_name("Name", name, MAX_NAME, "-_.")?;
    }
    spec.move_labels_to_fields();
    // The order of a drain ends with the drain. Clients send it back as a label.
    let ends_drain = node.spec().availability() == Availability::Drain && spec.availability() != Availability::Drain;
    if ends_drain {
        spec.drain_start_first = false;
    }
    let manager = |node: &Node| node.spec().role() == Role::Manager;
    if manager(node) && spec.role() == Role::Worker {
        let others: Vec<_> = state.nodes().filter(|other| other.id != node.id && manager(other)).collect();
        let refuse = |message: &str, hint: &str| Err(invalid("Role", Hinted::new(message, hint)));
        if others.is_empty() {
            return refuse("attempting to demote the last manager of the swarm", "promote another node first");
        }
        if !node.is_behind_nat() && others.iter().all(|other| other.is_behind_nat()) {
            let message = "attempting to demote the last manager that is not behind NAT; nodes could reach no manager";
            return refuse(message, "promote a node that is not behind NAT first");
        }
    }
    Ok(spec)
}

/// Validates new settings for a cluster.
pub fn cluster(cluster: &Cluster, mut spec: ClusterSpec) -> Result<ClusterSpec, Error> {
    let Annotations { name, labels } = spec.annotations();
    labels::check(Object::Swarm, labels, &[&cluster.spec().annotations().labels])?;
    if !matches!(name.as_str(), "" | "default") {
        return Err(invalid("Name", "a swarm's name is `default` and can't be changed"));
    }
    spec.move_labels_to_fields();
    let (heartbeat, expiry) = (duration(spec.heartbeat_ns), duration(spec.certificate_expiry_ns));
    if spec.heartbeat_ns != 0 && heartbeat < MIN_HEARTBEAT {
        return Err(invalid("Dispatcher.HeartbeatPeriod", "the shortest heartbeat period is 100 ms"));
    }
    if heartbeat > MAX_DURATION {
        return Err(invalid("Dispatcher.HeartbeatPeriod", "a period is at most one year"));
    }
    if spec.disconnected_timeout() > MAX_DURATION {
        return Err(invalid("DisconnectedTimeout", "a period is at most one year"));
    }
    if expiry > 100 * MAX_DURATION {
        return Err(invalid("CAConfig.NodeCertExpiry", "certificates are valid for at most 100 years"));
    }
    if spec.certificate_expiry_ns != 0 && expiry < MIN_CERTIFICATE_EXPIRY {
        return Err(invalid("CAConfig.NodeCertExpiry", "certificates must be valid for at least one hour"));
    }
    Ok(spec)
}

/// A warning for each changed setting that has no effect.
pub fn cluster_warnings(spec: &ClusterSpec, old: Option<&ClusterSpec>) -> Vec<String> {
    let of = |read: fn(&ClusterSpec) -> u64| (read(spec), old.map_or(0, read));
    let settings = [
        ("Raft.SnapshotInterval", of(|spec| spec.snapshot_interval)),
        ("Raft.KeepOldSnapshots", of(|spec| spec.snapshots_kept)),
    ];
    let changed = settings.into_iter().filter(|(_, (new, old))| *new != 0 && new != old);
    let line = |name| format!("{name}: without effect: snapshots are taken as the log grows, and the newest is kept");
    let mut lines: Vec<String> = changed.map(|(name, _)| line(name)).collect();
    if !spec.external_cas.is_empty() && old.is_none_or(|old| old.external_cas != spec.external_cas) {
        lines.push("CAConfig.ExternalCAs: without effect: certificates are signed by the cluster's own CA".to_owned());
    }
    lines
}

/// Validates the address pools and the data path port of a new cluster.
pub fn pools(cluster: &Cluster) -> Result<(), Error> {
    let mut pools: Vec<Ipv4Net> = Vec::new();
    for text in &cluster.default_address_pools {
        let pool = parse_subnet(text).map_err(|error| invalid("DefaultAddrPool", format!("{error}")))?;
        if let Some(other) = pools.iter().find(|other| other.overlaps(&pool)) {
            return Err(invalid("DefaultAddrPool", format!("{pool} overlaps with {other}")));
        }
        let size = cluster.subnet_size;
        if size != 0 && (size < u32::from(pool.prefix_len()) || size > MAX_PREFIX_LENGTH) {
            let why = format!("a /{size} can't be cut from {pool}: use {} to {MAX_PREFIX_LENGTH}", pool.prefix_len());
            return Err(invalid("SubnetSize", why));
        }
        pools.push(pool);
    }
    if cluster.subnet_size > MAX_PREFIX_LENGTH {
        return Err(invalid(
            "SubnetSize",
            format!("subnets of /{} are too small: /{MAX_PREFIX_LENGTH} is the smallest", cluster.subnet_size),
        ));
    }
    match cluster.data_path_port {
        0 | 1024..=49151 => Ok(()),
        port => Err(invalid("DataPathPort", format!("{port} is not allowed: use 1024 to 49151"))),
    }
}

/// The same message as in Docker Swarm, which clients may compare.
const ONLY_LABELS: &str = "only updates to Labels are allowed";

fn check_size(word: &str, bytes: usize, limit: usize) -> Result<(), Error> {
    if bytes <= limit {
        return Ok(());
    }
    Err(invalid("Data", format!("{bytes} bytes are too many: a {word} has {limit} at most")))
}

/// Whether the specification to which a service would roll back uses something.
fn used_before(service: &Service, uses: impl Fn(&TaskSpec) -> bool) -> bool {
    let last = service.history.first().and_then(|revision| revision.spec.as_ref());
    service.previous_spec.iter().chain(last).any(|spec| uses(spec.task()))
}

/// Secrets and configs have the same rules, except for their size.
macro_rules! secrets_and_configs {
    ($($kind:ident, $spec:ident, $word:literal, $limit:expr, $find:ident;
       $create:ident, $update:ident, $removal:ident, $is_used:ident, $is_needed:ident, $uses:expr;)*) => {
        $(
            #[doc = concat!("Validates a new ", $word, ".")]
            pub fn $create(state: &State, spec: $spec) -> Result<$spec, Error> {
                let annotations = annotations(spec.annotations.as_ref())?;
                labels::check(Object::$kind, &annotations.labels, &[])?;
                check_name("Name", &annotations.name, MAX_NAME, "-_.")?;
                check_size($word, spec.data.len(), $limit)?;
                if spec.data.is_empty() && ObjectKind::$kind == ObjectKind::Secret {
                    return Err(invalid("Data", "a secret can't be empty"));
                }
                if state.$find(&annotations.name).is_ok_and(|o| {
                    o.name() == annotations.name
                }) {
                    return Err(Error::NameInUse { kind: $word, name: annotations.name.clone() });
                }
                Ok(spec)
            }

            #[doc = concat!("Validates a change of a ", $word, "'s labels or data. Changed data becomes a new version.")]
            pub fn $update(state: &State, old: &$kind, mut spec: $spec) -> Result<$spec, Error> {
                let name = annotations(spec.annotations.as_ref())?.name.clone();
                labels::check(Object::$kind, &spec.annotations().labels, &[old.labels()])?;
                let stored = old.spec();
                if old.name() != name {
                    return Err(invalid("Name", ONLY_LABELS));
                }
                squatting::check_file($word, stored.annotations(), spec.annotations()).map_err(|why| invalid("Name", why))?;
                check_size($word, spec.data.len(), $limit)?;
                // Clients may omit the data, because the API does not return the data of secrets.
                if spec.data.is_empty() {
                    spec.data = stored.data.clone();
                }
                if ObjectKind::$kind == ObjectKind::Secret {
                    routes::check_secret(state, &name, Some(&spec.data))?;
                }
                Ok(spec)
            }

            #[doc = concat!("Whether a task uses the ", $word, ", or a rollback of a service would.")]
            pub fn $is_used(state: &State, id: &Id<$kind>) -> bool {
                let uses: fn(&TaskSpec, &Id<$kind>) -> bool = $uses;
                let is_used_by = |spec: &TaskSpec| uses(spec, id);
                state.services().any(|service| used_before(service, is_used_by))
                    || !users(state, UsePeriod::ToStart, is_used_by).is_empty()
            }

            #[doc = concat!("Whether a task uses the ", $word, ", or the rollback of an unfinished update would.")]
            pub fn $is_needed(state: &State, id: &Id<$kind>) -> bool {
                let uses: fn(&TaskSpec, &Id<$kind>) -> bool = $uses;
                let is_used_by = |spec: &TaskSpec| uses(spec, id);
                let mut updating = state.services().filter(|service| Rollout::of(service) != Rollout::Done);
                updating.any(|service| !service.removing && used_before(service, is_used_by))
                    || !users(state, UsePeriod::ToStart, is_used_by).is_empty()
            }

            #[doc = concat!("Checks that no service has the ", $word, " in its specification. Old tasks may have it.")]
            pub fn $removal(state: &State, object: &$kind) -> Result<(), Error> {
                let uses: fn(&TaskSpec, &Id<$kind>) -> bool = $uses;
                let staying = state.services().filter(|service| !service.removing);
                let services = staying.filter(|service| uses(service.spec().task(), object.id()));
                let users: Vec<User> = services.map(|service| User::of(state, service)).collect();
                let name = object.name();
                if ObjectKind::$kind == ObjectKind::Secret {
                    routes::check_secret(state, name, None)?;
                    if skep_domain::volumes::swarm_backups::enabled(state).and_then(|backups| backups.settings).is_some_and(|settings| settings.secret == name) {
                        let message = format!("secret '{name}' is in use by the backups of the swarm");
                        let hint = "give them another one, or run: skep backup disable";
                        return Err(Error::InUse(skep_common::Hinted::new(message, hint).into()));
                    }
                }
                let services = if users.len() == 1 { "service" } else { "services" };
                check_unused(&users, |user| user.name.clone(), |users| {
                    format!("{} '{name}' is in use by the following {services}: {users}", $word)
                })
            }
        )*
    };
}

secrets_and_configs! {
    Secret, SecretSpec, "secret", SECRET_BYTES, find_secret;
    secret, secret_update, secret_removal, is_secret_used, is_secret_needed,
    |spec, id| spec.container.iter().flat_map(|c| &c.secrets).any(|s| s.secret_id() == id);

    Config, ConfigSpec, "config", CONFIG_BYTES, find_config;
    config, config_update, config_removal, is_config_used, is_config_needed,
    |spec, id| spec.container.iter().flat_map(|c| &c.configs).any(|c| c.config_id() == id);
}
