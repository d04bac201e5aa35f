//! The settings of the daemon. Flags take precedence over the TOML file, and the file over the defaults. Pure except
//! [`load`].
//!
//! An unknown key in the file is an error, because it is probably a mistyped setting.

mod merge;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use skep_common::labels::Permission;
use skep_engine::NetworkSettings;
use skep_proto::v1::DataPath;
use skep_runtime::LogRetention;
use skep_worker::netdrv::Balancing;

use self::merge::{File, merge};
pub use crate::disk_cleaner::Policy;

/// The settings file if `--config` is not set. This file need not exist.
pub const DEFAULT_FILE: &str = "/etc/skep/skep.toml";

/// The flags of the command line. `None` or empty if a flag is not set.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// `--config`
    pub config: Option<PathBuf>,
    /// `--data-dir`
    pub data_dir: Option<PathBuf>,
    /// `--run-dir`
    pub run_dir: Option<PathBuf>,
    /// `--host`, repeatable: `unix:///path`
    pub hosts: Vec<String>,
    /// `--listen-addr`
    pub listen_addr: Option<String>,
    /// `--advertise-addr`
    pub advertise_addr: Option<String>,
    /// `--data-path-addr`
    pub data_path_addr: Option<String>,
    /// `--data-path-port`
    pub data_path_port: Option<u16>,
    /// `--cgroup-parent`
    pub cgroup_parent: Option<String>,
    /// `--metrics-addr`
    pub metrics_addr: Option<String>,
    /// `--log-format`
    pub log_format: Option<LogFormat>,
    /// `--log-level`
    pub log_level: Option<String>,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Plain text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The settings of the daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The directory for state that survives a reboot: identity, Raft log, images, containers.
    pub data_dir: PathBuf,
    /// The directory for state that a reboot deletes: sockets, process ids, namespaces.
    pub run_dir: PathBuf,
    /// The addresses of the Engine API.
    pub api: Api,
    /// The default addresses of a member of a swarm.
    pub swarm: SwarmAddresses,
    /// Settings for all containers.
    pub containers: ContainerSettings,
    /// The subnet of the gateway bridge.
    pub gateway_subnet: String,
    /// The load balancer for services.
    pub balancing: Balancing,
    /// Whether iptables and firewalld get rules for Skep's links.
    pub manage_firewall: bool,
    /// Whether the secrets of tasks and the keys of the router are stored for a reboot without managers.
    pub keep_secrets: bool,
    /// The program that runs when this node has taken the floating IP.
    pub floating_ip_hook: Option<PathBuf>,
    /// Settings of bridge networks.
    pub networks: NetworkSettings,
    /// DNS settings of containers.
    pub dns: Dns,
    /// Log settings.
    pub log: Log,
    /// Settings of registries.
    pub registries: skep_registry::Settings,
    /// When unused images are removed.
    pub images: Policy,
    /// How long the logs of services are kept.
    pub kept_logs: LogRetention,
    /// Engine labels, `name=value`.
    pub labels: Vec<String>,
    /// The permissions that services may have on this node.
    pub allow_services: Vec<Permission>,
    /// Whether managers and clients of the API may replace the binary of this node.
    pub allow_upgrade: bool,
    /// The directory below which the socket and the volumes have Docker's paths too. `None`: nowhere.
    pub docker_paths: Option<PathBuf>,
}

/// Settings for all containers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerSettings {
    /// The parent cgroup of all containers.
    pub cgroup_parent: String,
    /// What containers don't get of the machine.
    pub reserve: skep_runtime::Reserve,
    /// The user whose subordinate ids the containers use. Empty: no user namespaces.
    pub userns_remap: String,
    /// Whether containers get SELinux labels.
    pub selinux: bool,
}

/// DNS settings of containers. For empty fields, the values in this machine's resolv.conf are used.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dns {
    /// Resolvers.
    pub servers: Vec<IpAddr>,
    /// Search domains.
    pub search: Vec<String>,
    /// Options of resolv.conf.
    pub options: Vec<String>,
}

/// The addresses of the Engine API.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Api {
    /// Paths of unix sockets.
    pub sockets: Vec<PathBuf>,
    /// TCP addresses. Clients need a token or a certificate.
    pub tcp: Vec<SocketAddr>,
    /// On a manager, lists of containers have those of all nodes unless the client asks for another scope.
    pub list_all_containers: bool,
    /// Where `/metrics` is served without TLS and tokens.
    pub metrics: Option<SocketAddr>,
    /// The certificates for TCP.
    pub tls: Tls,
}

/// The default addresses for `swarm init` and `swarm join`. The flags of these commands take precedence.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SwarmAddresses {
    /// The address on which a manager listens, `host:port`.
    pub listen: String,
    /// The address for other nodes. Empty: chosen from the addresses of the machine.
    pub advertise: String,
    /// The address for VXLAN. Empty: the advertised address.
    pub data_path: String,
    /// The VXLAN port for `swarm init`. 0 means 4789.
    pub data_path_port: u16,
    /// The data path for `swarm init`.
    pub data_path_mode: DataPath,
}

/// Log settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Log {
    /// The format of log lines.
    pub format: LogFormat,
    /// The filter: a level, or `crate=level` pairs.
    pub level: String,
}

/// The default place of the files in [`Tls`].
pub(crate) const TLS_DIRECTORY: &str = "/etc/skep/tls";

