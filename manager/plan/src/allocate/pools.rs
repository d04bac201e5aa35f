//! Finds free addresses of networks during one round.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use ipnet::Ipv4Net;
use skep_proto::id::{NetworkId, OwnedNetworkId};
use skep_proto::v1::{IpamConfig, Network};
use skep_state::State;
use skep_state::subnet::{format_address, parse_address, parse_subnet, subnets_of};

use crate::round::draft::Draft;

/// The address pools of the networks that were used in this round.
#[derive(Debug, Default)]
pub(crate) struct Pools {
    /// Pools by network, one for each subnet.
    open: BTreeMap<OwnedNetworkId, Vec<Pool>>,
    /// Messages about networks without a free address.
    exhausted: BTreeMap<OwnedNetworkId, Arc<str>>,
}

/// Number of addresses that a search looks up in the state one by one. After that it reads all used addresses at once.
const MAX_LOOKUPS: usize = 32;

#[derive(Debug)]
struct Pool {
    network_id: OwnedNetworkId,
    first: u32,
    last: u32,
    /// The last allocated address. The search starts after it, so that released addresses are not reused at once.
    cursor: u32,
    moved: bool,
    /// Addresses in use. Until `unread` is read, addresses in use according to the state are missing.
    used: HashSet<u32>,
    unread: Option<State>,
    /// Number of free addresses. Until `unread` is read, a lower bound.
    left: u32,
    /// No address is free. Saves searches of large subnets.
    full: bool,
}

impl Pools {
    /// Allocates an address. `None`: no address is free, or the network does not exist.
    pub(crate) fn take(&mut self, state: &State, network_id: &NetworkId) -> Option<u32> {
        self.pools(state, network_id).iter_mut().find_map(Pool::take)
    }

    /// Allocates this address, which may be outside of the allocation range. Returns false if it is in use.
    pub(crate) fn take_address(&mut self, state: &State, network_id: &NetworkId, address: u32) -> bool {
        let pools = self.pools(state, network_id);
        if state.address_owner(network_id, address).is_some() || pools.iter().any(|pool| pool.used.contains(&address)) {
            return false;
        }
        for pool in pools {
            pool.used.insert(address);
            pool.left = pool.left.saturating_sub(u32::from((pool.first..=pool.last).contains(&address)));
        }
        true
    }

    /// The number of free addresses.
    pub(crate) fn left(&mut self, state: &State, network_id: &NetworkId) -> u32 {
        left(self.pools(state, network_id))
    }

    /// Allocates an address if at least `reserve` others remain free.
    pub(crate) fn take_with_reserve(&mut self, state: &State, network_id: &NetworkId, reserve: u32) -> Option<u32> {
        let pools = self.pools(state, network_id);
        if left(pools) <= reserve {
            pools.iter_mut().for_each(Pool::read);
        }
        if left(pools) > reserve { pools.iter_mut().find_map(Pool::take) } else { None }
    }

