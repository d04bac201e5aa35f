//! Finds free addresses of networks during one round. The cost does not depend on the size of a network.

use std::collections::{BTreeMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use ipnet::Ipv4Net;
use skep_proto::id::{NetworkId, OwnedNetworkId};
use skep_proto::v1::Network;
use skep_state::State;
use skep_state::subnet::{format_address, parse_address, parse_subnet, subnets_of};

use super::growth;
use crate::round::draft::Draft;

/// The address pools of the networks that were used in this round.
#[derive(Debug, Default)]
pub struct Pools {
    open: BTreeMap<OwnedNetworkId, Pool>,
    /// Messages about networks without a free address.
    exhausted: BTreeMap<OwnedNetworkId, Arc<str>>,
}

#[derive(Debug)]
struct Pool {
    /// The state at the first use in this round.
    state: State,
    network: Arc<Network>,
    /// The addresses to allocate, one range for each subnet.
    ranges: Vec<RangeInclusive<u32>>,
    /// The addresses that the search has found in this round, in that order. It continues after the last one, so that
    /// released addresses are not reused at once.
    found: Vec<u32>,
    /// The reserved addresses, and those of this round.
    used: HashSet<u32>,
    /// The number of free addresses.
    left: u32,
    /// A request was refused for lack of addresses.
    is_short: bool,
}

impl Pools {
    /// Allocates an address. `None`: no address is free, or the network does not exist.
    pub(crate) fn take(&mut self, state: &State, network_id: &NetworkId) -> Option<u32> {
        self.take_with_reserve(state, network_id, 0)
    }

    /// Allocates an address if at least `reserve` others remain free.
    pub(crate) fn take_with_reserve(&mut self, state: &State, network_id: &NetworkId, reserve: u32) -> Option<u32> {
        let pool = self.pool(state, network_id)?;
        let address = if pool.left > reserve { pool.next_free() } else { None };
        pool.is_short |= address.is_none();
        let address = address?;
        let is_new = pool.used.insert(address);
        debug_assert!(is_new, "{} has two owners in network {network_id}", format_address(address));
        pool.left -= 1;
        pool.found.push(address);
        Some(address)
    }

    /// Allocates this address, which may be outside of the allocation range. Returns false if it is in use.
    pub(crate) fn take_address(&mut self, state: &State, network_id: &NetworkId, address: u32) -> bool {
        let Some(pool) = self.pool(state, network_id) else { return true };
        if state.address_owner(network_id, address).is_some() || !pool.used.insert(address) {
            return false;
        }
        pool.left = pool.left.saturating_sub(u32::from(pool.contains(address)));
        true
    }

    /// The number of free addresses.
    pub(crate) fn left(&mut self, state: &State, network_id: &NetworkId) -> u32 {
        self.pool(state, network_id).map_or(0, |pool| pool.left)
    }

    /// Releases an address of this round that no action uses.
    pub(crate) fn release(&mut self, network_id: &NetworkId, address: u32) {
        if let Some(pool) = self.open.get_mut(network_id)
            && pool.used.remove(&address)
        {
            pool.left += u32::from(pool.contains(address));
            // Otherwise, each attempt of a task that waits for another network would change this one.
            pool.found.pop_if(|last| *last == address);
        }
    }

    /// The message for users if no address is free.
    pub(crate) fn exhausted(&mut self, state: &State, network_id: &NetworkId) -> Arc<str> {
        if let Some(known) = self.exhausted.get(network_id) {
            return Arc::clone(known);
        }
        let why: Arc<str> = exhausted(state, network_id).into();
        self.exhausted.insert(network_id.to_owned(), Arc::clone(&why));
        why
    }

    /// Whether an address is free.
    pub fn has_free(&mut self, state: &State, network_id: &NetworkId) -> bool {
        self.left(state, network_id) > 0
    }

    /// Whether the network gets another subnet at the end of this round.
    pub(crate) fn grows(&self, state: &State, network_id: &NetworkId) -> bool {
        self.open.get(network_id).is_some_and(|pool| pool.next_subnet(state).is_some())
    }

    /// Stores the last allocated address of each network, and adds subnets. The next round uses these: if the managers'
    /// log refuses a subnet, no task may have an address in it.
    pub fn save(&self, draft: &mut Draft<'_>) {
        for (id, pool) in &self.open {
            let subnet = pool.next_subnet(&draft.state);
            let Some(network) = draft.state.network(id).filter(|_| !pool.found.is_empty() || subnet.is_some()) else {
                continue;
            };
            let mut network = Arc::unwrap_or_clone(network);
            if let Some(last) = pool.found.last() {
                network.last_address = format_address(*last);
            }
            network.more_subnets.extend(subnet.map(|subnet| subnet.to_string()));
            draft.put_network(network);
        }
    }

    fn pool(&mut self, state: &State, network_id: &NetworkId) -> Option<&mut Pool> {
        if !self.open.contains_key(network_id) {
            self.open.insert(network_id.to_owned(), Pool::of(state, state.network(network_id)?));
        }
        self.open.get_mut(network_id)
    }
}

impl Pool {
    fn of(state: &State, network: Arc<Network>) -> Self {
        let mut configs = network.spec().ipam().configs.iter().filter(|config| !config.subnet.contains(':'));
        let range = |subnet: Ipv4Net| {
            let range = configs.next().and_then(|config| parse_subnet(&config.range).ok()).unwrap_or(subnet);
            let first = u32::from(range.network()).max(u32::from(subnet.network()).saturating_add(1));
            first..=u32::from(range.broadcast()).min(u32::from(subnet.broadcast()).saturating_sub(1))
        };
        let mut pool = Self {
            state: state.clone(),
            ranges: subnets_of(&network).map(range).filter(|range| !range.is_empty()).collect(),
            found: Vec::new(),
            used: reserved(&network).collect(),
            left: 0,
            is_short: false,
            network,
        };
        let id = pool.network.id();
        // Users can choose addresses outside of a range that they have limited.
        let owned = match pool.network.spec().ipam().configs.iter().any(|config| !config.range.is_empty()) {
            true => count(pool.ranges.iter().flat_map(|range| state.addresses_in(id, range.clone())).count()),
            false => state.used_addresses(id),
        };
        let is_withheld = |address: &&u32| pool.contains(**address) && state.address_owner(id, **address).is_none();
        pool.left =
            pool.size().saturating_sub(owned).saturating_sub(count(pool.used.iter().filter(is_withheld).count()));
        pool
    }

    fn size(&self) -> u32 {
        self.ranges.iter().fold(0, |sum, range| sum.saturating_add(range.end() - range.start() + 1))
    }

    fn contains(&self, address: u32) -> bool {
        self.ranges.iter().any(|range| range.contains(&address))
    }

    /// The first free address after the last allocated one. The search continues in the next subnets, and then from the
    /// beginning.
    fn next_free(&self) -> Option<u32> {
        let last = self.found.last().copied().or_else(|| parse_address(&self.network.last_address)).unwrap_or(0);
        let current = self.ranges.iter().position(|range| range.contains(&last));
        let rest = current.map(|at| last + 1..=*self.ranges[at].end()).filter(|rest| !rest.is_empty());
        let others = self.ranges.iter().cycle().skip(current.map_or(0, |at| at + 1)).take(self.ranges.len());
        rest.into_iter().chain(others.cloned()).find_map(|mut range| {
            let mut owned = self.state.addresses_in(self.network.id(), range.clone()).peekable();
            range.find(|address| owned.next_if_eq(address).is_none() && !self.used.contains(address))
        })
    }

    fn next_subnet(&self, state: &State) -> Option<Ipv4Net> {
        let is_needed = self.is_short || (!self.found.is_empty() && growth::is_low(self.left, self.size()));
        is_needed.then(|| growth::next_subnet(state, &self.network))?
    }
}

/// Addresses of a network that are not allocated: those of its gateways, and those that the user reserved.
pub fn reserved(network: &Network) -> impl Iterator<Item = u32> + '_ {
    let configs = &network.spec().ipam().configs;
    let chosen =
        configs.iter().flat_map(|config| config.reserved.values()).filter_map(|address| parse_address(address));
    let more = network.more_subnets.iter().filter_map(|subnet| subnet.parse::<Ipv4Net>().ok());
    let ipv6 = network.ipv6.iter().flat_map(|ipv6| ipv6.reserved.values().chain([&ipv6.gateway]));
    let ipv6 = ipv6.filter_map(|address| derived_from(network, address));
    chosen.chain(parse_address(&network.gateway)).chain(more.map(|gateway| u32::from(gateway.addr()))).chain(ipv6)
}

