//! Decides which node gets the new binary next: workers first, then managers, and the leader at the end. Pure.
//!
//! The decision needs only what the nodes report now. So an upgrade that was interrupted continues when the command
//! runs again.

use std::collections::BTreeMap;

use serde::Serialize;
use skep_model::binary::BinaryFacts;

/// The role of a node. The variants are in the order of the upgrade.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Role {
    #[default]
    Worker,
    Manager,
    Leader,
}

/// A node's report about its binary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum BinaryReport {
    Facts(BinaryFacts),
    /// The node's binary is too old to be replaced by this command.
    Unsupported,
    /// The error of the request.
    None(String),
}

/// A node of the swarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UpgradeNode {
    /// `None`: the node is in no swarm.
    pub(super) id: Option<String>,
    pub(super) name: String,
    pub(super) role: Role,
    pub(super) answer: BinaryReport,
}

/// The digests of the new binaries by architecture.
pub(super) type Targets = BTreeMap<String, String>;

/// The upgrade state of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum UpgradeState {
    /// The node runs the new binary.
    Current,
    Outdated,
    /// The node is skipped, for this reason.
    Skipped(String),
    /// The node's binary can't be replaced, for this reason. The upgrade must stop.
    Blocked(String),
}

/// The next step of the upgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Next {
    Done,
    Replace(UpgradeNode),
    /// A manager is not ready for the step, for this reason.
    Wait(String),
    Stop(String),
}

impl UpgradeNode {
    /// Compares the node's binary with the new one.
    pub(super) fn state(&self, targets: &Targets) -> UpgradeState {
        match &self.answer {
            BinaryReport::Facts(facts) => match targets.get(&facts.architecture) {
                Some(target) if *target == facts.digest => UpgradeState::Current,
                _ if facts.refuses => UpgradeState::Skipped("its settings do not allow it (allow-upgrade = false)".to_owned()),
                Some(_) => UpgradeState::Outdated,
                None => UpgradeState::Blocked(format!(
                    "it is {}, and none of the given binaries is: add --to with the one for this architecture",
                    facts.architecture
                )),
            },
            BinaryReport::Unsupported => UpgradeState::Blocked(
                "its version of Skep can't be replaced by this command: install the new one there yourself, this one time".to_owned(),
            ),
            BinaryReport::None(error) if self.role == Role::Worker => UpgradeState::Skipped(error.clone()),
            BinaryReport::None(error) => UpgradeState::Blocked(error.clone()),
        }
    }

    /// What the node has reported, if it has answered.
    pub(super) fn facts(&self) -> Option<&BinaryFacts> {
        match &self.answer {
            BinaryReport::Facts(facts) => Some(facts),
            BinaryReport::Unsupported | BinaryReport::None(_) => None,
        }
    }

    fn is_in_step(&self) -> bool {
        self.facts().and_then(|facts| facts.manager.as_ref()).is_some_and(|manager| manager.in_step)
    }
}

/// The chosen nodes in the order of the upgrade.
pub(super) fn in_order(members: &[UpgradeNode], chosen: impl Fn(&UpgradeNode) -> bool) -> Vec<&UpgradeNode> {
    let mut ordered: Vec<&UpgradeNode> = members.iter().filter(|member| chosen(member)).collect();
    ordered.sort_by_key(|member| (member.role, &member.name));
    ordered
}

/// The next step, from the current state of all nodes. `chosen`: whether the user wants to upgrade a node.
pub(super) fn next(members: &[UpgradeNode], targets: &Targets, chosen: impl Fn(&UpgradeNode) -> bool) -> Next {
    for member in in_order(members, chosen) {
        match member.state(targets) {
            UpgradeState::Current | UpgradeState::Skipped(_) => {}
            // The manager may be restarting.
            UpgradeState::Blocked(reason) if matches!(member.answer, BinaryReport::None(_)) => {
                return Next::Wait(format!("{}, a manager, is unreachable: {reason}", member.name));
            }
            UpgradeState::Blocked(reason) => return Next::Stop(format!("{}: {reason}", member.name)),
            UpgradeState::Outdated => {
                let is_behind =
                    |other: &&UpgradeNode| other.role != Role::Worker && other.id != member.id && !other.is_in_step();
                return match members.iter().find(is_behind) {
                    // With two managers away, the others may have no quorum.
                    Some(other) if member.role != Role::Worker => Next::Wait(format!(
                        "{} can't restart while the manager {} is not in sync",
                        member.name, other.name
                    )),
                    _ => Next::Replace(member.clone()),
                };
            }
        }
    }
    Next::Done
}

