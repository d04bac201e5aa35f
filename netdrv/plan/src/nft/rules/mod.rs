//! Skep's nftables rules, one function for each. The documentation of a rule has the form "condition: action".
//!
//! The tag of a rule contains all arguments except the family of its table, because chains are compared by their tags.
//! A daemon keeps the rules of an earlier one if tags and expressions are the same.
//!
//! Registers: a concatenated key is loaded into consecutive registers starting at 0. The result of a map lookup
//! replaces it.

pub(crate) mod balancer;
pub(crate) mod confinement;
pub(crate) mod host;
pub(crate) mod neighbours;
pub(crate) mod ports;
pub(crate) mod router;
pub(crate) mod sandbox;
pub(crate) mod source_routing;
pub(crate) mod substitute;

use skep_nftables::{Family, Reg, Rule};

/// EtherTypes, and their offset in the Ethernet header.
const IPV4: [u8; 2] = [0x08, 0x00];
const ARP: [u8; 2] = [0x08, 0x06];
const IPV6: [u8; 2] = [0x86, 0xdd];
const ETHERTYPE: u32 = 12;
/// Offset of the source address in the Ethernet header.
const SOURCE_MAC: u32 = 6;

/// Register `n` after an address that starts at register 0.
fn after_address(family: Family, n: u8) -> Reg {
    Reg(n + if family == Family::Ip6 { 4 } else { 1 })
}

/// Loads the key `proto . port`.
fn load_proto_port(rule: Rule) -> Rule {
    rule.load_l4proto(Reg(0)).load_destination_port(Reg(1))
}

/// DNAT to the value `address . port` of the loaded key in `map`.
fn dnat_to_address_and_port(rule: Rule, family: Family, map: &str) -> Rule {
    rule.map(map, Reg(0), Reg(0)).dnat(family, Reg(0), Some(after_address(family, 0)))
}

/// DNAT to the value `address` of the loaded key in `map`. The port stays.
fn dnat_to_address(rule: Rule, family: Family, map: &str) -> Rule {
    rule.map(map, Reg(0), Reg(0)).dnat(family, Reg(0), None)
}
