//! Published ports in the specification of a service. Their addresses become labels, see [`ALLOW_ON`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::{Value, json};
use skep_common::labels::ALLOW_ON;
use skep_common::labels::ports::Port;

/// A port that a service is to publish.
#[derive(Clone, Debug, PartialEq)]
pub struct NewPort {
    /// Its entry in `EndpointSpec.Ports`.
    pub entry: Value,
    /// The address of the nodes; `None`: the labels of the service decide.
    pub address: Option<IpAddr>,
}

/// Removes the ports for which `remove` is true, with their labels, and adds others. Ports that differ only in their address become
/// one entry.
pub fn replace_ports(spec: &mut Value, remove: impl Fn(&Value) -> bool, add: Vec<NewPort>) {
    let before = spec["EndpointSpec"]["Ports"].as_array().cloned().unwrap_or_default();
    let (removed, mut ports): (Vec<_>, Vec<_>) = before.into_iter().partition(remove);
    if removed.is_empty() && add.is_empty() {
        return;
    }
    let mut addresses: BTreeMap<[String; 3], BTreeSet<IpAddr>> = BTreeMap::new();
    for NewPort { entry, address } in add {
        if let Some(address) = address {
            addresses.entry(labels(&entry)).or_default().insert(address);
        }
        if !ports.contains(&entry) {
            ports.push(entry);
        }
    }
    if let Some(given) = spec.get_mut("Labels").and_then(Value::as_object_mut) {
        let used: BTreeSet<String> = ports.iter().flat_map(labels).collect();
        for label in removed.iter().flat_map(labels).filter(|label| label != ALLOW_ON.name && !used.contains(label)) {
            given.remove(&label);
        }
    }
    for (possible, addresses) in addresses {
        let is_limited = possible.iter().any(|label| !spec["Labels"][label].is_null());
        // `0.0.0.0` needs no label, unless it overrides one.
        if is_limited || !addresses.iter().any(IpAddr::is_unspecified) {
            let [own, ..] = possible;
            spec["Labels"][own] = json!(addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(","));
        }
    }
    spec["EndpointSpec"]["Ports"] = json!(ports);
}

/// The value of the label that has the addresses of a port; null if the service has none for it.
pub fn addresses_of<'a>(spec: &'a Value, entry: &Value) -> &'a Value {
    labels(entry).iter().find_map(|label| spec["Labels"].get(label)).unwrap_or(&Value::Null)
}

fn labels(entry: &Value) -> [String; 3] {
    let number = |member: &str| entry[member].as_u64().and_then(|number| number.try_into().ok()).unwrap_or(0);
    let protocol = entry["Protocol"].as_str().unwrap_or("tcp");
    Port { published: number("PublishedPort"), target: number("TargetPort"), protocol }.labels()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_follow_the_ports() {
        let entry = |published: u16| json!({ "PublishedPort": published, "TargetPort": 80, "Protocol": "tcp" });
        let mut spec = json!({ "Name": "web" });
        // Each step removes all ports, and adds these.
        for (add, ports, labels) in [
            (vec![(81, "0.0.0.0"), (81, "::")], 1, Value::Null),
            (vec![(81, "127.0.0.1"), (81, "::1"), (82, "")], 2, json!({ "skep.allow-on.81/tcp": "127.0.0.1,::1" })),
            (vec![(81, "")], 1, json!({ "skep.allow-on.81/tcp": "127.0.0.1,::1" })),
            (vec![(81, "0.0.0.0")], 1, json!({ "skep.allow-on.81/tcp": "0.0.0.0" })),
            (vec![(0, "10.0.0.1")], 1, json!({ "skep.allow-on.target-80/tcp": "10.0.0.1" })),
            (vec![], 0, json!({})),
        ] {
            let new = add.iter().map(|(port, address)| NewPort { entry: entry(*port), address: address.parse().ok() });
            replace_ports(&mut spec, |_| true, new.collect());
            let count = spec["EndpointSpec"]["Ports"].as_array().map(Vec::len);
            assert_eq!((count, &spec["Labels"]), (Some(ports), &labels), "{add:?}");
        }
    }
}
