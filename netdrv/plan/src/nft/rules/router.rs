//! Rules at both ends of the connections from the router of host names to tasks.

use ipnet::IpNet;
use skep_nftables::{CmpOp, Family, Meta, Reg, Rule, Verdict};

use super::sandbox::{LINK_LOCAL, new_connection};

/// Name of the set of routed tasks, in the ingress balancer.
pub(crate) const ROUTED: &str = "routed";
/// Name of the set of all ingress balancers, in the namespace of a routed task.
pub(crate) const BALANCERS: &str = "balancers";

/// New connection of a process of `user`, to an address that is not in set `routed`: drop.
pub(crate) fn routed_only(family: Family, user: u32) -> Rule {
    new_connection(Rule::tagged(format!("routed-only {user}")).meta(Meta::SocketUser, CmpOp::Eq, &user.to_ne_bytes()))
        .load_destination(family, Reg(0))
        .not_in_set(ROUTED, Reg(0))
        .verdict(Verdict::Drop)
}

/// New connection from `link`, with a source in `subnet` or a link-local one, that is not in set `balancers`: drop. Clients of
/// published ports have other addresses.
pub(crate) fn balancers_only(link: &str, subnet: IpNet) -> Vec<Rule> {
    let family = Family::of(subnet.addr());
    let rule = |range: IpNet| {
        new_connection(Rule::tagged(format!("balancers-only {link} {range}")).iif_name(link))
            .source_in(range)
            .load_source(family, Reg(0))
            .not_in_set(BALANCERS, Reg(0))
            .verdict(Verdict::Drop)
    };
    [subnet].into_iter().chain((family == Family::Ip6).then_some(LINK_LOCAL)).map(rule).collect()
}
