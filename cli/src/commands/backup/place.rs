//! Compares the volume that a command names with the one that services use. Several nodes can have a volume of one
//! name.

use skep_common::Hinted;
use skep_model::volume::{SwarmVolume, VolumeState};

/// The volume of one node that a command is about. In all methods, `known` is what the managers know; it is empty
/// without their answer.
#[derive(Debug, Clone, Copy)]
pub(super) struct NamedCopy<'a> {
    /// `None`: the node that the command talks to.
    pub(super) node: Option<&'a str>,
    pub(super) name: &'a str,
}

impl<'a> NamedCopy<'a> {
    fn is(self, volume: &SwarmVolume) -> bool {
        volume.name == self.name
            && volume.state != VolumeState::Retained
            && self.node.map_or(volume.is_here, |node| volume.node == node || volume.node_id == node)
    }

    /// The volumes with this name that services follow: one, or one for each replica or node.
    fn followed(self, known: &[SwarmVolume]) -> Vec<&SwarmVolume> {
        let is_followed = |state| matches!(state, VolumeState::Ready | VolumeState::Moving | VolumeState::Missing);
        known.iter().filter(|volume| volume.name == self.name && is_followed(volume.state)).collect()
    }

    /// Whether the user has named no node, and the volume is lost.
    pub(super) fn needs_recovery(self, known: &[SwarmVolume]) -> bool {
        self.node.is_none() && matches!(self.followed(known)[..], [volume] if volume.needs_recovery)
    }

    /// The copy that services use, unless the user has named a node.
    pub(super) fn located(self, known: &'a [SwarmVolume]) -> Result<Self, Hinted> {
        let (name, followed) = (self.name, self.followed(known));
        if self.node.is_some() || followed.iter().any(|volume| volume.is_here) {
            return Ok(self);
        }
        match followed[..] {
            [] => Ok(self),
            [SwarmVolume { node, needs_recovery: true, .. }] => Err(Hinted::new(
                format!("volume {name} on node {node} is unavailable and needs recovery"),
                format!("name a node with --node, or continue with the newest copy: skep volume recover {name}"),
            )),
            [volume] => Ok(Self { node: Some(&volume.node_id), name }),
            _ => {
                let nodes = followed.iter().map(|volume| volume.node.as_str()).collect::<Vec<_>>().join(", ");
                Err(Hinted::new(format!("several nodes have a volume {name} ({nodes})"), "choose one with --node"))
            }
        }
    }

    /// A move would not take what a restore writes.
    pub(super) fn require_not_moving(self, known: &[SwarmVolume]) -> Result<(), Hinted> {
        if self.followed(known).iter().any(|volume| volume.state == VolumeState::Moving) {
            let hint = format!("wait for that, or end it: skep volume move --cancel {}", self.name);
            return Err(Hinted::new(format!("volume {} is being moved", self.name), hint));
        }
        Ok(())
    }

    /// Why services may not see what a restore has written. `is_unclaimed`: its node does not know of services that
    /// follow it.
    pub(super) fn doubt(self, known: &[SwarmVolume], is_unclaimed: bool) -> Option<Hinted> {
        let (name, own) = (self.name, known.iter().find(|volume| self.is(volume)));
        let node = own.map(|own| own.node.as_str()).or(self.node).unwrap_or("NODE");
        let followed = self.followed(known);
        let other = followed.first().filter(|_| !followed.iter().any(|volume| self.is(volume)));
        let force = if other.is_some_and(|other| other.state != VolumeState::Missing) { " --force" } else { "" };
        let adopt = format!("to use this copy: skep volume move --adopt{force} {name} {node}");
        if let Some(other) = other {
            return Some(Hinted::new(
                format!("services use volume {name} on node {}, not the copy on this node", other.node),
                adopt,
            ));
        }
        match own.map(|own| own.state) {
            Some(VolumeState::Ambiguous) => Some(Hinted::new(
                format!("several nodes have a volume {name}, and services use none until you choose one"),
                adopt,
            )),
            None if is_unclaimed => Some(Hinted::new(
                format!("can't tell from this node whether services use the local volume {name} or another node's"),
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
            (&[("n2", Ready)], None, false, "restored on n2"),
            (&[("n2", Ready), ("n3", Ready)], None, false, "refused"),
            (&[("n2", Ready), ("n1", Ready)], None, false, "restored"),
            (&[("n2", Ready)], Some("n2"), false, "restored"),
            (&[("n2", Ready), ("n3", VolumeState::Copy)], Some("n3"), true, "copied"),
            (&[("n2", Missing)], None, true, "recovered"),
            (&[("n2", Missing)], Some("n2"), false, "restored"),
            (&[("n2", Missing)], Some("n3"), true, "copied"),
            (&[("n1", Moving)], None, false, "refused"),
            (&[("n1", Ambiguous), ("n2", Ambiguous)], None, true, "copied"),
        ] {
            let volume = |&(node, state): &(&str, VolumeState)| SwarmVolume {
                name: "data".into(),
                node: node.into(),
                node_id: node.into(),
                is_here: node == "n1",
                needs_recovery: state == Missing,
                state,
                ..SwarmVolume::default()
            };
            let known: Vec<SwarmVolume> = volumes.iter().map(volume).collect();
            let named = NamedCopy { node, name: "data" };
            let result = match named.require_not_moving(&known).and_then(|()| named.located(&known)) {
                _ if named.needs_recovery(&known) => "recovered".to_owned(),
                Err(_) => "refused".to_owned(),
                Ok(copy) if copy.doubt(&known, is_unclaimed).is_some() => "copied".to_owned(),
                Ok(NamedCopy { node: Some(found), .. }) if node.is_none() => format!("restored on {found}"),
                Ok(_) => "restored".to_owned(),
            };
            assert_eq!(result, expected, "{volumes:?}, {node:?}");
        }
    }
}
