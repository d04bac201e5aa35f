//! The settings of the daemon. Flags take precedence over the TOML file, and the file over the defaults. Pure except
//! [`load`].
//!
//! An unknown key in the file is an error, because it is probably a mistyped setting.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use skep_common::labels::Permission;
use skep_engine::{NetworkSettings, Pool};
use skep_net_plan::Ipv4Net;
use skep_runtime::LogRetention;
use skep_worker::netdrv::Balancing;

use crate::addresses;
pub use crate::image_cleaner::Policy;

/// The settings file if `--config` is not set. This file need not exist.
pub const DEFAULT_FILE: &str = "/etc/skep/skep.toml";

/// The default log filter. openraft logs an unreachable manager at every heartbeat; `skep_manager` logs it once.
const DEFAULT_LOG_LEVEL: &str = "info,openraft=error";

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

/// The settings file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct File {
    data_dir: Option<PathBuf>,
    run_dir: Option<PathBuf>,
    hosts: Option<Vec<String>>,
    listen_addr: Option<String>,
    advertise_addr: Option<String>,
    data_path_addr: Option<String>,
    data_path_port: Option<u16>,
    cgroup_parent: Option<String>,
    reserved_memory: Option<String>,
    reserved_pids: Option<u64>,
    userns_remap: Option<String>,
    selinux: Option<bool>,
    gateway_subnet: Option<String>,
    balancer: Option<String>,
    manage_firewall: Option<bool>,
    default_address_pools: Option<Vec<PoolEntry>>,
    default_network_opts: Option<BTreeMap<String, String>>,
    bip: Option<String>,
    fixed_cidr: Option<String>,
    ipv6: Option<bool>,
    dns: Option<Vec<IpAddr>>,
    dns_search: Option<Vec<String>>,
    dns_opts: Option<Vec<String>>,
    log_format: Option<LogFormat>,
    log_level: Option<String>,
    registry_mirrors: Option<Vec<String>>,
    insecure_registries: Option<Vec<String>>,
    registry_certificates: Option<Vec<PathBuf>>,
    remove_leftover_images_after: Option<String>,
    remove_images_unused_for: Option<String>,
    remove_images_above: Option<u8>,
    keep_logs_for: Option<String>,
    keep_logs_percent: Option<u8>,
    allow_services: Option<Vec<String>>,
    allow_upgrade: Option<bool>,
    docker_paths: Option<String>,
    list_all_containers: Option<bool>,
    metrics_addr: Option<String>,
    tls_ca_cert: Option<PathBuf>,
    tls_cert: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    #[serde(default, deserialize_with = "labels")]
    labels: Option<Vec<String>>,
}

/// An address pool: new bridge networks get subnets of `size` from `base`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct PoolEntry {
    base: String,
    size: u8,
}

/// The directories of an installation.
const DATA_DIR: &str = "/var/lib/skep";
const RUN_DIR: &str = "/run/skep";

/// The default directories with certificates for registries. The second one is Docker's.
const CERTIFICATE_DIRS: [&str; 2] = ["/etc/skep/certs.d", "/etc/docker/certs.d"];

/// The advice in errors about labels.
const LABELS_SYNTAX: &str = "write labels as a list of name=value: labels = [\"zone=a\", \"disk=ssd\"]";

/// Parses a list of strings. Any other value is an error that shows the syntax.
fn labels<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    let value = toml::Value::deserialize(deserializer)?;
    value.try_into().map(Some).map_err(|_| serde::de::Error::custom(LABELS_SYNTAX))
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
    /// Whether managers and clients of the API may replace the program of this node.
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
            ("data-path-port", self.swarm.data_path_port != other.swarm.data_path_port),
            ("cgroup-parent", self.containers.cgroup_parent != other.containers.cgroup_parent),
            ("reserved-memory", self.containers.reserve.memory_bytes != other.containers.reserve.memory_bytes),
            ("reserved-pids", self.containers.reserve.pids != other.containers.reserve.pids),
            ("userns-remap", self.containers.userns_remap != other.containers.userns_remap),
            ("selinux", self.containers.selinux != other.containers.selinux),
            ("gateway-subnet", self.gateway_subnet != other.gateway_subnet),
            ("balancer", self.balancing != other.balancing),
            ("manage-firewall", self.manage_firewall != other.manage_firewall),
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
    #[error("settings file {path} can't be read")]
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

