//! Keeps the containers on the ingress network from connecting to each other.
//!
//! Tasks of all stacks are on that network. A direct connection would reach ports that are not published, and bypass
//! the addresses and sources of those that are, the authentication of a route, and the list of callers. So the bridge
//! gives tasks the frames of balancers only, and balancers route only replies of containers ([`super::balancer`]).

use std::net::Ipv4Addr;

use skep_common::Mac;
use skep_nftables::{Chain, ChainType, Family, Hook, Set, Table, Type, Value};

use super::balancer::PORT_PREFIX;
use super::set_element;
use crate::namespace::NamespaceState;
use crate::nft::rules::ports::{self as rules, BALANCERS};

/// Adds the rule to the bridge table of a balancer. The frames of that balancer itself do not pass this hook.
pub(super) fn isolate(table: &mut Table) {
    table.sets.insert(BALANCERS.into(), Set::keys(&[Type::Mac]));
    let rules = vec![rules::balancers_only(PORT_PREFIX)];
    table.chains.insert(BALANCERS, Chain::base(ChainType::Filter, Hook::Forward, 0, rules));
}

/// Adds or removes the balancer of another node.
pub(super) fn update_balancer(namespace: &mut NamespaceState, address: Ipv4Addr, known: bool) {
    set_element(namespace, Family::Bridge, BALANCERS, Mac::of(address).0.into(), known.then_some(Value::None));
}
