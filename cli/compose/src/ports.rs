//! Published ports in the specification of a service. Their addresses become labels, see [`ALLOW_ON`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skep_common::labels::ALLOW_ON;
use skep_common::labels::ports::Port;
use skep_model::docker::{EndpointPortConfig, ServiceSpec};

/// A port that a service is to publish.
#[derive(Clone, Debug, PartialEq)]
pub struct NewPort {
    /// Numbers, protocol and mode.
    pub config: EndpointPortConfig,
    /// The address of the nodes; `None`: the labels of the service decide.
    pub address: Option<IpAddr>,
}

/// Removes the ports for which `remove` is true, with their labels, and adds others. Ports that differ only in their
/// address become one entry.
pub fn replace_ports(spec: &mut ServiceSpec, remove: impl Fn(&EndpointPortConfig) -> bool, add: Vec<NewPort>) {
    let before = spec.endpoint_spec.as_ref().and_then(|endpoint| endpoint.ports.clone()).unwrap_or_default();
    let (removed, mut ports): (Vec<_>, Vec<_>) = before.into_iter().partition(remove);
    if removed.is_empty() && add.is_empty() {
        return;
    }
    let mut addresses: BTreeMap<[String; 3], BTreeSet<IpAddr>> = BTreeMap::new();
    for NewPort { config, address } in add {
        if let Some(address) = address {
            addresses.entry(labels(&config)).or_default().insert(address);
        }
        if !ports.contains(&config) {
            ports.push(config);
        }
    }
    if let Some(given) = &mut spec.labels {
        let used: BTreeSet<String> = ports.iter().flat_map(labels).collect();
        for label in removed.iter().flat_map(labels).filter(|label| label != ALLOW_ON.name && !used.contains(label)) {
            given.remove(&label);
        }
    }
    for (possible, addresses) in addresses {
        let is_limited =
            spec.labels.as_ref().is_some_and(|given| possible.iter().any(|label| given.contains_key(label)));
        // `0.0.0.0` needs no label, unless it overrides one.
        if is_limited || !addresses.iter().any(IpAddr::is_unspecified) {
            let [own, ..] = possible;
            let list = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
            spec.labels.get_or_insert_default().insert(own, list);
        }
    }
    spec.endpoint_spec.get_or_insert_default().ports = Some(ports);
}

fn labels(port: &EndpointPortConfig) -> [String; 3] {
    let number = |number: Option<i64>| number.and_then(|number| number.try_into().ok()).unwrap_or(0);
    let protocol = port.protocol.map_or_else(|| "tcp".to_owned(), |protocol| protocol.to_string());
    Port { published: number(port.published_port), target: number(port.target_port), protocol: &protocol }.labels()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn labels_follow_the_ports() {
        let config = |published| EndpointPortConfig {
            published_port: Some(published),
            target_port: Some(80),
            ..Default::default()
        };
        let mut spec = ServiceSpec::default();
        // Each step removes all ports, and adds these.
        for (add, ports, labels) in [
            (vec![(81, "0.0.0.0"), (81, "::")], 1, Value::Null),
            (vec![(81, "127.0.0.1"), (81, "::1"), (82, "")], 2, json!({ "skep.allow-on.81/tcp": "127.0.0.1,::1" })),
            (vec![(81, "")], 1, json!({ "skep.allow-on.81/tcp": "127.0.0.1,::1" })),
            (vec![(81, "0.0.0.0")], 1, json!({ "skep.allow-on.81/tcp": "0.0.0.0" })),
            (vec![(0, "10.0.0.1")], 1, json!({ "skep.allow-on.target-80/tcp": "10.0.0.1" })),
            (vec![], 0, json!({})),
        ] {
            let new =
                add.iter().map(|(port, address)| NewPort { config: config(*port), address: address.parse().ok() });
            replace_ports(&mut spec, |_| true, new.collect());
            let count = spec.endpoint_spec.as_ref().and_then(|endpoint| endpoint.ports.as_ref()).map(Vec::len);
            assert_eq!((count, json!(spec.labels)), (Some(ports), labels), "{add:?}");
        }
    }
}
