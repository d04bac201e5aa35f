//! Agrees on the version of replicated objects that all managers know.
//!
//! A manager drops the fields that it does not know: from its copy of the state, and, as the leader, from all copies.
//! So the version in the state rises when the last manager runs a newer binary, and only then new fields are used. A
//! manager with an older binary that reads this version stops.

use skep_domain::round::draft::Draft;
use skep_proto::formats;
use skep_proto::v1::Cluster;

/// Raises the cluster's version when all managers know a higher one.
pub(crate) fn run(draft: &mut Draft<'_>) {
    let Some(cluster) = draft.state.cluster() else { return };
    if cluster.wire_version >= formats::WIRE {
        return;
    }
    let versions = draft.state.managers().map(|node| node.description().wire_version);
    if let Some(wire_version) = agreed(cluster.wire_version, versions) {
        debug_assert!(wire_version > cluster.wire_version, "fields that are in use would count as unknown");
        draft.put_cluster(Cluster { wire_version, ..cluster.as_ref().clone() });
    }
}

/// Why a node whose binary has this version can't be in a cluster. `None`: it can.
///
/// ```
/// use skep_plan::cluster::wire_version::node_refusal;
///
/// let plain = skep_proto::v1::Cluster::default();
/// assert_eq!(node_refusal(&plain, 6), None);
/// assert!(node_refusal(&plain, 5).is_some_and(|reason| reason.contains("newer version of Skep")));
/// ```
pub fn node_refusal(cluster: &Cluster, binary: u32) -> Option<String> {
    let oldest = if cluster.is_encrypted() { formats::TUNNEL_ADDRESSES } else { formats::OLDEST_WIRE };
    (binary < oldest).then(|| {
        format!(
            "the node is too old for this swarm, which needs wire version {oldest}: install a newer version of Skep"
        )
    })
}

/// The next version of the cluster, from those of its managers. `None`: it does not change.
fn agreed(current: u32, managers: impl Iterator<Item = u32>) -> Option<u32> {
    managers.min().filter(|lowest| *lowest > current)
}

/// Why a binary can't be a manager of a cluster. `None`: it can.
///
/// ```
/// use skep_plan::cluster::wire_version::refusal;
///
/// assert_eq!(refusal(2, 2), None);
/// assert!(refusal(2, 1).is_some_and(|reason| reason.contains("newer version of Skep")));
/// ```
pub fn refusal(cluster: u32, binary: u32) -> Option<String> {
    (binary < cluster).then(|| {
        format!(
            "the managers of this swarm use version {cluster} of the format of their state, and this binary knows version \
             {binary}: it would lose a part of the state, so it can't be a manager. Install the newer version of Skep that the \
             other managers run"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_rises_when_all_managers_know_it_and_never_falls() {
        for (current, managers, expected) in [
            (0, vec![0, 1, 1], None),
            (0, vec![1, 1, 1], Some(1)),
            (1, vec![1, 2, 2], None),
            (1, vec![2, 3, 2], Some(2)),
            (1, vec![3], Some(3)),
            (2, vec![1, 2, 2], None),
            (2, vec![2, 2, 2], None),
            (1, vec![], None),
        ] {
            assert_eq!(agreed(current, managers.iter().copied()), expected, "{current} {managers:?}");
        }
    }

    #[test]
    fn only_an_older_binary_is_refused() {
        for (cluster, binary, is_refused) in [(0, 0, false), (0, 1, false), (1, 1, false), (1, 2, false), (2, 1, true)]
        {
            assert_eq!(refusal(cluster, binary).is_some(), is_refused, "{cluster} {binary}");
        }
    }
}
