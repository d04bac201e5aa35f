//! Stops a manager whose binary is older than the replicated state: it would lose the fields that it does not know.
//!
//! The entry that raises the cluster's wire version comes before all entries with newer fields. A manager that reads it
//! applies no further entry and writes no snapshot. It can't lead either, because a leader first applies its whole log.
//!
//! A state that is too old stops a manager in the same way, because its entries would be applied with other rules.

use skep_plan::cluster::wire_version;
use skep_proto::formats;
use skep_state::State;

/// A state has a wire version before [`formats::OLDEST_WIRE`].
#[derive(Debug, thiserror::Error)]
#[error(
    "can't load the swarm's data: it has wire version {found}, and this Skep needs at least {}. Nothing was changed. \
     Upgrade all nodes to Skep of commit {}, back up the swarm with it, and restore that backup with this version",
    formats::OLDEST_WIRE,
    formats::OLDEST_COMMIT
)]
pub struct OldState {
    found: u32,
}

/// Refuses the version of a cluster that is too old.
pub(crate) fn check_oldest(found: u32) -> Result<(), OldState> {
    if found < formats::OLDEST_WIRE { Err(OldState { found }) } else { Ok(()) }
}

/// Refuses a state that is too new or too old.
pub(crate) fn check(state: &State) -> std::io::Result<()> {
    reason(state).map_or(Ok(()), |reason| Err(std::io::Error::other(reason)))
}

/// Why this binary can't be a manager with this state. `None`: it can.
pub(crate) fn reason(state: &State) -> Option<String> {
    let cluster = state.cluster().map_or(0, |cluster| cluster.wire_version);
    // A state without a cluster has no version.
    let too_old = check_oldest(cluster).err().filter(|_| cluster != 0);
    too_old.map(|error| error.to_string()).or_else(|| wire_version::refusal(cluster, formats::WIRE))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use prost::Message as _;
    use skep_proto::time::UnixTime;
    use skep_proto::v1::{Action, Cluster, Command, Node};

    use super::*;
    use crate::raft::StateMachine as _;
    use crate::store::{self, Store};
    use crate::testing::start_single_manager;

    #[test]
    fn a_batch_ends_at_the_entry_with_a_newer_version() {
        let node = |id: &str| Action::put(Node { id: id.into(), ..Node::default() });
        let newer = Action::put(Cluster { id: "c".into(), wire_version: formats::WIRE + 1, ..Cluster::default() });
        let [before, newer, after] = [node("before"), newer, node("after")]
            .map(|action| Command { at_ns: 1, actions: vec![action], ..Command::default() }.encode_to_vec());
        let store = Store::default();
        store.apply_batch(&[(1, &before), (2, &newer), (3, &after)]).unwrap_err();
        let view = store.view();
        assert_eq!((view.index, view.state.node_count(), reason(&view.state).is_some()), (1, 1, true));
    }

    #[test]
    fn a_state_that_is_too_old_is_refused_in_the_log_and_in_a_snapshot() {
        let wire_version = formats::OLDEST_WIRE - 1;
        let actions = vec![Action::put(Cluster { id: "c".into(), wire_version, ..Cluster::default() })];
        let store = Store::default();
        let refused = store.apply(1, &Command { actions, ..Command::default() }.encode_to_vec()).unwrap_err();
        assert!(refused.to_string().contains(formats::OLDEST_COMMIT), "{refused}");

        let mut snapshot = Vec::new();
        store.snapshot()(&mut snapshot).unwrap();
        let refused = Store::default().restore(&mut snapshot.as_slice()).unwrap_err();
        assert!(refused.to_string().contains(formats::OLDEST_COMMIT), "{refused}");
    }

    #[tokio::test]
    async fn a_manager_stops_when_the_cluster_has_a_newer_version() {
        let cluster = |wire_version| Action::put(Cluster { id: "c".into(), wire_version, ..Cluster::default() });
        let (_dir, manager) = start_single_manager(vec![cluster(formats::WIRE)]).await;
        assert_eq!(manager.outdated(), None);
        let mut newer = manager.store().view().state.cluster().unwrap().as_ref().clone();
        newer.wire_version = formats::WIRE + 1;
        let raised = vec![Action::put(newer)];
        assert!(store::propose(manager.raft(), UnixTime::from_ns(1), raised, Duration::from_secs(20)).await.is_err());
        assert!(manager.outdated().is_some_and(|reason| reason.contains("newer version of Skep")));
        assert!(manager.raft().failure().is_some(), "it neither votes nor leads");

        let mut snapshot = Vec::new();
        manager.store().snapshot()(&mut snapshot).unwrap();
        let refused = Store::default().restore(&mut snapshot.as_slice());
        assert!(refused.is_err(), "the same state, from another manager or from the disk");
        manager.shutdown().await;
    }
}
