//! Merges flags, the settings file and the defaults into a [`Config`], and checks the values. Pure.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use skep_common::labels::Permission;
use skep_engine::{NetworkSettings, Pool};
use skep_net_plan::Ipv4Net;
use skep_proto::v1::DataPath;
use skep_runtime::LogRetention;
use skep_worker::netdrv::Balancing;

use super::{
    Api, Config, ContainerSettings, Dns, Error, Log, LogFormat, Options, Policy, SwarmAddresses, TLS_DIRECTORY, Tls,
};
use crate::addresses;

/// The default log filter. openraft logs an unreachable manager at every heartbeat; `skep_manager` logs it once.
const DEFAULT_LOG_LEVEL: &str = "info,openraft=error";

/// The settings file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct File {
    data_dir: Option<PathBuf>,
    run_dir: Option<PathBuf>,
    hosts: Option<Vec<String>>,
    listen_addr: Option<String>,
    advertise_addr: Option<String>,
    data_path: Option<String>,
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
    keep_secrets: Option<bool>,
    #[serde(alias = "floating-address-hook")]
    floating_ip_hook: Option<PathBuf>,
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

fn data_path(value: Option<&str>) -> Result<DataPath, Error> {
    match value {
        None | Some("encrypted") => Ok(DataPath::Encrypted),
        Some("plain") => Ok(DataPath::Plain),
        Some(other) => Err(Error::Value { name: "data-path", value: other.into(), advice: "give encrypted or plain" }),
    }
}

fn metrics_address(value: String) -> Result<SocketAddr, Error> {
    let advice = "give an IP address and a port, such as 127.0.0.1:9323 or 0.0.0.0:9323";
    value.parse().map_err(|_| Error::Value { name: "metrics-addr", value, advice })
}

pub(super) fn merge(options: &Options, file: File) -> Result<Config, Error> {
    let run_dir = options.run_dir.clone().or(file.run_dir).unwrap_or_else(|| RUN_DIR.into());
    let hosts = if options.hosts.is_empty() { file.hosts.unwrap_or_default() } else { options.hosts.clone() };
    let (tcp, unix): (Vec<_>, Vec<_>) = hosts.into_iter().partition(|host| host.starts_with("tcp://"));
    let sockets = if unix.is_empty() {
        vec![run_dir.join("skep.sock")]
    } else {
        unix.iter().map(|host| socket(host)).collect::<Result<_, _>>()?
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
            data_path_mode: data_path(file.data_path.as_deref())?,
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
        keep_secrets: file.keep_secrets.unwrap_or(false),
        floating_ip_hook: file.floating_ip_hook.filter(|path| !path.as_os_str().is_empty()),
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
            leftovers_after: match file.remove_leftover_images_after.as_deref() {
                None => Some(crate::disk_cleaner::LEFTOVERS_AFTER),
                Some("never") => None,
                Some(text) => Some(age("remove-leftover-images-after", text)?),
            },
            unused_for: file.remove_images_unused_for.map(|text| age("remove-images-unused-for", &text)).transpose()?,
            disk_above: file.remove_images_above,
        },
        kept_logs: LogRetention {
            age: file.keep_logs_for.map_or(Ok(LogRetention::default().age), |text| age("keep-logs-for", &text))?,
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
        return bad("remove-images-above", "over 100", "give a percentage from 0 to 100");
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
    if let Some(label) =
        config.labels.iter().find(|label| label.split_once('=').is_none_or(|(name, _)| name.is_empty()))
    {
        return bad("labels", label, LABELS_SYNTAX);
    }
    Ok(config)
}

fn age(name: &'static str, text: &str) -> Result<Duration, Error> {
    let advice = "give a duration, such as 14d or 36h";
    skep_common::units::long_duration(text).ok_or_else(|| Error::Value { name, value: text.to_owned(), advice })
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
