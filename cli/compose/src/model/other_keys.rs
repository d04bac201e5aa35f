//! The keys of the Compose specification that Skep does not honour. `docs/reference/compose.md` is generated from this
//! table.
//!
//! A key is without effect only if the application runs the same without it. One that protects something, such as an
//! address, a limit or a permission, is refused.

use super::ComposeFile;
use crate::syntax::Yaml;

/// What happens to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyRule {
    /// The plan names it, with this reason.
    WithoutEffect(&'static str),
    /// The project is refused, with this advice.
    Refused(&'static str),
}

use KeyRule::{Refused, WithoutEffect};

const MODELS: KeyRule = Refused("run the model's server as a service");

/// The section of the model, its keys, and their rule.
pub(crate) const TABLE: &[(&str, &[&str], KeyRule)] = &[
    ("the top level", &["models"], MODELS),
    ("a service", &["expose"], WithoutEffect("services of one network reach all ports of each other")),
    ("a service", &["attach", "develop"], WithoutEffect("only `docker compose` on one machine uses it")),
    ("a service", &["annotations"], WithoutEffect("Skep's container runtime reads no annotations")),
    ("a service", &["pull_refresh_after"], WithoutEffect("each deployment resolves the name of the image")),
    ("a service", &["blkio_config", "storage_opt"], Refused("services have no limits for disks; remove the key")),
    (
        "a service",
        &["cpu_count", "cpu_percent", "cpu_rt_period", "cpu_rt_runtime"],
        Refused("limit the CPU time with `cpus`"),
    ),
    ("a service", &["mem_swappiness"], Refused("limit the swap space with `memswap_limit`")),
    ("a service", &["oom_kill_disable"], Refused("protect the process with `oom_score_adj`")),
    ("a service", &["cgroup", "cgroup_parent"], Refused("each task has a cgroup of its own; remove the key")),
    ("a service", &["credential_spec"], Refused("it is for Windows; remove the key")),
    ("a service", &["device_cgroup_rules"], Refused("name the devices in `devices`")),
    (
        "a service",
        &["domainname", "uts"],
        Refused("write the whole name in `hostname`; {{.Node.Hostname}} is that of the node"),
    ),
    ("a service", &["mac_address"], Refused("a task's MAC address follows from its IP address; remove the key")),
    ("a service", &["external_links"], Refused("join an external network of the other service, and use its name")),
    ("a service", &["volumes_from"], Refused("mount the same named volumes in both services")),
    ("a service", &["use_api_socket"], Refused("mount the node's socket in `volumes`")),
    (
        "a service",
        &["pre_start", "post_start", "pre_stop"],
        Refused("run the command in the entry point, or as a service that others wait for with `depends_on`"),
    ),
    ("a service", &["models", "provider"], MODELS),
    ("depends_on", &["restart"], WithoutEffect("a service keeps its address when its tasks are replaced")),
    ("networks of a service", &["priority"], WithoutEffect("a task joins all of its networks before it starts")),
    (
        "networks of a service",
        &["ipv4_address", "ipv6_address", "link_local_ips", "mac_address"],
        Refused("the cluster chooses the addresses of tasks; use the name of the service"),
    ),
    (
        "networks of a service",
        &["interface_name", "gw_priority"],
        Refused("the node chooses the interfaces and the default route; remove the key"),
    ),
    ("volumes of a service", &["consistency"], WithoutEffect("only Docker Desktop uses it")),
    ("bind", &["selinux"], WithoutEffect("nodes do not relabel files; with SELinux, label them with chcon")),
    ("bind", &["recursive"], Refused("a bind mount includes the mounts below it; remove the key")),
    ("a request for GPUs", &["options"], WithoutEffect("the node's CDI file describes the device")),
    ("build", &["cache_from", "cache_to"], WithoutEffect("the node uses its own build cache")),
    ("build", &["provenance", "sbom"], WithoutEffect("builds make no attestations")),
    (
        "build",
        &["additional_contexts", "no_cache_filter", "privileged", "isolation", "shm_size", "ulimits"],
        Refused("build the image first, and name it in `image`"),
    ),
    (
        "a secret or config",
        &["driver", "driver_opts"],
        Refused("there are no plugins; create it with `skep secret create`"),
    ),
];

/// The keys of a section, with their rules.
pub(super) fn of_section(section: &str) -> impl Iterator<Item = (&'static str, KeyRule)> {
    let rows = TABLE.iter().filter(move |(name, ..)| *name == section);
    rows.flat_map(|(_, keys, rule)| keys.iter().map(move |key| (*key, *rule)))
}

/// A step from a value to one inside it.
#[derive(Clone)]
pub(crate) enum PathStep {
    Key(String),
    Index(usize),
}

/// A path as messages show it: `services.web.ports`.
pub(super) fn place(path: &[PathStep]) -> String {
    let keys = path.iter().filter_map(|step| if let PathStep::Key(key) = step { Some(key.as_str()) } else { None });
    keys.collect::<Vec<_>>().join(".")
}

/// A key of the table that a project has.
pub(crate) struct OtherKey {
    /// The path of its mapping.
    pub(crate) parent: Vec<PathStep>,
    pub(crate) key: String,
    pub(crate) value: Yaml,
    pub(crate) rule: KeyRule,
}

impl OtherKey {
    pub(crate) fn place(&self) -> String {
        place(&[&self.parent[..], &[PathStep::Key(self.key.clone())]].concat())
    }

    /// Whether the value asks for anything. `oom_kill_disable: false` does not, but `mem_swappiness: 0` does.
    pub(crate) fn is_set(&self) -> bool {
        match &self.value {
            Yaml::Null | Yaml::Bool(false) => false,
            Yaml::Text(text) => !text.is_empty() && text != "false",
            Yaml::List(items) => !items.is_empty(),
            Yaml::Mapping(members) => !members.is_empty(),
            Yaml::Bool(true) | Yaml::Integer(_) | Yaml::Float(_) => true,
        }
    }

    /// Whether the document still has the service of the key, after profiles have selected the services.
    pub(crate) fn belongs_to(&self, file: &ComposeFile) -> bool {
        match &self.parent[..] {
            [PathStep::Key(kind), PathStep::Key(name), ..] if kind == "services" => file.services.contains_key(name),
            _ => true,
        }
    }
}