/// The certificate files of the Engine API over TCP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tls {
    /// The CA certificates that sign the certificates of clients.
    pub ca_cert: PathBuf,
    /// The daemon's own certificate.
    pub cert: PathBuf,
    /// The private key of the daemon's certificate.
    pub key: PathBuf,
}

impl Config {
    /// Where the router of host names runs, and writes its log.
    pub(crate) fn router_places(&self) -> skep_router::Places {
        skep_router::Places {
            directory: self.run_dir.join("router"),
            access_log: self.data_dir.join("router/access.log"),
            host: skep_worker::netdrv::ResolverHost::Process,
            traffic: skep_router::TrafficTotals::default(),
        }
    }

    /// The changed settings that a running daemon can't apply, by their names in the settings file.
    pub(crate) fn changes_that_need_restart(&self, other: &Self) -> Vec<&'static str> {
        // The default of `docker-paths` depends on these directories.
        let same_directories = self.data_dir == other.data_dir && self.run_dir == other.run_dir;
        let differs = [
            ("data-dir", self.data_dir != other.data_dir),
            ("run-dir", self.run_dir != other.run_dir),
            ("hosts", self.api.sockets != other.api.sockets || self.api.tcp != other.api.tcp),
            ("metrics-addr", self.api.metrics != other.api.metrics),
            ("listen-addr", self.swarm.listen != other.swarm.listen),
            ("advertise-addr", self.swarm.advertise != other.swarm.advertise),
            ("data-path-addr", self.swarm.data_path != other.swarm.data_path),
            ("data-path", self.swarm.data_path_mode != other.swarm.data_path_mode),
            ("data-path-port", self.swarm.data_path_port != other.swarm.data_path_port),
            ("cgroup-parent", self.containers.cgroup_parent != other.containers.cgroup_parent),
            ("reserved-memory", self.containers.reserve.memory_bytes != other.containers.reserve.memory_bytes),
            ("reserved-pids", self.containers.reserve.pids != other.containers.reserve.pids),
            ("userns-remap", self.containers.userns_remap != other.containers.userns_remap),
            ("selinux", self.containers.selinux != other.containers.selinux),
            ("gateway-subnet", self.gateway_subnet != other.gateway_subnet),
            ("balancer", self.balancing != other.balancing),
            ("manage-firewall", self.manage_firewall != other.manage_firewall),
            ("keep-secrets", self.keep_secrets != other.keep_secrets),
            ("floating-ip-hook", self.floating_ip_hook != other.floating_ip_hook),
            ("default-address-pools", self.networks.pools != other.networks.pools),
            ("default-network-opts", self.networks.options != other.networks.options),
            ("bip", self.networks.default_gateway != other.networks.default_gateway),
            ("fixed-cidr", self.networks.default_range != other.networks.default_range),
            ("ipv6", self.networks.default_ipv6 != other.networks.default_ipv6),
            ("dns", self.dns.servers != other.dns.servers),
            ("dns-search", self.dns.search != other.dns.search),
            ("dns-opts", self.dns.options != other.dns.options),
            ("log-format", self.log.format != other.log.format),
            ("registry-mirrors", self.registries.mirrors != other.registries.mirrors),
            ("insecure-registries", self.registries.insecure != other.registries.insecure),
            ("registry-certificates", self.registries.certificates != other.registries.certificates),
            ("remove-leftover-images-after", self.images.leftovers_after != other.images.leftovers_after),
            ("remove-images-unused-for", self.images.unused_for != other.images.unused_for),
            ("remove-images-above", self.images.disk_above != other.images.disk_above),
            ("keep-logs-for", self.kept_logs.age != other.kept_logs.age),
            ("keep-logs-percent", self.kept_logs.percent != other.kept_logs.percent),
            ("labels", self.labels != other.labels),
            ("allow-services", self.allow_services != other.allow_services),
            ("allow-upgrade", self.allow_upgrade != other.allow_upgrade),
            ("tls-ca-cert", self.api.tls.ca_cert != other.api.tls.ca_cert),
            ("tls-cert", self.api.tls.cert != other.api.tls.cert),
            ("tls-key", self.api.tls.key != other.api.tls.key),
            ("list-all-containers", self.api.list_all_containers != other.api.list_all_containers),
            ("docker-paths", same_directories && self.docker_paths != other.docker_paths),
        ];
        differs.into_iter().filter_map(|(name, differs)| differs.then_some(name)).collect()
    }
}

/// Why the settings can't be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file can't be read.
    #[error("failed to read settings file {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// The file is not valid TOML, or has an unknown key or a value of the wrong type.
    #[error("settings file {path} is not valid")]
    Parse {
        /// The file.
        path: PathBuf,
        /// The error of the parser.
        #[source]
        source: Box<toml::de::Error>,
    },
    /// A value is not valid.
    #[error("{name} {value:?}: {advice}")]
    Value {
        /// The setting.
        name: &'static str,
        /// The invalid value.
        value: String,
        /// A description of the valid values.
        advice: &'static str,
    },
}

/// Reads the settings file and merges it with the flags.
pub fn load(options: &Options) -> Result<Config, Error> {
    let path = options.config.as_deref().unwrap_or(Path::new(DEFAULT_FILE));
    let file = match std::fs::read_to_string(path) {
        Ok(text) => {
            toml::from_str(&text).map_err(|source| Error::Parse { path: path.to_owned(), source: Box::new(source) })?
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && options.config.is_none() => File::default(),
        Err(source) => return Err(Error::Read { path: path.to_owned(), source }),
    };
    merge(options, file)
}

#[cfg(test)]
mod tests;
