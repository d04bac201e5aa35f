//! Rules that limit the entries which a balancer causes in the kernel's neighbour tables. All namespaces share these
//! tables, and while one is full, nobody reaches a new neighbour. Each next hop takes an entry, also if no host has it.

use skep_nftables::{Family, Reg, Rule, Verdict};

/// Name of the set of the addresses for which a balancer has permanent entries.
pub(crate) const KNOWN: &str = "neighbours";

/// To an address that is not in set `neighbours`: drop.
pub(crate) fn known_only(family: Family) -> Rule {
    Rule::tagged("known-only").load_destination(family, Reg(0)).not_in_set(KNOWN, Reg(0)).verdict(Verdict::Drop)
}
