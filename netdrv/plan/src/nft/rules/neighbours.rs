//! Rules that limit the entries which a container causes in the kernel's neighbour tables. All namespaces share these
//! tables, and while one is full, nobody reaches a new neighbour. Each next hop takes an entry, also if no host has it.

use std::time::Duration;

use skep_common::reach::MAX_NEXT_HOPS;
use skep_nftables::{CmpOp, Data, Expr, Family, Meta, Reg, Rule, Set, Type, Verdict};

/// Name of the set of the addresses for which a balancer has permanent entries.
pub(crate) const KNOWN: &str = "neighbours";

/// The kernel can't evict a neighbour that has answered for up to 53 s after its last use.
const TIMEOUT: Duration = Duration::from_mins(1);
/// `ARPHRD_ETHER`. Loopback and tunnels ask for no neighbours.
const ETHERNET: u16 = 1;

/// The set `link . address` for [`limit`].
pub(crate) fn next_hops(family: Family) -> Set {
    let data = Data::Dynamic { size: MAX_NEXT_HOPS, timeout: TIMEOUT };
    Set { data, ..Set::keys(&[Type::LinkName, Type::address(family)]) }
}

/// To a next hop on Ethernet for which `set` has no room: drop. A chain always uses the same set.
pub(crate) fn limit(family: Family, set: &str) -> Vec<Rule> {
    vec![
        Rule::tagged("no-ethernet").meta(Meta::OifType, CmpOp::Ne, &ETHERNET.to_ne_bytes()).verdict(Verdict::Accept),
        Rule::tagged("next-hop")
            .expr(Expr::Meta { key: Meta::OifName, to: Reg(0) })
            .expr(Expr::NextHop { v6: family == Family::Ip6, to: Reg(4) })
            .expr(Expr::Update { set: set.into(), key: Reg(0) })
            .verdict(Verdict::Accept),
        Rule::tagged("drop").verdict(Verdict::Drop),
    ]
}

/// To an address that is not in set `neighbours`: drop.
pub(crate) fn known_only(family: Family) -> Rule {
    Rule::tagged("known-only").load_destination(family, Reg(0)).not_in_set(KNOWN, Reg(0)).verdict(Verdict::Drop)
}
