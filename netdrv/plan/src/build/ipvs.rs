//! Balancing with IPVS, the alternative to nftables maps. nftables marks each packet by the called address or port, and
//! IPVS selects the virtual service by that mark. The source address stays, and replies return as with the maps.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

use skep_nftables::{Family, Set, Type, Value};

use super::{Topology, set_element, set_or_remove};
use crate::desired::{Overlay, Protocol, addresses};
use crate::namespace::NamespaceState;
use crate::nft::key;
use crate::nft::rules::balancer::{PORT_MARKS, VIP_MARKS};
use crate::slots::{Backend, Frontend};

/// How a node selects an endpoint for a connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Balancing {
    /// With nftables maps.
    #[default]
    Nftables,
    /// With IPVS virtual services.
    Ipvs,
}

/// The maps of a balancer's table.
pub(super) fn sets(network: &Overlay, address: Type) -> BTreeMap<String, Set> {
    let map = |key: &[Type]| Set::map(key, &[Type::Mark]);
    let mut sets = BTreeMap::from([(VIP_MARKS.to_owned(), map(&[address, Type::Proto]))]);
    if network.ingress {
        sets.insert(PORT_MARKS.to_owned(), map(&[Type::Proto, Type::Port]));
    }
    sets
}

/// Connections stay at their endpoint until it is removed. Then, IPVS selects another one.
pub(super) fn sysctls(topology: &Topology, namespace: &mut NamespaceState) {
    if topology.config.balancing == Balancing::Ipvs {
        for setting in ["conntrack", "expire_nodest_conn"] {
            namespace.sysctls.insert(format!("net/ipv4/vs/{setting}"), "1".into());
        }
    }
}

/// Balances a frontend to the endpoints in `ready`. Those in `draining` keep their open connections.
pub(super) fn update_frontend(
    network: &Overlay,
    namespace: &mut NamespaceState,
    frontend: Frontend,
    ready: &BTreeSet<Backend>,
    draining: &BTreeSet<Backend>,
) {
    let protocols = match frontend {
        Frontend::Port(protocol, _) => vec![protocol],
        Frontend::Vip(_) => vec![Protocol::Tcp, Protocol::Udp, Protocol::Sctp],
    };
    // For a published port, only the address family is used.
    let called = match frontend {
        Frontend::Port(..) => network.balancer,
        Frontend::Vip(vip) => vip,
    };
    for (called, protocol) in addresses(called, network.ipv6.as_ref())
        .flat_map(|called| protocols.iter().map(move |protocol| (called, *protocol)))
    {
        let (family, mark) = (Family::of(called), mark(frontend, protocol));
        let destination = |(backend, weight): (&Backend, u32)| {
            let address =
                addresses(backend.address, network.ipv6.as_ref()).find(|address| Family::of(*address) == family)?;
            Some((SocketAddr::new(address, backend.port), weight))
        };
        // UDP has no end of a connection, so a client would stay at a draining endpoint.
        let draining = draining.iter().filter(|_| protocol != Protocol::Udp).map(|backend| (backend, 0));
        let destinations: BTreeMap<SocketAddr, u32> =
            draining.chain(ready.iter().map(|backend| (backend, 1))).filter_map(destination).collect();
        set_or_remove(
            &mut namespace.virtual_services,
            (family, mark),
            Some(destinations).filter(|found| !found.is_empty()),
        );
        let (map, key) = match frontend {
            Frontend::Port(_, port) => (PORT_MARKS, key::proto_port(protocol, port)),
            Frontend::Vip(_) => (VIP_MARKS, key::addr_proto(called, protocol)),
        };
        // Without a mark, the node itself gets the packet and refuses it.
        let value = (!ready.is_empty()).then(|| Value::Bytes(mark.to_ne_bytes().to_vec()));
        set_element(namespace, family, map, key, value);
    }
}

/// The mark of a frontend. Marks of ports have a first byte that no virtual address has. UDP and SCTP flip one of the
/// first two bits, so two virtual addresses could only collide if they differ in nothing else; one network does not
/// contain both.
fn mark(frontend: Frontend, protocol: Protocol) -> u32 {
    let address = |vip: Ipv4Addr| u32::from(vip);
    match (frontend, protocol) {
        (Frontend::Port(protocol, port), _) => u32::from(protocol.number()) << 16 | u32::from(port),
        (Frontend::Vip(vip), Protocol::Tcp) => address(vip),
        (Frontend::Vip(vip), Protocol::Udp) => address(vip) ^ 1 << 31,
        (Frontend::Vip(vip), Protocol::Sctp) => address(vip) ^ 1 << 30,
    }
}
