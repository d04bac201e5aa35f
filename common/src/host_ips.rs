//! Labels that publish ports of a service on some addresses of the nodes only. Clients write them, and managers validate them.
//!
//! The Engine API has no field for this, and the `docker` command drops unknown fields when it updates a service. It keeps labels.
//!
//! The name starts with `skep.allow`, because managers of older versions refuse unknown labels with that prefix. With any other
//! name they would publish the port on all addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The label for all ports of a service. Labels for one port have a suffix, see [`Port::label`].
pub const LABEL: &str = "skep.allow-on";
/// Maximum number of addresses of a port: each of them needs an entry in the kernel of every node.
const MAX_ADDRESSES: usize = 32;

/// An invalid address or label.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The text is not an address that a node can have.
    #[error("invalid address {0:?}: use an address of a node, such as 127.0.0.1 or ::1")]
    Address(String),
    /// The label has too many addresses.
    #[error("label {0} has more than {MAX_ADDRESSES} addresses")]
    TooMany(String),
    /// The label applies to no port.
    #[error("label {0} names no published port of the service: correct the label, or remove it")]
    NoPort(String),
}

/// A published port of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Port<'a> {
    /// The port on the nodes; 0: the cluster chooses it.
    pub published: u32,
    /// The port in the container.
    pub target: u32,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: &'a str,
}

impl Port<'_> {
    /// The label for this port only: `skep.allow-on.8080/tcp`, or `skep.allow-on.target-80/tcp` if the cluster chooses the port.
    #[must_use]
    pub fn label(&self) -> String {
        format!("{}/{}", self.label_without_protocol(), self.protocol)
    }

    /// The labels that apply to this port. The first one that a service has decides.
    #[must_use]
    pub fn labels(&self) -> [String; 3] {
        [self.label(), self.label_without_protocol(), LABEL.to_owned()]
    }

    fn label_without_protocol(&self) -> String {
        match self.published {
            0 => format!("{LABEL}.target-{}", self.target),
            published => format!("{LABEL}.{published}"),
        }
    }
}

/// Whether this is one of the labels of this module.
#[must_use]
pub fn is_label(label: &str) -> bool {
    label.strip_prefix(LABEL).is_some_and(|suffix| suffix.is_empty() || suffix.starts_with('.'))
}

/// Parses an address, with or without square brackets. `0.0.0.0` and `::` stand for all addresses.
///
/// # Errors
/// The text is no address, or one on which no port can be published.
pub fn address(text: &str) -> Result<IpAddr, Error> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let is_unicast = |address: &IpAddr| match address {
        IpAddr::V4(address) => !address.is_multicast() && !address.is_broadcast(),
        IpAddr::V6(address) => !address.is_multicast() && !address.is_unicast_link_local(),
    };
    let address = bare.parse().ok().map(|address: IpAddr| address.to_canonical());
    address.filter(is_unicast).ok_or_else(|| Error::Address(text.to_owned()))
}

/// The addresses of each port. An empty set means all addresses.
///
/// # Errors
/// A label has an invalid value, or applies to no port. A typing error would otherwise leave a port open.
pub fn of_ports(labels: &BTreeMap<String, String>, ports: &[Port<'_>]) -> Result<Vec<BTreeSet<IpAddr>>, Error> {
    let possible: BTreeSet<String> = ports.iter().flat_map(Port::labels).collect();
    let mut parsed = BTreeMap::new();
    for (label, value) in labels.iter().filter(|(label, _)| is_label(label)) {
        let mut addresses = value.split(',').map(|text| address(text.trim())).collect::<Result<BTreeSet<_>, _>>()?;
        if addresses.len() > MAX_ADDRESSES {
            return Err(Error::TooMany(label.clone()));
        }
        if label != LABEL && !possible.contains(label) {
            return Err(Error::NoPort(label.clone()));
        }
        if addresses.iter().any(IpAddr::is_unspecified) {
            addresses.clear();
        }
        parsed.insert(label, addresses);
    }
    let of_port = |port: &Port<'_>| port.labels().iter().find_map(|label| parsed.get(label)).cloned();
    Ok(ports.iter().map(|port| of_port(port).unwrap_or_default()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_label_decides_and_a_wrong_one_is_refused() {
        let port = |published, protocol| Port { published, target: 80, protocol };
        let ports = [port(53, "tcp"), port(53, "udp"), port(0, "tcp")];
        let invalid = |text: &str| Err(Error::Address(text.to_owned()));
        for (labels, expected) in [
            (vec![], Ok(["", "", ""])),
            (vec![("", "[::1], 127.0.0.1")], Ok(["127.0.0.1,::1"; 3])),
            (vec![(".53", "::ffff:10.0.0.1")], Ok(["10.0.0.1", "10.0.0.1", ""])),
            (vec![("", "::1"), (".53", "10.0.0.1"), (".53/udp", "0.0.0.0")], Ok(["10.0.0.1", "", "::1"])),
            (vec![(".target-80/tcp", "::1")], Ok(["", "", "::1"])),
            (vec![(".80", "::1")], Err(Error::NoPort("skep.allow-on.80".to_owned()))),
            (vec![("", "")], invalid("")),
            (vec![("", "localhost")], invalid("localhost")),
            (vec![("", "10.0.0.0/8")], invalid("10.0.0.0/8")),
            (vec![("", "224.0.0.1")], invalid("224.0.0.1")),
        ] {
            let labels = labels.iter().map(|(suffix, value)| (format!("{LABEL}{suffix}"), (*value).to_owned()));
            let labels = labels.collect();
            let text = |set: &BTreeSet<IpAddr>| set.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
            let found = of_ports(&labels, &ports).map(|all| all.iter().map(text).collect::<Vec<_>>());
            assert_eq!(found, expected.map(|texts| texts.map(str::to_owned).to_vec()), "{labels:?}");
        }
    }
}
