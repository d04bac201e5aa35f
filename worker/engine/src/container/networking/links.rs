//! `--link`: gives a container other names for other containers. On the default network, they are lines of `/etc/hosts`
//! and environment variables. On all other networks, the resolver looks up the linked container for each query.

use skep_proto::v1::LocalContainer;

use crate::DEFAULT_NETWORK;
use crate::container::Containers;
use crate::error::{Error, Result};
use crate::network::attach::protocol;

/// A linked container.
struct Linked<'a> {
    alias: &'a str,
    address: &'a str,
    /// `80/tcp`, the lowest first.
    ports: Vec<(u16, &'a str)>,
    /// The variables that its user gave it.
    env: &'a [String],
}

impl Containers {
    /// Adds the containers that one is linked to on the default network, which have to run.
    pub(crate) fn add_links(&self, container: &LocalContainer, wanted: &mut skep_runtime::ContainerSpec) -> Result<()> {
        for link in &container.links {
            let (name, alias) = link.split_once(':').unwrap_or((link, link));
            let other = self.find(name)?;
            let (runs, other) = (other.phase().is_running(), other.record());
            let of_both = |own: &&skep_proto::v1::LocalAttachment| {
                runs && !own.address.is_empty() && container.networks.iter().any(|at| at.network_id == own.network_id)
            };
            let Some(at) = other.networks.iter().find(of_both) else {
                let why = "it does not run, or has no network in common with this container";
                let text = format!("Cannot link to {name}: {why}");
                return Err(if runs { Error::Conflict(text) } else { self.not_running(name, text) });
            };
            let names = [alias, &other.id[..12], &other.name];
            let mut names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            names.dedup();
            wanted.names.hosts.push((at.address.clone(), names));
            if self.0.networks.local.find(DEFAULT_NETWORK).is_ok_and(|default| default.id == at.network_id) {
                let exposed = other.exposed_ports.iter();
                let mut ports: Vec<_> = exposed
                    .filter_map(|port| Some((u16::try_from(port.target_port).ok()?, protocol(port.protocol()).name())))
                    .collect();
                ports.sort_unstable();
                let env = other.spec.as_ref().map_or(&[][..], |spec| &spec.env);
                let linked = Linked { alias, address: &at.address, ports, env };
                wanted.process.env.extend(variables(&container.name, &linked));
            }
        }
        Ok(())
    }
}

fn variables(own: &str, linked: &Linked<'_>) -> Vec<String> {
    let name = linked.alias.to_uppercase().replace('-', "_");
    let mut all = vec![format!("{name}_NAME=/{own}/{}", linked.alias)];
    if let Some((port, kind)) = linked.ports.first() {
        all.push(format!("{name}_PORT={kind}://{}:{port}", linked.address));
    }
    for (port, kind) in &linked.ports {
        let prefix = format!("{name}_PORT_{port}_{}", kind.to_uppercase());
        all.push(format!("{prefix}={kind}://{}:{port}", linked.address));
        all.push(format!("{prefix}_ADDR={}", linked.address));
        all.push(format!("{prefix}_PORT={port}"));
        all.push(format!("{prefix}_PROTO={kind}"));
    }
    let given = linked.env.iter().filter(|pair| pair.contains('=') && !pair.starts_with("PATH="));
    all.extend(given.map(|pair| format!("{name}_ENV_{pair}")));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_those_that_programs_know() {
        let env = ["USER=me".to_owned(), "PATH=/bin".to_owned(), "removed".to_owned()];
        let linked = Linked { alias: "my-db", address: "172.17.0.2", ports: vec![(5432, "tcp")], env: &env };
        let expected = [
            "MY_DB_NAME=/web/my-db",
            "MY_DB_PORT=tcp://172.17.0.2:5432",
            "MY_DB_PORT_5432_TCP=tcp://172.17.0.2:5432",
            "MY_DB_PORT_5432_TCP_ADDR=172.17.0.2",
            "MY_DB_PORT_5432_TCP_PORT=5432",
            "MY_DB_PORT_5432_TCP_PROTO=tcp",
            "MY_DB_ENV_USER=me",
        ];
        assert_eq!(variables("web", &linked), expected);
    }
}
