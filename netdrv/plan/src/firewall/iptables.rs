//! Skep's chains in the table `filter` of iptables, which ufw and Docker use too.
//!
//! `FORWARD` and `INPUT` jump to them after the rules of all others, so they replace only the default. The first
//! accepts all packets to Skep's links, because Skep's own table limits them to replies and published ports.
//!
//! `iptables` refuses to read a table with an expression that it would not write itself, so the rules have its form.
//! They have no tags: those would not survive `iptables-save` and `iptables-restore` unchanged.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use skep_nftables::{Base, CmpOp, Expr, Family, ForeignTable, Instruction, Meta, Rule, Verdict};

use super::Admitted;
use crate::desired::Protocol;

/// The start of the names of Skep's chains.
pub const CHAIN_PREFIX: &str = "SKEP-";
pub(super) const FORWARD: &str = "FORWARD";
pub(super) const INPUT: &str = "INPUT";

/// The changes for one base chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edit {
    /// The name of the base chain.
    pub base: &'static str,
    /// The name of Skep's chain.
    pub chain: String,
    /// The handles of the rules to remove from the base chain.
    pub old_jumps: Vec<u64>,
    /// The new rules of Skep's chain; `None`: the chain is removed.
    pub rules: Option<Vec<Rule>>,
    /// The handle of the rule that follows the new jump; `None`: that becomes the last rule.
    pub before: Option<u64>,
}

/// The rule that leads to Skep's chain.
pub fn jump(chain: &str) -> Rule {
    Rule::new().expr(Expr::Counter).verdict(Verdict::Jump(chain.to_owned()))
}

pub(super) fn own_chain(base: &str) -> String {
    format!("{CHAIN_PREFIX}{base}")
}

/// Whether this is the table of iptables or ip6tables, and has this base chain.
pub(super) fn is_filter(table: &ForeignTable, base: &str) -> bool {
    table.id.name == "filter" && table.id.family != Family::Inet && table.chains.contains_key(base)
}

/// What to change so that a table admits this. Without it, what removes Skep's rules.
#[must_use]
pub fn edits(table: &ForeignTable, admitted: Option<&Admitted>) -> Vec<Edit> {
    let listeners = |admitted: &Admitted| -> Vec<OwnRule> {
        admitted.listeners.iter().filter(|at| Family::of(at.ip()) == table.id.family).map(OwnRule::for_port).collect()
    };
    let forward = edit(table, FORWARD, admitted.map(|admitted| for_links(table, admitted)));
    forward.into_iter().chain(edit(table, INPUT, admitted.map(listeners).filter(|rules| !rules.is_empty()))).collect()
}

fn edit(table: &ForeignTable, base: &'static str, wanted: Option<Vec<OwnRule>>) -> Option<Edit> {
    let (found, chain) = (table.chains.get(base).filter(|_| is_filter(table, base))?, own_chain(base));
    let is_own = |rule: &[Instruction]| matches!(rule, [Instruction::Verdict(Verdict::Jump(to))] if *to == chain);
    let old_jumps: Vec<u64> = found.rules.iter().filter(|(_, rule)| is_own(rule)).map(|(id, _)| *id).collect();
    let own = table.chains.get(&chain);
    let Some(wanted) = wanted else { return own.map(|_| Edit { base, chain, old_jumps, rules: None, before: None }) };

    let jump_at = found.rules.iter().position(|(_, rule)| is_own(rule)).unwrap_or(0);
    let end = found.rules.iter().enumerate().position(|(at, (_, rule))| starts_default(rule, at < jump_at));
    let end = end.unwrap_or(found.rules.len());
    let before = found.rules.get(end).map(|(handle, _)| *handle);
    // An existing chain stays while the policy accepts: a reload of ufw sets that policy for a moment.
    if own.is_none() && !found.drops && before.is_none() {
        return None;
    }
    let is_in_place = old_jumps.len() == 1 && found.rules[..end].last().is_some_and(|(_, rule)| is_own(rule));
    let is_current =
        own.is_some_and(|own| own.rules.iter().map(|(_, rule)| rule).eq(wanted.iter().map(|rule| &rule.read)));
    let rules = Some(wanted.into_iter().map(|rule| rule.written).collect());
    (!is_in_place || !is_current).then_some(Edit { base, chain, old_jumps, rules, before })
}

