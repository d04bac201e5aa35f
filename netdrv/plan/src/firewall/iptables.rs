//! Skep's chain in the table `filter` of iptables, which ufw and Docker use too.
//!
//! `FORWARD` jumps to it after the rules of all others, so it replaces only the default for packets of Skep's links.
//! The chain accepts all packets to these links, because Skep's own table limits them to replies and published ports.
//!
//! `iptables` refuses to read a table with an expression that it would not write itself, so the rules match only names
//! of links. They have no tags: those would not survive `iptables-save` and `iptables-restore` unchanged.

use std::collections::BTreeSet;

use skep_nftables::{CmpOp, Expr, Family, ForeignTable, Instruction, Meta, Rule, Verdict};

use super::Links;

/// The name of Skep's chain.
pub const CHAIN: &str = "SKEP-FORWARD";
/// The name of the base chain.
pub const FORWARD: &str = "FORWARD";

/// One transaction in a table of iptables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edit {
    /// The handles of the rules to remove from [`FORWARD`].
    pub old_jumps: Vec<u64>,
    /// The new rules of [`CHAIN`]; `None`: the chain is removed.
    pub rules: Option<Vec<Rule>>,
    /// The handle of the rule that follows the new [`jump`]; `None`: that becomes the last rule.
    pub before: Option<u64>,
}

/// The rule of [`FORWARD`] that leads to [`CHAIN`].
pub fn jump() -> Rule {
    Rule::new().expr(Expr::Counter).verdict(Verdict::Jump(CHAIN.to_owned()))
}

/// Whether this is the table of iptables or ip6tables.
pub(super) fn is_filter(table: &ForeignTable) -> bool {
    table.id.name == "filter" && table.id.family != Family::Inet && table.chains.contains_key(FORWARD)
}

/// What to change so that a table admits `links`. Without them, what removes Skep's rules. `None`: nothing.
#[must_use]
pub fn edit(table: &ForeignTable, links: Option<&Links>) -> Option<Edit> {
    let forward = table.chains.get(FORWARD).filter(|_| is_filter(table))?;
    let is_own = |rule: &[Instruction]| matches!(rule, [Instruction::Verdict(Verdict::Jump(to))] if to == CHAIN);
    let old_jumps: Vec<u64> = forward.rules.iter().filter(|(_, rule)| is_own(rule)).map(|(id, _)| *id).collect();
    let own = table.chains.get(CHAIN);
    let Some(links) = links else { return own.map(|_| Edit { old_jumps, rules: None, before: None }) };

    let end = forward.rules.iter().position(|(_, rule)| starts_default(rule)).unwrap_or(forward.rules.len());
    let before = forward.rules.get(end).map(|(handle, _)| *handle);
    // An existing chain stays while the policy accepts: a reload of ufw sets that policy for a moment.
    if own.is_none() && !forward.drops && before.is_none() {
        return None;
    }
    let wanted = rules(table, links);
    let is_in_place = old_jumps.len() == 1 && forward.rules[..end].last().is_some_and(|(_, rule)| is_own(rule));
    let is_current = own
        .is_some_and(|own| own.rules.iter().map(|(_, rule)| LinkRule::read(rule)).eq(wanted.iter().cloned().map(Some)));
    let rules = Some(wanted.into_iter().map(LinkRule::rule).collect());
    (!is_in_place || !is_current).then_some(Edit { old_jumps, rules, before })
}

/// Whether the rules for all remaining packets start here: ufw logs them as blocked, or a rule refuses them.
fn starts_default(rule: &[Instruction]) -> bool {
    match rule {
        [Instruction::Verdict(Verdict::Jump(to))] => to.starts_with("ufw") && to.ends_with("-after-logging-forward"),
        [Instruction::Verdict(Verdict::Drop)] => true,
        _ => false,
    }
}

fn rules(table: &ForeignTable, links: &Links) -> Vec<LinkRule> {
    let exact = links.named.iter().map(|name| [name.as_bytes(), &[0]].concat());
    let names: Vec<Vec<u8>> = [links.prefix.as_bytes().to_vec()].into_iter().chain(exact).collect();
    let accept = |link| names.iter().map(move |name| LinkRule { link, name: name.clone(), verdict: Verdict::Accept });
    // Before version 28, Docker protects the unpublished ports of its containers with the default of the chain.
    let all = table.chains.values().flat_map(|chain| &chain.rules).filter_map(|(_, rule)| LinkRule::read(rule));
    let of_docker = all.filter(|rule| rule.link == Meta::OifName && rule.verdict.target() == Some("DOCKER"));
    let of_docker: BTreeSet<Vec<u8>> = of_docker.map(|rule| rule.name).collect();
    let of_docker = of_docker.into_iter().map(|name| LinkRule { link: Meta::OifName, name, verdict: Verdict::Return });
    accept(Meta::OifName).chain(of_docker).chain(accept(Meta::IifName)).collect()
}

/// A rule that matches only a link, such as `-i skep+ -j ACCEPT`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LinkRule {
    link: Meta,
    /// A prefix, or a whole name with its NUL.
    name: Vec<u8>,
    verdict: Verdict,
}

impl LinkRule {
    fn read(rule: &[Instruction]) -> Option<Self> {
        use Instruction::{Equal, Meta as Load, Verdict as End};
        let [Load { key, .. }, Equal { value, invert: false, .. }, End(verdict)] = rule else { return None };
        let link = [Meta::IifName, Meta::OifName].into_iter().find(|link| *link as u32 == *key)?;
        Some(Self { link, name: value.clone(), verdict: verdict.clone() })
    }

    fn rule(self) -> Rule {
        Rule::new().meta(self.link, CmpOp::Eq, &self.name).expr(Expr::Counter).verdict(self.verdict)
    }
}
