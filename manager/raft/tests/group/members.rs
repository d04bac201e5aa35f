//! Managers that join the Raft group, or have to join it again.

use std::collections::BTreeSet;
use std::path::Path;

use skep_net_testkit::until;
use skep_raft::{Config, Error, Timing};

use crate::support::{Cluster, SECOND, put};

const LONG: std::time::Duration = SECOND.saturating_mul(20);

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name())).unwrap();
        if path.is_dir() {
            copy(&path, &to.join(name));
        } else {
            std::fs::copy(&path, to.join(name)).unwrap();
        }
    }
}

/// The data directory was restored from a backup, or the machine from a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_with_an_old_copy_of_its_log_stops() {
    // Long timeouts, so that the leader does not change on a busy machine: only this leader knows the acknowledged
    // entries.
    let long_timeouts = |config: &mut Config| {
        config.timing = Timing { heartbeat: SECOND / 5, election_min: 3 * SECOND, election_max: 4 * SECOND };
    };
    let mut cluster = Cluster::with(3, long_timeouts).await;
    let leader = cluster.leader().await;
    let restored = cluster.follower().await;
    cluster.kill(restored).await;
    let backup = tempfile::tempdir().unwrap();
    copy(&cluster.dir(restored), backup.path());
    cluster.restart(restored).await;
    // Without the third manager, the commit shows that the acknowledgement has reached the leader.
    let third = cluster.ids().into_iter().find(|id| ![leader, restored].contains(id)).unwrap();
    cluster.raft(leader).propose(put("back", "v"), LONG).await.unwrap();
    until("it is back", || cluster.get(restored, "back").is_some()).await;
    cluster.kill(third).await;
    cluster.raft(leader).propose(put("later", "v"), LONG).await.unwrap();
    cluster.restart(third).await;
    until("the third one is back", || cluster.get(third, "later").is_some()).await;
    cluster.kill(restored).await;
    std::fs::remove_dir_all(cluster.dir(restored)).unwrap();
    copy(backup.path(), &cluster.dir(restored));
    cluster.restart(restored).await;
    until("it detects the missing entry", || {
        matches!(cluster.raft(restored).failure(), Some(Error::LogReverted { .. }))
    })
    .await;
    until("the leader does not count it as reachable", || !cluster.raft(leader).is_reachable(restored)).await;
    assert!(cluster.leads(leader), "the leader has not changed");
    cluster.raft(leader).propose(put("more", "v"), LONG).await.unwrap();
    // It joins again with another id, which replaces the former one.
    cluster.kill(restored).await;
    cluster.start_empty(restored, restored + 100).await;
    let (former, address) = (BTreeSet::from([restored]), cluster.address(restored));
    cluster.raft(leader).replace_members(&former, restored + 100, &address).await.unwrap();
    until("it has all entries", || cluster.get(restored, "more").is_some()).await;
    assert_eq!(cluster.raft(leader).members().iter().filter(|member| member.voter).count(), 3);
    cluster.stop().await;
}

/// A manager that no longer trying to join deletes its state, so it must not have a vote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_that_has_cancelled_its_join_gets_no_vote() {
    let mut cluster = Cluster::start(1).await;
    cluster.add(2).await;
    assert!(cluster.raft(2).cancel_join());
    let refused = cluster.raft(1).add_member(2, &cluster.address(2)).await.unwrap_err();
    assert!(refused.to_string().contains("no longer trying to join"), "{refused}");
    assert_eq!(cluster.raft(1).members().len(), 1);
    cluster.raft(1).propose(put("alone", "v"), LONG).await.unwrap();
    cluster.join(3).await;
    assert!(!cluster.raft(3).cancel_join(), "it has a vote");
    cluster.stop().await;
}
