//! Validates what a node says about itself when it opens a session. Managers pass parts of it to all other nodes, and
//! use its host name to place tasks and to forward requests.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use ipnet::Ipv4Net;
use prost::Message;
use skep_common::labels::Permission;
use skep_common::reach::MAX_NODE_ADDRESSES;
use skep_common::text;
use skep_common::tunnel::is_tunnel_address;
use skep_proto::v1::{Node, NodeDescription, NodeState, Platform, Resources, Role, ServicePermissions, SessionRequest};

use super::checked::{Checked, Error, MAX_ERROR_CHARS, MAX_NAME_CHARS, Reporter, Untrusted, at_most, optional_id};
use crate::membership::address_owners;

/// Size limit of a description in bytes.
const MAX_BYTES: usize = 64 << 10;
/// The longest host name on Linux. Also the limit for versions and the names of platforms.
const MAX_WORD_CHARS: usize = 64;
/// The most subnets of a node's interfaces.
const MAX_SUBNETS: usize = 64;
/// The widest subnet that a worker can add after it has joined. New networks avoid the subnets of nodes, so a wider one
/// could cover the address pools.
const MIN_NEW_PREFIX: u8 = 16;
/// The MTUs that a node can make other nodes use. Every path that carries IPv6 has the smallest one. The two ends of a
/// narrower path use their own measurements.
const PATH_MTUS: RangeInclusive<u32> = 1280..=65_535;
/// Length of a WireGuard key in bytes.
const TUNNEL_KEY_BYTES: usize = 32;
/// The most billionths of a CPU and bytes of memory. The sum of 10,000 nodes does not overflow.
const MAX_RESOURCE: i64 = 1 << 49;

/// What a manager stores about a node that opens a session.
#[derive(Debug, Clone, PartialEq)]
pub struct Registration {
    /// The description, without the parts that belong to other nodes.
    pub description: NodeDescription,
    /// For the node's status: which parts were not accepted. Usually empty.
    pub message: String,
    /// Distinguishes the worker from one on a copy of its disk. `None`: its version has none.
    pub instance_id: Option<String>,
    /// Whether the node would open its session with another manager instead.
    pub follows_redirect: bool,
}

/// A host name that is safe in tables, in names such as `n2/web`, and in commands that hints suggest. Other characters
/// become `_`.
pub fn hostname(reported: &str) -> String {
    let replace = |(at, character): (usize, char)| {
        if character.is_alphanumeric() || (at > 0 && "-.".contains(character)) { character } else { '_' }
    };
    reported.chars().take(MAX_WORD_CHARS).enumerate().map(replace).collect()
}

/// Checks only the size of a request. A manager calls this before it keeps the request while it waits for its state.
///
/// # Errors
/// The request is too large.
pub fn require_small(request: &SessionRequest) -> Result<(), Error> {
    at_most(request.encoded_len(), MAX_BYTES, "bytes in its description (host name, labels)")
}

impl Untrusted for SessionRequest {
    type Content = Registration;

    fn check(self, source: &Reporter<'_>) -> Result<Checked<Registration>, Error> {
        require_small(&self)?;
        // The first assignment of a session is complete, whatever generation the node has.
        let Self { description, generation: _, instance_id, follows_redirect } = self;
        let NodeDescription {
            hostname,
            platform,
            resources,
            engine_version,
            engine_labels,
            data_path_address,
            root_ca_pem,
            certificate_subject,
            gateway_subnet,
            mut tunnel_key,
            networks,
            addresses,
            // It counts only for managers.
            wire_version,
            path_mtu,
            certificate_issuer,
            allowed,
        } = description.ok_or(Error::Invalid("description: it is missing"))?;
        let node = source.state.node(source.node_id).ok_or(Error::Invalid("node id"))?;
        let claimant = Claimant { node: &node, source };
        let mut notes = Vec::new();

        at_most(hostname.chars().count(), MAX_WORD_CHARS, "characters in its host name")?;
        let hostname = claimant.hostname(self::hostname(&hostname), &mut notes);
        let address = claimant.address(&data_path_address)?;
        if ![0, TUNNEL_KEY_BYTES].contains(&tunnel_key.len()) {
            return Err(Error::Invalid("tunnel key"));
        }
        // Tunnels find a peer by its key, so a copy of the key would take over the traffic of its owner.
        let is_new_key = !tunnel_key.is_empty() && tunnel_key != node.description().tunnel_key;
        let owner = is_new_key.then(|| source.state.nodes_with_tunnel_key(&tunnel_key).next().cloned()).flatten();
        if let Some(owner) = owner {
            notes.push(format!("it can't use encrypted networks: it has the tunnel key of node {}", owner.id));
            tunnel_key.clear();
        }
        let word = |reported: &str| text::line(reported, MAX_WORD_CHARS);
        let label =
            |(name, value): (String, String)| (text::line(&name, MAX_NAME_CHARS), text::line(&value, MAX_ERROR_CHARS));
        let description = NodeDescription {
            hostname,
            platform: platform
                .map(|Platform { architecture, os }| Platform { architecture: word(&architecture), os: word(&os) }),
            resources: resources.map(|Resources { nano_cpus, memory_bytes }| Resources {
                nano_cpus: nano_cpus.clamp(0, MAX_RESOURCE),
                memory_bytes: memory_bytes.clamp(0, MAX_RESOURCE),
            }),
            engine_version: word(&engine_version),
            engine_labels: engine_labels.into_iter().map(label).collect(),
            data_path_address: address.to_string(),
            root_ca_pem: text::lines(&root_ca_pem),
            certificate_subject: text::line(&certificate_subject, MAX_NAME_CHARS),
            gateway_subnet: claimant.subnet(&gateway_subnet).unwrap_or_default(),
            tunnel_key,
            networks: networks.iter().filter_map(|subnet| claimant.subnet(subnet)).take(MAX_SUBNETS).collect(),
            addresses: addresses
                .into_iter()
                .filter(|address| address.parse::<IpAddr>().is_ok())
                .take(MAX_NODE_ADDRESSES)
                .collect(),
            wire_version,
            path_mtu: if path_mtu == 0 { 0 } else { path_mtu.clamp(*PATH_MTUS.start(), *PATH_MTUS.end()) },
            // These bytes are only compared, and shown in Base64.
            certificate_issuer,
            allowed: allowed.map(|ServicePermissions { names }| {
                let known = Permission::ALL.iter().map(|(name, _)| (*name).to_owned());
                ServicePermissions { names: known.filter(|name| names.contains(name)).collect() }
            }),
        };
        let (message, instance_id) = (notes.join("; "), optional_id(instance_id)?);
        Ok(Checked(Registration { description, message, instance_id, follows_redirect }))
    }
}

