//! Compares the volume that a command names with the one that services use. Several nodes can have a volume of one
//! name.

use skep_common::Hinted;
use skep_model::volume::{SwarmVolume, VolumeState};

/// The volume of one node that a command is about. In all methods, `known` is what the managers know; it is empty
/// without their answer.
#[derive(Debug, Clone, Copy)]
pub(super) struct NamedCopy<'a> {
    /// `None`: the user has named no node, so it is the one that the command talks to.
    pub(super) node: Option<&'a str>,
    pub(super) name: &'a str,
}

impl NamedCopy<'_> {
    fn is(self, volume: &SwarmVolume) -> bool {
        volume.name == self.name
            && volume.state != VolumeState::Retained
            && self.node.map_or(volume.is_here, |node| volume.node == node || volume.node_id == node)
    }

    /// The volume with this name that services follow.
    fn followed(self, known: &[SwarmVolume]) -> Option<&SwarmVolume> {
        let is_followed = |state| matches!(state, VolumeState::Ready | VolumeState::Moving | VolumeState::Missing);
        known.iter().find(|volume| volume.name == self.name && is_followed(volume.state))
    }

    /// Refuses a command without a node if services use the volume of another one.
    pub(super) fn require_meant(self, known: &[SwarmVolume]) -> Result<(), Hinted> {
        let other = self.followed(known).filter(|volume| self.node.is_none() && !self.is(volume));
        let Some(SwarmVolume { name, node, state, needs_recovery, .. }) = other else { return Ok(()) };
        Err(match state {
            _ if *needs_recovery => Hinted::new(
                format!("volume {name} belongs to node {node}, and is not available"),
                format!("name a node with --node, or continue with the newest copy: skep volume recover {name}"),
            ),
            VolumeState::Missing => {
                Hinted::new(format!("volume {name} belongs to node {node}, and is missing"), "name a node with --node")
            }
            _ => Hinted::new(
                format!("volume {name} is on node {node}, and its services use no volume of this node"),
                format!("add --node {node}, or name another node for a copy there"),
            ),
        })
    }

    /// Refuses a restore that services would not see, unless the user has asked for such a copy.
    pub(super) fn check_restore(self, known: &[SwarmVolume]) -> Result<(), Hinted> {
        if self.followed(known).is_some_and(|volume| volume.state == VolumeState::Moving) {
            let hint = format!("wait for that, or end it: skep volume move --cancel {}", self.name);
            return Err(Hinted::new(format!("volume {} is being moved", self.name), hint));
        }
        self.require_meant(known)
    }

    /// Why services may not see what a restore has written. `is_unclaimed`: its node does not know of services that
    /// follow it.
    pub(super) fn doubt(self, known: &[SwarmVolume], is_unclaimed: bool) -> Option<Hinted> {
        let (name, own) = (self.name, known.iter().find(|volume| self.is(volume)));
        let node = own.map(|own| own.node.as_str()).or(self.node).unwrap_or("NODE");
        let other = self.followed(known).filter(|volume| !self.is(volume));
        let force = if other.is_some_and(|other| other.state != VolumeState::Missing) { " --force" } else { "" };
        let adopt = format!("to use this copy: skep volume move --adopt{force} {name} {node}");
        if let Some(other) = other {
            return Some(Hinted::new(
                format!("services follow volume {name} of node {}, not this copy", other.node),
                adopt,
            ));
        }
        match own.map(|own| own.state) {
            Some(VolumeState::Ambiguous) => {
                Some(Hinted::new(format!("several nodes have a volume {name}, and none is chosen"), adopt))
            }
            None if is_unclaimed => Some(Hinted::new(
                format!("this node can't tell whether services use this copy, or volume {name} of another node"),
                "on a manager: skep volume ls --all",
            )),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use VolumeState::{Ambiguous, Local, Missing, Moving, Ready};

    use super::*;

    #[test]
    fn a_restore_counts_only_if_services_will_see_it() {
        // The command talks to n1.
        for (volumes, node, is_unclaimed, expected) in [
            (&[][..], None, false, "restored"),
            (&[], None, true, "copied"),
            (&[("n1", Local)], None, true, "restored"),
            (&[("n1", Ready)], None, false, "restored"),
            (&[("n2", Ready)], None, true, "refused"),
            (&[("n2", Ready)], Some("n2"), false, "restored"),
            (&[("n2", Ready), ("n3", VolumeState::Copy)], Some("n3"), true, "copied"),
            (&[("n2", Missing)], None, true, "refused"),
            (&[("n2", Missing)], Some("n2"), false, "restored"),
            (&[("n2", Missing)], Some("n3"), true, "copied"),
            (&[("n1", Moving)], None, false, "refused"),
            (&[("n1", Ambiguous), ("n2", Ambiguous)], None, true, "copied"),
        ] {
            let volume = |&(node, state): &(&str, VolumeState)| SwarmVolume {
                name: "data".into(),
                node: node.into(),
                is_here: node == "n1",
                state,
                ..SwarmVolume::default()
            };
            let known: Vec<SwarmVolume> = volumes.iter().map(volume).collect();
            let copy = NamedCopy { node, name: "data" };
            let result = match (copy.check_restore(&known), copy.doubt(&known, is_unclaimed)) {
                (Err(_), _) => "refused",
                (Ok(()), Some(_)) => "copied",
                (Ok(()), None) => "restored",
            };
            assert_eq!(result, expected, "{volumes:?}, {node:?}");
        }
    }
}
