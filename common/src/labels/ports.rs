//! On which addresses of the nodes ports are published, and for which clients. These labels become fields of the ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use super::label::port_suffix;
use super::value::expected;
use super::{ALLOW_FROM, ALLOW_ON, HTTP, Invalid, InvalidLabel, Labels, Value};

/// Maximum number of addresses of a port: each of them needs an entry in the kernel of every node.
const MAX_ADDRESSES: usize = 32;
/// Maximum number of subnets for one port: the node compares each new connection with all of them.
const MAX_SUBNETS: usize = 32;

/// The addresses on which a port is published. Empty: all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addresses(pub BTreeSet<IpAddr>);

impl Value for Addresses {
    fn syntax() -> String {
        format!("at most {MAX_ADDRESSES} addresses, such as 127.0.0.1,::1")
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        let addresses = text.split(',').map(|text| address(text.trim())).collect::<Result<BTreeSet<_>, _>>()?;
        if addresses.len() > MAX_ADDRESSES {
            return Err(Invalid::TooMany { max: MAX_ADDRESSES, items: "addresses" });
        }
        Ok(if addresses.iter().any(IpAddr::is_unspecified) { Self::default() } else { Self(addresses) })
    }
}

/// The subnets of the clients that may use a port. Empty: all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Subnets(pub Vec<IpNet>);

impl Value for Subnets {
    fn syntax() -> String {
        "subnets, such as 10.0.0.0/8,fd00::/8".to_owned()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        let subnet = |text: &str| text.parse::<IpNet>().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
        let subnets = text.split(',').map(|text| Some(subnet(text.trim())?.trunc())).collect::<Option<Vec<_>>>();
        match subnets.ok_or_else(expected::<Self>)? {
            subnets if subnets.len() > MAX_SUBNETS => Err(Invalid::TooMany { max: MAX_SUBNETS, items: "subnets" }),
            subnets => Ok(Self(subnets)),
        }
    }
}

/// A published port.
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
    /// The labels for the addresses of this port. The first one that a service has decides: `skep.allow-on.8080/tcp`,
    /// or `skep.allow-on.target-80/tcp` if the cluster chooses the port.
    pub fn labels(&self) -> [String; 3] {
        let numbered = match self.published {
            0 => format!("{ALLOW_ON}.target-{}", self.target),
            published => format!("{ALLOW_ON}.{published}"),
        };
        [format!("{numbered}/{}", self.protocol), numbered, ALLOW_ON.to_string()]
    }
}

/// Whether this is [`ALLOW_ON`], for all ports or for one.
pub fn is_address_label(name: &str) -> bool {
    is_form_of(ALLOW_ON.name, name)
}

fn is_form_of(label: &str, name: &str) -> bool {
    name == label || port_suffix(label, name).is_some()
}

/// Parses an address, with or without square brackets. `0.0.0.0` and `::` stand for all addresses.
///
/// # Errors
/// The text is no address, or one on which no port can be published.
pub fn address(text: &str) -> Result<IpAddr, Invalid> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let is_unicast = |address: &IpAddr| match address {
        IpAddr::V4(address) => !address.is_multicast() && !address.is_broadcast(),
        IpAddr::V6(address) => !address.is_multicast() && !address.is_unicast_link_local(),
    };
    let address = bare.parse().ok().map(|address: IpAddr| address.to_canonical());
    address.filter(is_unicast).ok_or_else(|| Invalid::Address(text.to_owned()))
}

/// The addresses of each port.
///
/// # Errors
/// A label has an invalid value, or is for a port that is not in the list. A typing error would otherwise leave a port
/// open.
pub fn addresses(labels: &Labels, ports: &[Port<'_>]) -> Result<Vec<Addresses>, InvalidLabel> {
    let names: Vec<_> = ports.iter().map(Port::labels).collect();
    values(ALLOW_ON.name, labels, &names, true)
}

/// The allowed clients of each port.
///
/// # Errors
/// A label has an invalid value, or applies to no port.
pub fn clients(labels: &Labels, ports: &[Port<'_>]) -> Result<Vec<Subnets>, InvalidLabel> {
    let names = |port: &Port<'_>| [format!("{ALLOW_FROM}.{}", port.published), ALLOW_FROM.to_string()];
    values(ALLOW_FROM.name, labels, &ports.iter().map(names).collect::<Vec<_>>(), HTTP.text(labels).is_some())
}

/// The value of a label for each port. `names`: the forms of the label for each port, the most specific one first.
/// `allow_unused`: whether an object without ports may have the form for all ports.
fn values<T: Value + Clone + Default, const N: usize>(
    label: &str,
    labels: &Labels,
    names: &[[String; N]],
    allow_unused: bool,
) -> Result<Vec<T>, InvalidLabel> {
    let possible: BTreeSet<&String> = names.iter().flatten().collect();
    let mut parsed = BTreeMap::new();
    for (name, text) in labels.iter().filter(|(name, _)| is_form_of(label, name)) {
        let invalid = |reason| InvalidLabel::new(name, text, reason);
        parsed.insert(name, T::parse(text).map_err(invalid)?);
        let is_accepted = possible.contains(name) || allow_unused && name == label;
        if !is_accepted {
            return Err(invalid(Invalid::NotPublished));
        }
    }
    let of_port = |names: &[String; N]| names.iter().find_map(|name| parsed.get(name)).cloned().unwrap_or_default();
    Ok(names.iter().map(of_port).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_label_decides_and_a_wrong_one_is_refused() {
        let port = |published, protocol| Port { published, target: 80, protocol };
        let ports = [port(53, "tcp"), port(53, "udp"), port(0, "tcp")];
        let invalid = |text: &str| Err(Invalid::Address(text.to_owned()));
        for (labels, expected) in [
            (vec![], Ok(["", "", ""])),
            (vec![("", "[::1], 127.0.0.1")], Ok(["127.0.0.1,::1"; 3])),
            (vec![(".53", "::ffff:10.0.0.1")], Ok(["10.0.0.1", "10.0.0.1", ""])),
            (vec![("", "::1"), (".53", "10.0.0.1"), (".53/udp", "0.0.0.0")], Ok(["10.0.0.1", "", "::1"])),
            (vec![(".target-80/tcp", "::1")], Ok(["", "", "::1"])),
            (vec![(".80", "::1")], Err(Invalid::NotPublished)),
            (vec![("", "")], invalid("")),
            (vec![("", "localhost")], invalid("localhost")),
            (vec![("", "10.0.0.0/8")], invalid("10.0.0.0/8")),
            (vec![("", "224.0.0.1")], invalid("224.0.0.1")),
        ] {
            let labels = labels.iter().map(|(suffix, value)| (format!("{ALLOW_ON}{suffix}"), (*value).to_owned()));
            let labels = labels.collect();
            let text = |set: &Addresses| set.0.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
            let found = addresses(&labels, &ports).map(|all| all.iter().map(text).collect::<Vec<_>>());
            let expected = expected.map(|texts| texts.map(str::to_owned).to_vec());
            assert_eq!(found.map_err(|error| error.reason), expected, "{labels:?}");
        }
    }
}
