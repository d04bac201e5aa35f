//! Subnets of bridge networks and addresses in them. Pure.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use skep_common::Subnet;
use skep_net_plan::Ipv4Net;

use crate::error::{Error, Result};
use crate::network::settings::Pool;

/// Subnets that new networks take, in this order: 172.17.0.0/16 to 172.31.0.0/16, then 192.168.0.0/20 and the next
/// ones.
fn private() -> impl Iterator<Item = Ipv4Net> {
    let large = (17..=31).map(|second| Ipv4Net::new_assert(Ipv4Addr::new(172, second, 0, 0), 16));
    let small = (0..=240).step_by(16).map(|third| Ipv4Net::new_assert(Ipv4Addr::new(192, 168, third, 0), 20));
    large.chain(small)
}

/// The first subnet of the pools that overlaps none of `taken`, with the address of its gateway. Without pools: of
/// private addresses.
pub(crate) fn free_subnet(taken: &[Ipv4Net], pools: &[Pool]) -> Result<Ipv4Net> {
    let is_free = |subnet: &Ipv4Net| !taken.iter().any(|other| subnet.overlaps(other));
    let mut chosen = pools.iter().filter_map(|pool| pool.base.subnets(pool.size).ok()).flatten();
    let free = if pools.is_empty() { private().find(is_free) } else { chosen.find(is_free) };
    let subnet =
        free.ok_or_else(|| Error::conflict("no free subnet is left for a new network", "give one with --subnet"))?;
    Ok(subnet.with_addr(subnet.host()))
}

/// The first free address after `last`, so that a released address is reused as late as possible.
pub(crate) fn free_address(gateway: &Ipv4Net, taken: &BTreeSet<Ipv4Addr>, last: Ipv4Addr) -> Result<Ipv4Addr> {
    let hosts = gateway.host_count().max(1);
    let begin = u32::from(last).saturating_sub(u32::from(gateway.network()));
    // One more candidate than there are taken addresses, the gateway included, is enough.
    let tries = u32::try_from(taken.len()).unwrap_or(u32::MAX).saturating_add(2).min(hosts);
    let candidates = (0..tries).filter_map(|attempt| gateway.nth(begin.wrapping_add(attempt) % hosts + 1));
    let free = candidates.into_iter().find(|address| *address != gateway.host() && !taken.contains(address));
    free.ok_or_else(|| Error::Conflict(format!("no free address is left in {}", gateway.trunc())))
}

/// The first free address of a part of the subnet.
pub(crate) fn free_in_range(gateway: &Ipv4Net, range: &Ipv4Net, taken: &BTreeSet<Ipv4Addr>) -> Result<Ipv4Addr> {
    let last = gateway.broadcast();
    let usable =
        |address: &Ipv4Addr| ![gateway.network(), gateway.host(), last].contains(address) && !taken.contains(address);
    // One more candidate than can be taken is enough.
    let tries = taken.len() + 4;
    let free = (u32::from(range.network())..=u32::from(range.broadcast())).map(Ipv4Addr::from).take(tries).find(usable);
    free.ok_or_else(|| Error::Conflict(format!("no free address is left in {}", range.trunc())))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn subnet(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    #[test]
    fn a_new_network_avoids_subnets_in_use() {
        assert_eq!(free_subnet(&[], &[]).unwrap().to_string(), "172.17.0.1/16");
        let taken = [subnet("172.17.0.0/16"), subnet("172.18.3.0/24"), subnet("172.16.0.0/12")];
        assert_eq!(free_subnet(&taken[..2], &[]).unwrap().to_string(), "172.19.0.1/16");
        assert_eq!(free_subnet(&taken, &[]).unwrap().to_string(), "192.168.0.1/20");
        assert!(free_subnet(&[subnet("0.0.0.0/0")], &[]).is_err());
        let pools = [("10.8.0.0/23", 24), ("10.9.0.0/16", 20)].map(|(base, size)| Pool { base: subnet(base), size });
        assert_eq!(free_subnet(&[], &pools).unwrap().to_string(), "10.8.0.1/24");
        assert_eq!(free_subnet(&[subnet("10.8.0.0/24")], &pools).unwrap().to_string(), "10.8.1.1/24");
        assert_eq!(free_subnet(&[subnet("10.8.0.0/16")], &pools).unwrap().to_string(), "10.9.0.1/20");
    }

    #[test]
    fn addresses_are_given_in_turn_until_none_is_left() {
        let gateway = subnet("10.1.0.1/29");
        let (mut taken, mut last) = (BTreeSet::new(), gateway.host());
        for n in 2..=6 {
            last = free_address(&gateway, &taken, last).unwrap();
            assert_eq!(last, Ipv4Addr::new(10, 1, 0, n));
            taken.insert(last);
        }
        assert!(free_address(&gateway, &taken, last).is_err());
        taken.remove(&Ipv4Addr::new(10, 1, 0, 3));
        assert_eq!(free_address(&gateway, &taken, last).unwrap(), Ipv4Addr::new(10, 1, 0, 3));
    }
}