#[cfg(test)]
mod tests {
    use skep_model::binary::ManagerFacts;

    use super::*;

    fn member(name: &str, role: Role, digest: &str) -> UpgradeNode {
        let manager = (role != Role::Worker).then_some(ManagerFacts { cluster_wire_version: 1, in_step: true });
        let facts = BinaryFacts {
            digest: digest.to_owned(),
            architecture: "x86_64".to_owned(),
            manager,
            ..BinaryFacts::default()
        };
        UpgradeNode { id: Some(name.to_owned()), name: name.to_owned(), role, answer: BinaryReport::Facts(facts) }
    }

    fn with(mut member: UpgradeNode, change: impl Fn(&mut BinaryFacts)) -> UpgradeNode {
        if let BinaryReport::Facts(facts) = &mut member.answer {
            change(facts);
        }
        member
    }

    #[test]
    fn workers_come_first_and_the_leader_last() {
        let mut members = vec![
            member("n1", Role::Leader, "old"),
            member("n2", Role::Manager, "old"),
            member("n3", Role::Worker, "old"),
            member("n4", Role::Worker, "new"),
            member("n0", Role::Manager, "old"),
        ];
        let targets = Targets::from([("x86_64".to_owned(), "new".to_owned())]);
        let mut order = Vec::new();
        while let Next::Replace(next) = next(&members, &targets, |_| true) {
            let replaced = members.iter_mut().find(|member| member.id == next.id);
            replaced
                .into_iter()
                .for_each(|member| *member = with(member.clone(), |facts| facts.digest = "new".to_owned()));
            order.push(next.name);
        }
        assert_eq!(order, ["n3", "n0", "n2", "n1"]);
        assert_eq!(next(&members, &targets, |_| true), Next::Done);
    }

    #[test]
    fn a_node_that_can_not_be_replaced_is_skipped_or_stops_the_upgrade() {
        let targets = Targets::from([("x86_64".to_owned(), "new".to_owned())]);
        let silent =
            |role| UpgradeNode { answer: BinaryReport::None("no answer".to_owned()), ..member("a", role, "old") };
        let worker = || member("a", Role::Worker, "old");
        let manager = || member("b", Role::Manager, "old");
        let behind = || with(member("a", Role::Leader, "new"), |facts| facts.manager = Some(ManagerFacts::default()));
        for (members, expected) in [
            (vec![silent(Role::Worker), manager()], "replace b"),
            (vec![silent(Role::Manager), manager()], "wait: a, a manager, is unreachable"),
            (vec![with(worker(), |facts| facts.refuses = true), manager()], "replace b"),
            (
                vec![with(worker(), |facts| facts.architecture = "aarch64".to_owned()), manager()],
                "stop: a: it is aarch64",
            ),
            (vec![UpgradeNode { answer: BinaryReport::Unsupported, ..worker() }, manager()], "stop: a: its version"),
            (vec![behind(), manager()], "wait: b can't restart while the manager a is not in sync"),
            (vec![behind(), worker()], "replace a"),
        ] {
            let found = match next(&members, &targets, |_| true) {
                Next::Done => "done".to_owned(),
                Next::Replace(member) => format!("replace {}", member.name),
                Next::Wait(reason) => format!("wait: {reason}"),
                Next::Stop(reason) => format!("stop: {reason}"),
            };
            assert!(found.starts_with(expected), "{found}, not {expected}");
        }
    }
}