fn metrics_address(value: String) -> Result<SocketAddr, Error> {
    let advice = "give an IP address and a port, such as 127.0.0.1:9323 or 0.0.0.0:9323";
    value.parse().map_err(|_| Error::Value { name: "metrics-addr", value, advice })
}

fn merge(options: &Options, file: File) -> Result<Config, Error> {
    let run_dir = options.run_dir.clone().or(file.run_dir).unwrap_or_else(|| RUN_DIR.into());
    let hosts = if options.hosts.is_empty() { file.hosts.unwrap_or_default() } else { options.hosts.clone() };
    let (tcp, unix): (Vec<_>, Vec<_>) = hosts.into_iter().partition(|host| host.starts_with("tcp://"));
    let sockets = if unix.is_empty() {
        vec![run_dir.join("skep.sock")]
    } else {
        unix.iter().map(|h| socket(h)).collect::<Result<_, _>>()?
    };
    let data_dir = options.data_dir.clone().or(file.data_dir).unwrap_or_else(|| DATA_DIR.into());
    // A daemon with other directories is one of several on the machine.
    let is_installation = data_dir == Path::new(DATA_DIR) && run_dir == Path::new(RUN_DIR);
    let config = Config {
        docker_paths: match file.docker_paths.as_deref() {
            None => is_installation.then(|| "/".into()),
            Some("none") => None,
            Some(root) => Some(root.into()),
        },
        data_dir,
        run_dir,
        api: Api {
            sockets,
            list_all_containers: file.list_all_containers.unwrap_or_default(),
            tcp: tcp.iter().map(|host| tcp_address(host)).collect::<Result<_, _>>()?,
            metrics: options.metrics_addr.clone().or(file.metrics_addr).map(metrics_address).transpose()?,
            tls: Tls {
                ca_cert: file.tls_ca_cert.unwrap_or_else(|| Path::new(TLS_DIRECTORY).join("ca.pem")),
                cert: file.tls_cert.unwrap_or_else(|| Path::new(TLS_DIRECTORY).join("server-cert.pem")),
                key: file.tls_key.unwrap_or_else(|| Path::new(TLS_DIRECTORY).join("server-key.pem")),
            },
        },
        swarm: SwarmAddresses {
            listen: options.listen_addr.clone().or(file.listen_addr).unwrap_or_else(|| "0.0.0.0:2377".into()),
            advertise: options.advertise_addr.clone().or(file.advertise_addr).unwrap_or_default(),
            data_path: options.data_path_addr.clone().or(file.data_path_addr).unwrap_or_default(),
            data_path_port: options.data_path_port.or(file.data_path_port).unwrap_or_default(),
        },
        containers: ContainerSettings {
            cgroup_parent: options.cgroup_parent.clone().or(file.cgroup_parent).unwrap_or_else(|| "skep".into()),
            reserve: skep_runtime::Reserve {
                memory_bytes: file.reserved_memory.map(reserved_memory).transpose()?,
                pids: file.reserved_pids,
            },
            userns_remap: file.userns_remap.unwrap_or_default(),
            selinux: file.selinux.unwrap_or_default(),
        },
        gateway_subnet: file.gateway_subnet.unwrap_or_else(|| "172.19.0.0/16".into()),
        manage_firewall: file.manage_firewall.unwrap_or(true),
        balancing: match file.balancer.as_deref() {
            None | Some("nftables") => Balancing::Nftables,
            Some("ipvs") => Balancing::Ipvs,
            Some(other) => {
                return Err(Error::Value { name: "balancer", value: other.into(), advice: "give nftables or ipvs" });
            }
        },
        networks: NetworkSettings {
            pools: pools(&file.default_address_pools.unwrap_or_default())?,
            options: network_options(file.default_network_opts.unwrap_or_default())?,
            default_gateway: file.bip.map(|text| subnet("bip", &text)).transpose()?,
            default_range: file.fixed_cidr.map(|text| subnet("fixed-cidr", &text)).transpose()?,
            default_ipv6: file.ipv6.unwrap_or_default(),
        },
        dns: Dns {
            servers: file.dns.unwrap_or_default(),
            search: file.dns_search.unwrap_or_default(),
            options: file.dns_opts.unwrap_or_default(),
        },
        log: Log {
            format: options.log_format.or(file.log_format).unwrap_or_default(),
            level: options.log_level.clone().or(file.log_level).unwrap_or_else(|| DEFAULT_LOG_LEVEL.into()),
        },
        registries: skep_registry::Settings {
            mirrors: file.registry_mirrors.unwrap_or_default(),
            insecure: file.insecure_registries.unwrap_or_default(),
            certificates: file.registry_certificates.unwrap_or_else(|| CERTIFICATE_DIRS.map(PathBuf::from).to_vec()),
        },
        images: Policy {
            leftovers_after: match file.remove_leftover_images_after {
                None => Some(crate::image_cleaner::LEFTOVERS_AFTER),
                Some(text) if text == "never" => None,
                Some(text) => Some(age(&text).ok_or(Error::Value {
                    name: "remove-leftover-images-after",
                    value: text,
                    advice: "give a duration, such as 24h, or \"never\"",
                })?),
            },
            unused_for: match file.remove_images_unused_for {
                None => None,
                Some(text) => Some(age(&text).ok_or(Error::Value {
                    name: "remove-images-unused-for",
                    value: text,
                    advice: "give a duration, such as 30d",
                })?),
            },
            disk_above: file.remove_images_above,
        },
        kept_logs: LogRetention {
            age: match file.keep_logs_for {
                None => LogRetention::default().age,
                Some(text) => age(&text).ok_or(Error::Value {
                    name: "keep-logs-for",
                    value: text,
                    advice: "give a duration, such as 14d or 36h",
                })?,
            },
            percent: file.keep_logs_percent.unwrap_or(LogRetention::default().percent),
        },
        labels: file.labels.unwrap_or_default(),
        allow_upgrade: file.allow_upgrade.unwrap_or(true),
        allow_services: file
            .allow_services
            .unwrap_or_default()
            .iter()
            .map(|name| permission(name))
            .collect::<Result<_, _>>()?,
    };
    check(config)
}