/// Whether the rules for all remaining packets start here: ufw logs them as blocked, or a rule refuses them.
fn starts_default(rule: &[Instruction], precedes_jump: bool) -> bool {
    match rule {
        [Instruction::Verdict(Verdict::Jump(to))] => to.starts_with("ufw") && to.contains("-after-logging-"),
        // An administrator has inserted such a rule to stop all traffic. A jump before it would also skip the others.
        [Instruction::Verdict(Verdict::Drop)] => !precedes_jump,
        _ => false,
    }
}

fn for_links(table: &ForeignTable, Admitted { links, .. }: &Admitted) -> Vec<OwnRule> {
    let bytes = |name: &String| name.strip_suffix('+').map_or_else(|| format!("{name}\0"), str::to_owned).into_bytes();
    let names: Vec<Vec<u8>> = links.patterns().map(bytes).collect();
    let accept = |link| names.iter().map(move |name| OwnRule::for_link(link, name, Verdict::Accept));
    // Before version 28, Docker protects the unpublished ports of its containers with the default of the chain.
    let all = table.chains.values().flat_map(|chain| &chain.rules);
    let of_docker: BTreeSet<&[u8]> = all.filter_map(|(_, rule)| bridge_of_docker(rule)).collect();
    let of_docker = of_docker.into_iter().map(|name| OwnRule::for_link(Meta::OifName, name, Verdict::Return));
    accept(Meta::OifName).chain(of_docker).chain(accept(Meta::IifName)).collect()
}

/// The name in a rule `-o NAME -j DOCKER`.
fn bridge_of_docker(rule: &[Instruction]) -> Option<&[u8]> {
    use Instruction::{Equal, Meta as Load, Verdict as End};
    let [Load { key, .. }, Equal { value, invert: false, .. }, End(verdict)] = rule else { return None };
    (*key == Meta::OifName as u32 && verdict.target() == Some("DOCKER")).then_some(value)
}

/// A rule as it is written, and as it is read from the kernel.
struct OwnRule {
    written: Rule,
    read: Vec<Instruction>,
}

impl OwnRule {
    /// `name`: a prefix, or a whole name with its NUL.
    fn for_link(link: Meta, name: &[u8], verdict: Verdict) -> Self {
        Self { written: Rule::new(), read: Vec::new() }.meta(link, name).verdict(verdict)
    }

    fn for_port(listener: &SocketAddr) -> Self {
        let mut rule = Self { written: Rule::new(), read: Vec::new() }.meta(Meta::L4Proto, &[Protocol::Tcp.number()]);
        if !listener.ip().is_unspecified() {
            let (offset, value) = match listener.ip() {
                IpAddr::V4(address) => (16, address.octets().to_vec()),
                IpAddr::V6(address) => (24, address.octets().to_vec()),
            };
            rule.written = rule.written.destination_in(listener.ip().into());
            rule.read.push(Instruction::Payload { base: Base::Network as u32, offset, len: value.len(), to: 0 });
            rule.read.push(Instruction::Equal { from: 0, value, invert: false });
        }
        rule.written = rule.written.expr(Expr::IptablesTcpPort(listener.port()));
        rule.read.push(Instruction::port_range(listener.port()..=listener.port()));
        rule.verdict(Verdict::Accept)
    }

    fn meta(mut self, key: Meta, value: &[u8]) -> Self {
        self.read.push(Instruction::Meta { key: key as u32, to: 0 });
        self.read.push(Instruction::Equal { from: 0, value: value.to_vec(), invert: false });
        Self { written: self.written.meta(key, CmpOp::Eq, value), read: self.read }
    }

    fn verdict(mut self, verdict: Verdict) -> Self {
        self.read.push(Instruction::Verdict(verdict.clone()));
        Self { written: self.written.expr(Expr::Counter).verdict(verdict), read: self.read }
    }
}