/// The IPv4 address whose owner gets this IPv6 address, unless a user chooses another one for it.
pub fn derived_from(network: &Network, ipv6_address: &str) -> Option<u32> {
    let address = ipv6_address.parse().ok()?;
    let range = skep_proto::network::ipv6_range(network.ipv6.as_ref(), network.subnet.parse().ok()?)?;
    range.ipv4(address).map(u32::from)
}

pub(super) fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

fn exhausted(state: &State, network_id: &NetworkId) -> String {
    match state.network(network_id) {
        Some(network) => {
            let name = network.name();
            let subnets: Vec<String> = subnets_of(&network).map(|subnet| subnet.to_string()).collect();
            let subnets = subnets.join(" and ");
            let may_grow = growth::is_automatic(state, &network) && network.ipv6.is_none();
            let advice = match may_grow && growth::next_subnet(state, &network).is_none() {
                true => ", and can't get another subnet: remove tasks, or other networks if the address pool is full",
                false => ": remove tasks, remove lost nodes, or use a larger subnet",
            };
            format!("network {name} has no free address left in {subnets}{advice}")
        }
        None => format!("network {network_id} does not exist any more: update the service"),
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::{Action, Annotations, Command, NetworkSpec, Node, NodeAttachment};

    use super::*;

    const NET: &NetworkId = NetworkId::new("net");

    fn network(subnet: &str) -> Network {
        let spec = NetworkSpec { annotations: Some(Annotations::named("net")), ..NetworkSpec::default() };
        Network { id: NET.to_string(), spec: Some(spec), subnet: subnet.into(), ..Network::default() }
    }

    fn state_after(actions: Vec<Action>) -> State {
        let mut state = State::default();
        assert_eq!(state.apply(1, &Command { actions, ..Command::default() }).0.refusal, None);
        state
    }

    #[test]
    fn a_full_network_has_an_address_again_after_a_release() {
        let state = state_after(vec![Action::put(network("10.9.0.0/29"))]);
        let mut pools = Pools::default();
        let taken: Vec<u32> = std::iter::from_fn(|| pools.take(&state, NET)).collect();
        assert_eq!((taken.len(), pools.left(&state, NET)), (6, 0));
        assert!(!pools.has_free(&state, NET));
        pools.release(NET, taken[2]);
        assert!(pools.has_free(&state, NET));
        assert_eq!((pools.left(&state, NET), pools.take_with_reserve(&state, NET, 1)), (1, None), "one stays free");
        assert!(!pools.take_address(&state, NET, taken[0]) && pools.take_address(&state, NET, taken[2]));
        assert_eq!((pools.left(&state, NET), pools.take(&state, NET)), (0, None));
        pools.release(NET, taken[2]);
        assert_eq!((pools.take(&state, NET), pools.take(&state, NET)), (Some(taken[2]), None));
        assert!(pools.exhausted(&state, NET).contains("10.9.0.0/29"));
    }

    #[test]
    fn addresses_come_from_the_next_subnet_when_the_first_is_full() {
        let network = Network { more_subnets: vec!["10.8.0.1/29".into()], ..network("10.9.0.0/29") };
        let state = state_after(vec![Action::put(network)]);
        let mut pools = Pools::default();
        let taken: Vec<String> =
            std::iter::from_fn(|| pools.take_with_reserve(&state, NET, 2)).map(format_address).collect();
        assert_eq!(taken.iter().filter(|address| address.starts_with("10.9.")).count(), 6, "{taken:?}");
        assert_eq!(taken.iter().filter(|address| address.starts_with("10.8.")).count(), 3, "{taken:?}");
        assert_eq!(std::iter::from_fn(|| pools.take(&state, NET)).count(), 2, "the reserve");
        assert!(pools.exhausted(&state, NET).contains("10.9.0.0/29 and 10.8.0.0/29"));
    }

    #[test]
    fn each_free_address_is_found_once_beginning_after_the_last_one() {
        let existing = |address: u32| address.is_multiple_of(3) || (1030..1100).contains(&address);
        let base = parse_address("10.9.0.0").unwrap_or_default();
        let network = Network { gateway: "10.9.0.1".into(), last_address: "10.9.4.0".into(), ..network("10.9.0.0/21") };
        let attachment =
            |number: u32| NodeAttachment { network_id: "net".into(), address: format_address(base + number) };
        let node =
            |number: u32| Node { id: format!("{number}"), attachments: vec![attachment(number)], ..Node::default() };
        let nodes = (2..2047).filter(|number| existing(*number)).map(|number| Action::put(node(number)));
        let state = state_after(std::iter::once(Action::put(network)).chain(nodes).collect());
        let mut pools = Pools::default();
        let taken: Vec<u32> = std::iter::from_fn(|| pools.take(&state, NET)).map(|address| address - base).collect();
        assert_eq!(taken, (1025..2047).chain(2..1025).filter(|number| !existing(*number)).collect::<Vec<_>>());
    }
}