/// A duration, which may be a number of days: `14d`.
fn age(text: &str) -> Option<Duration> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok());
    days.map(|days| Duration::from_hours(24) * days).or_else(|| skep_common::units::duration(text))
}

fn check(config: Config) -> Result<Config, Error> {
    let bad = |name, value: &str, advice| Err(Error::Value { name, value: value.to_owned(), advice });
    for (name, dir) in [("data-dir", &config.data_dir), ("run-dir", &config.run_dir)] {
        if !dir.is_absolute() {
            return bad(name, &dir.to_string_lossy(), "give an absolute path");
        }
    }
    if config.data_dir == config.run_dir {
        return bad("run-dir", &config.run_dir.to_string_lossy(), "use a directory that is not the data directory");
    }
    if let Some(root) = config.docker_paths.as_ref().filter(|root| !root.is_absolute()) {
        return bad("docker-paths", &root.to_string_lossy(), "give an absolute path, or none");
    }
    for (name, address) in [
        ("listen-addr", &config.swarm.listen),
        ("advertise-addr", &config.swarm.advertise),
        ("data-path-addr", &config.swarm.data_path),
    ] {
        if !address.is_empty() && !addresses::may_be_address(address) {
            return bad(name, address, "give an address or an interface, with or without a port");
        }
    }
    if config.swarm.data_path_port != 0 && !(1024..=49151).contains(&config.swarm.data_path_port) {
        return bad("data-path-port", &config.swarm.data_path_port.to_string(), "give a port from 1024 to 49151");
    }
    if config.images.disk_above.is_some_and(|percent| percent > 100) {
        return bad("remove-images-above", "over 100", "give a percentage from 1 to 100");
    }
    if config.kept_logs.percent > 50 {
        return bad("keep-logs-percent", "over 50", "give a percentage from 0 to 50");
    }
    if config.containers.cgroup_parent.is_empty() || config.containers.cgroup_parent.split('/').any(|part| part == "..")
    {
        return bad(
            "cgroup-parent",
            &config.containers.cgroup_parent,
            "give a path below the cgroup root, such as skep",
        );
    }
    if config.gateway_subnet.parse::<Ipv4Net>().is_err() {
        return bad("gateway-subnet", &config.gateway_subnet, "give an IPv4 subnet, such as 172.19.0.0/16");
    }
    let Config { networks, dns, .. } = &config;
    if let Some(subnet) = networks.default_gateway.filter(|subnet| subnet.prefix_len() > 30) {
        return bad(
            "bip",
            &subnet.to_string(),
            "the subnet is too small for a gateway and a container: use a prefix length of 30 or less",
        );
    }
    if let (Some(gateway), Some(range)) = (networks.default_gateway, networks.default_range)
        && !gateway.contains(&range)
    {
        return bad("fixed-cidr", &range.to_string(), "give a part of the subnet of bip");
    }
    let is_not_one_word = |word: &&String| word.is_empty() || word.contains(char::is_whitespace);
    for (name, words) in [("dns-search", &dns.search), ("dns-opts", &dns.options)] {
        if let Some(word) = words.iter().find(is_not_one_word) {
            return bad(name, word, "use one list element per word, without spaces");
        }
    }
    if let Some(label) = config.labels.iter().find(|l| l.split_once('=').is_none_or(|(name, _)| name.is_empty())) {
        return bad("labels", label, LABELS_SYNTAX);
    }
    Ok(config)
}

