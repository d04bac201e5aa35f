//! The rule for the connections from the router of host names to tasks.

use skep_nftables::{CmpOp, Family, Meta, Reg, Rule, Verdict};

use super::sandbox::new_connection;

/// Name of the set of routed tasks, in the ingress balancer.
pub(crate) const ROUTED: &str = "routed";

/// New connection of a process of `user`, to an address that is not in set `routed`: drop.
pub(crate) fn routed_only(family: Family, user: u32) -> Rule {
    new_connection(Rule::tagged(format!("routed-only {user}")).meta(Meta::SocketUser, CmpOp::Eq, &user.to_ne_bytes()))
        .load_destination(family, Reg(0))
        .not_in_set(ROUTED, Reg(0))
        .verdict(Verdict::Drop)
}