    /// Releases an address that no action uses.
    pub(crate) fn release(&mut self, network_id: &NetworkId, address: u32) {
        for pool in self.open.get_mut(network_id).into_iter().flatten().filter(|pool| pool.used.contains(&address)) {
            pool.left += u32::from((pool.first..=pool.last).contains(&address));
            pool.used.remove(&address);
            pool.full = false;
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
    pub(crate) fn has_free(&mut self, state: &State, network_id: &NetworkId) -> bool {
        self.pools(state, network_id).iter_mut().any(|pool| pool.free().is_some())
    }

    /// Stores the last allocated address of each network.
    pub(crate) fn save(&self, draft: &mut Draft<'_>) {
        let first = self.open.iter().filter_map(|(id, pools)| Some((id, pools.first()?)));
        for (id, pool) in first.filter(|(_, pool)| pool.moved) {
            if let Some(network) = draft.state.network(id) {
                let last_address = format_address(pool.cursor);
                draft.put_network(Network { last_address, ..network.as_ref().clone() });
            }
        }
    }

    fn pools(&mut self, state: &State, network_id: &NetworkId) -> &mut [Pool] {
        if !self.open.contains_key(network_id)
            && let Some(network) = state.network(network_id)
        {
            let configs = &network.spec().ipam().configs;
            let configs: Vec<&IpamConfig> = configs.iter().filter(|config| !config.subnet.contains(':')).collect();
            let subnets = subnets_of(&network).enumerate();
            let pools = subnets.map(|(number, subnet)| {
                let mut pool = Pool::of(state, &network, subnet, configs.get(number).copied());
                if !network.more_subnets.is_empty() {
                    // The state counts used addresses by network, not by subnet.
                    pool.read();
                }
                pool
            });
            self.open.insert(network_id.to_owned(), pools.collect());
        }
        self.open.get_mut(network_id).map_or(&mut [], Vec::as_mut_slice)
    }
}

impl Pool {
    fn of(state: &State, network: &Network, subnet: Ipv4Net, ipam: Option<&IpamConfig>) -> Self {
        let range = ipam.and_then(|c| parse_subnet(&c.range).ok()).unwrap_or(subnet);
        let bounds = |subnet: Ipv4Net| (u32::from(subnet.network()), u32::from(subnet.broadcast()));
        let ((range_first, range_last), (subnet_first, subnet_last)) = (bounds(range), bounds(subnet));
        let first = range_first.max(subnet_first.saturating_add(1));
        let last = range_last.min(subnet_last.saturating_sub(1));
        let used: HashSet<u32> = reserved(network).collect();
        let size = last.saturating_add(1).saturating_sub(first);
        let taken = state.used_addresses(network.id()).saturating_add(count(used.len()));
        let mut pool = Self {
            network_id: network.id().to_owned(),
            first,
            last,
            cursor: parse_address(&network.last_address).unwrap_or(0),
            moved: false,
            used,
            unread: Some(state.clone()),
            left: size.saturating_sub(taken),
            full: false,
        };
        // In a network that is more than half full, a search would look up many addresses.
        if pool.left < size / 2 {
            pool.read();
        }
        pool
    }

    /// Reads all used addresses from the state.
    fn read(&mut self) {
        let Some(state) = self.unread.take() else { return };
        self.used.extend(state.addresses_of(&self.network_id).map(|(address, _)| address));
        let taken = self.used.iter().filter(|address| (self.first..=self.last).contains(*address)).count();
        self.left = self.last.saturating_add(1).saturating_sub(self.first).saturating_sub(count(taken));
    }

    fn free(&mut self) -> Option<u32> {
        if self.full {
            return None;
        }
        let start = if (self.first..self.last).contains(&self.cursor) { self.cursor + 1 } else { self.first };
        if let Some(state) = &self.unread {
            for address in (start..=self.last).take(MAX_LOOKUPS) {
                if !self.used.contains(&address) && state.address_owner(&self.network_id, address).is_none() {
                    return Some(address);
                }
            }
            self.read();
        }
        let found = (start..=self.last).chain(self.first..start).find(|address| !self.used.contains(address));
        self.full = found.is_none();
        found
    }

    fn take(&mut self) -> Option<u32> {
        let address = self.free()?;
        debug_assert!(
            (self.first..=self.last).contains(&address),
            "{} is outside of the range",
            format_address(address)
        );
        let is_new = self.used.insert(address);
        debug_assert!(is_new, "{} has two owners in network {}", format_address(address), self.network_id);
        self.left = self.left.saturating_sub(1);
        self.cursor = address;
        self.moved = true;
        Some(address)
    }
}

/// Addresses of a network that are not allocated: those of its gateways, and those that the user reserved.
pub(crate) fn reserved(network: &Network) -> impl Iterator<Item = u32> + '_ {
    let configs = &network.spec().ipam().configs;
    let chosen =
        configs.iter().flat_map(|config| config.reserved.values()).filter_map(|address| parse_address(address));
    let more = network.more_subnets.iter().filter_map(|subnet| subnet.parse::<Ipv4Net>().ok());
    let ipv6 = network.ipv6.iter().flat_map(|ipv6| ipv6.reserved.values().chain([&ipv6.gateway]));
    let ipv6 = ipv6.filter_map(|address| derived_from(network, address));
    chosen.chain(parse_address(&network.gateway)).chain(more.map(|gateway| u32::from(gateway.addr()))).chain(ipv6)
}

/// The IPv4 address whose owner gets this IPv6 address, unless a user chooses another one for it.
pub(crate) fn derived_from(network: &Network, ipv6_address: &str) -> Option<u32> {
    let address = ipv6_address.parse().ok()?;
    let range = skep_proto::network::ipv6_range(network.ipv6.as_ref(), network.subnet.parse().ok()?)?;
    range.ipv4(address).map(u32::from)
}

pub(super) fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

fn left(pools: &[Pool]) -> u32 {
    pools.iter().fold(0, |sum, pool| sum.saturating_add(pool.left))
}

fn exhausted(state: &State, network_id: &NetworkId) -> String {
    match state.network(network_id) {
        Some(network) => {
            let name = network.name();
            let subnets: Vec<String> = subnets_of(&network).map(|subnet| subnet.to_string()).collect();
            let subnets = subnets.join(" and ");
            format!("network {name} has no free address left in {subnets}: remove tasks, or use a larger subnet")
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
    fn a_full_network_is_not_searched_again_until_an_address_is_released() {
        let state = state_after(vec![Action::put(network("10.9.0.0/29"))]);
        let mut pools = Pools::default();
        let taken: Vec<u32> = std::iter::from_fn(|| pools.take(&state, NET)).collect();
        assert_eq!((taken.len(), pools.left(&state, NET)), (6, 0));
        assert!(pools.open[NET][0].full && !pools.has_free(&state, NET));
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
    fn lookups_and_reading_all_used_addresses_find_the_same_addresses() {
        let held = |address: u32| address.is_multiple_of(3) || (1030..1100).contains(&address);
        let base = parse_address("10.9.0.0").unwrap_or_default();
        let network = Network { gateway: "10.9.0.1".into(), last_address: "10.9.4.0".into(), ..network("10.9.0.0/20") };
        let attachment = |n: u32| NodeAttachment { network_id: "net".into(), address: format_address(base + n) };
        let node = |n: u32| Node { id: format!("{n}"), attachments: vec![attachment(n)], ..Node::default() };
        let nodes = (2..1500).filter(|n| held(*n)).map(|n| Action::put(node(n)));
        let state = state_after(std::iter::once(Action::put(network.clone())).chain(nodes).collect());
        let pool = || Pool::of(&state, &network, Ipv4Net::new_assert(base.into(), 20), None);
        let (mut unread, mut read) = (pool(), pool());
        read.read();
        assert!(unread.unread.is_some() && unread.left == read.left);
        for _ in 0..200 {
            assert_eq!(unread.take(), read.take());
        }
        assert!(unread.unread.is_none(), "after many used addresses in a row, all are read");
        assert_eq!(unread.left, read.left);
    }
}
