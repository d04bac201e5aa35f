//! Reads the host name and resources of the machine, once at the start.

use procfs::{Current as _, Meminfo};
use skep_proto::ONE_CPU;
use skep_proto::v1::{NodeDescription, Platform, Resources, ServicePermissions};

use crate::config::Config;

/// Properties of this machine.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct HostInfo {
    pub(crate) hostname: String,
    pub(crate) kernel: String,
    pub(crate) operating_system: String,
    pub(crate) architecture: String,
    pub(crate) resources: Resources,
    /// The bytes of memory that tasks can reserve.
    allocatable_memory: u64,
    /// 1 or 2.
    pub(crate) cgroup_version: u8,
    /// The secret from which each node of this machine gets its tunnel key. `None`: the machine can't encrypt.
    pub(crate) tunnel_key: Option<skep_worker::netdrv::Key>,
}

pub(crate) fn read(allocatable_memory: u64) -> HostInfo {
    let uname = rustix::system::uname();
    let text = |text: &std::ffi::CStr| text.to_string_lossy().into_owned();
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    HostInfo {
        hostname: text(uname.nodename()),
        kernel: text(uname.release()),
        operating_system: pretty_name(&std::fs::read_to_string("/etc/os-release").unwrap_or_default()),
        architecture: text(uname.machine()),
        resources: Resources {
            nano_cpus: i64::try_from(cpus).unwrap_or(1) * ONE_CPU,
            memory_bytes: Meminfo::current().map_or(0, |memory| memory.mem_total.cast_signed()),
        },
        allocatable_memory,
        cgroup_version: if std::path::Path::new("/sys/fs/cgroup/cgroup.controllers").exists() { 2 } else { 1 },
        tunnel_key: None,
    }
}

impl HostInfo {
    /// The description of this node for the managers.
    pub(crate) fn description(&self, config: &Config, data_path: std::net::IpAddr) -> NodeDescription {
        let label = |label: &String| label.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
        NodeDescription {
            hostname: self.hostname.clone(),
            platform: Some(Platform { architecture: self.architecture.clone(), os: "linux".to_owned() }),
            resources: Some(Resources { memory_bytes: self.allocatable_memory.cast_signed(), ..self.resources }),
            engine_version: crate::VERSION.to_owned(),
            engine_labels: config.labels.iter().filter_map(label).collect(),
            data_path_address: data_path.to_string(),
            gateway_subnet: network_address(&config.gateway_subnet),
            networks: crate::addresses::subnets(),
            allowed: Some(ServicePermissions {
                names: config.allow_services.iter().map(|permission| permission.name().to_owned()).collect(),
            }),
            wire_version: skep_proto::formats::WIRE,
            ..NodeDescription::default()
        }
    }
}

/// Clears the host bits of a subnet: 10.9.7.1/20 becomes 10.9.0.0/20. Empty if the text is not a subnet.
fn network_address(subnet: &str) -> String {
    subnet.parse::<skep_net_plan::Ipv4Net>().map(|subnet| subnet.trunc().to_string()).unwrap_or_default()
}

fn pretty_name(os_release: &str) -> String {
    let name = os_release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.map_or_else(|| "Linux".to_owned(), |name| name.trim_matches('"').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_bits_of_a_subnet_are_cleared() {
        for (given, expected) in [("172.19.0.0/16", "172.19.0.0/16"), ("10.9.7.1/20", "10.9.0.0/20"), ("x", "")] {
            assert_eq!(network_address(given), expected);
        }
    }

    #[test]
    fn system_files_are_parsed() {
        assert_eq!(pretty_name("ID=debian\nPRETTY_NAME=\"Debian GNU/Linux 12\""), "Debian GNU/Linux 12");
    }
}