fn reserved_memory(value: String) -> Result<u64, Error> {
    skep_common::units::size(&value).ok_or(Error::Value {
        name: "reserved-memory",
        value,
        advice: "give a size such as 512m",
    })
}

fn subnet(name: &'static str, text: &str) -> Result<Ipv4Net, Error> {
    let advice = "give an IPv4 address with a prefix length, such as 172.17.0.1/16";
    text.parse().map_err(|_| Error::Value { name, value: text.to_owned(), advice })
}

fn pools(entries: &[PoolEntry]) -> Result<Vec<Pool>, Error> {
    let pool = |entry: &PoolEntry| {
        let base = subnet("default-address-pools", &entry.base)?;
        // A /31 subnet has no address for a container besides the gateway.
        let fits = (base.prefix_len()..=30).contains(&entry.size);
        let advice =
            "the size is the prefix length of each network: at least the prefix length of the base, and at most 30";
        let value = format!("{} in {}", entry.size, entry.base);
        let pool = Pool { base: base.trunc(), size: entry.size };
        fits.then_some(pool).ok_or(Error::Value { name: "default-address-pools", value, advice })
    };
    entries.iter().map(pool).collect()
}

fn network_options(options: BTreeMap<String, String>) -> Result<BTreeMap<String, String>, Error> {
    let invalid = |value: String, advice| Err(Error::Value { name: "default-network-opts", value, advice });
    if let Some(name) = options.keys().find(|name| !skep_engine::is_common_option(name)) {
        return invalid(
            name.clone(),
            "this is not an option of bridge networks, or it can be set for only one network",
        );
    }
    match skep_engine::check_options(&options) {
        Err(error) => invalid(error.to_string(), "use a value that `network create` accepts"),
        Ok(()) => Ok(options),
    }
}

fn permission(name: &str) -> Result<Permission, Error> {
    let found = Permission::ALL.iter().find(|(known, _)| *known == name).map(|(_, permission)| *permission);
    found.ok_or_else(|| Error::Value {
        name: "allow-services",
        value: name.to_owned(),
        advice: "give privileged, devices or namespaces",
    })
}

fn tcp_address(host: &str) -> Result<SocketAddr, Error> {
    host.trim_start_matches("tcp://").parse().map_err(|_| Error::Value {
        name: "host",
        value: host.to_owned(),
        advice: "give an address and a port, such as tcp://0.0.0.0:2376",
    })
}

fn socket(host: &str) -> Result<PathBuf, Error> {
    match host.strip_prefix("unix://") {
        Some(path) if path.starts_with('/') => Ok(path.into()),
        _ => Err(Error::Value {
            name: "host",
            value: host.to_owned(),
            advice: "give a unix socket with an absolute path, such as unix:///run/skep/skep.sock",
        }),
    }
}

#[cfg(test)]
mod tests;