/// A node that reports values which must not be those of another node.
struct Claimant<'a> {
    /// The node as the managers know it.
    node: &'a Node,
    source: &'a Reporter<'a>,
}

impl Claimant<'_> {
    fn is_manager(&self) -> bool {
        self.node.spec().role() == Role::Manager
    }

    /// Whether this is the first session after a join, for which the node needed a token.
    fn is_new(&self) -> bool {
        self.node.description().data_path_address.is_empty()
    }

    /// Another node among those that have a value. A machine that joins again has the values of its former node, which
    /// does not count.
    fn rival<'n>(&self, mut holders: impl Iterator<Item = &'n Arc<Node>>) -> Option<&'n Arc<Node>> {
        let is_former = |other: &Node| {
            // The source address alone proves nothing: machines behind NAT share it.
            let has_same_source = self.source.address.is_some_and(|own| other.status().address.parse() == Ok(own));
            let is_down = other.status().state() == NodeState::Down;
            if self.is_new() { has_same_source || is_down } else { has_same_source && is_down }
        };
        holders.find(|other| other.id != self.node.id && !is_former(other))
    }

    /// A node can't change its name to one that identifies another node: it would get the tasks and secrets of the
    /// constraint `node.hostname==NAME`. Machines that join with the same name keep it, and that name is ambiguous.
    fn hostname(&self, reported: String, notes: &mut Vec<String>) -> String {
        let known = hostname(&self.node.description().hostname);
        let known = if known.is_empty() { self.node.id.clone() } else { known };
        if reported.is_empty() || reported == known {
            return known;
        }
        let state = self.source.state;
        let owner = state
            .nodes_named(&reported)
            .chain(state.nodes_with_prefix(&reported))
            .find(|other| other.id != self.node.id);
        let Some(owner) = owner else { return reported };
        notes.push(format!("it keeps its name, because its new host name {reported} identifies node {}", owner.id));
        known
    }

    /// With the plain data path, other nodes send the traffic for the node's containers to this address, and choose the
    /// key for it by the address.
    fn address(&self, reported: &str) -> Result<IpAddr, Error> {
        let invalid = || Error::Invalid("data path address");
        let address: IpAddr = reported.parse().map_err(|_| invalid())?;
        let canonical = address.to_canonical();
        let is_reserved = canonical == Ipv4Addr::BROADCAST || is_tunnel_address(canonical);
        if canonical.is_unspecified() || canonical.is_multicast() || is_reserved {
            return Err(invalid());
        }
        let has_it = |description: &NodeDescription| {
            description.data_path_address.parse().is_ok_and(|known: IpAddr| known.to_canonical() == canonical)
        };
        let is_proven = self.source.address.is_some_and(|source| source.to_canonical() == canonical);
        // The former owner of the address may not count as down yet, because this machine answers its probes.
        if is_proven || self.is_manager() || has_it(self.node.description()) {
            return Ok(address);
        }
        match self.rival(address_owners(self.source.state, reported)) {
            Some(owner) => Err(Error::AddressInUse { address, owner: owner.id().to_owned() }),
            None if canonical.is_loopback() => Err(invalid()),
            None => Ok(address),
        }
    }

    /// A subnet of the node's machine. `None`: it is ignored.
    fn subnet(&self, reported: &str) -> Option<String> {
        let subnet: Ipv4Net = reported.parse().ok()?;
        let known = self.node.description();
        let is_known = known.networks.iter().chain([&known.gateway_subnet]).any(|known| known == reported);
        let is_allowed = subnet.prefix_len() >= MIN_NEW_PREFIX || is_known || self.is_new() || self.is_manager();
        is_allowed.then(|| subnet.to_string())
    }
}
