//! Authorization of Raft calls, and joining the Raft group.

use std::collections::BTreeSet;
use std::path::Path;

use prost::Message as _;
use skep_manager::raft::{Config, Dialer as _, Error, Timing};
use skep_net_testkit::until;
use skep_proto::id::NodeId;
use skep_proto::v1::raft_client::RaftClient;
use skep_proto::v1::{
    Action, Command, Node, RaftAppendRequest, RaftEntry, RaftLogId, RaftVote, RaftVoteRequest, raft_entry,
};
use tonic::{Code, Status};

use crate::managers::{As, Managers};
use crate::support::{Cluster, SECOND, put as put_key};

const LONG: std::time::Duration = SECOND.saturating_mul(20);

/// The attack of a client that has only the certificate and key of `node`: as member `raft_id`, it requests votes with
/// a high term, which returns the victim's last entry, and then appends a forged entry.
async fn forge(managers: &Managers, victim: &str, node: &str, raft_id: u64) -> Result<(), Status> {
    let channel = As(node.into(), None).channel(&managers.address(victim)).unwrap();
    let (mut client, to) = (RaftClient::new(channel), managers.raft_id(victim));
    let vote = RaftVote { term: 1000, node: raft_id, committed: false };
    let ahead = Some(RaftLogId { term: 1000, node: raft_id, index: 1_000_000 });
    let request = RaftVoteRequest { to, vote: Some(vote), last: ahead, ..RaftVoteRequest::default() };
    let last = client.vote(request).await?.into_inner().last;
    let id = Some(RaftLogId { term: 1000, node: raft_id, index: last.map_or(0, |last| last.index + 1) });
    let forged = Action::put(Node { id: "forged".into(), ..Node::default() });
    let command = Command { at_ns: 1, actions: vec![forged], ..Command::default() };
    let payload = Some(raft_entry::Payload::Command(command.encode_to_vec().into()));
    let request = RaftAppendRequest {
        to,
        vote: Some(RaftVote { committed: true, ..vote }),
        prev: last,
        entries: vec![RaftEntry { id, payload }],
        leader_commit: id,
        leader_durable: 0,
    };
    client.append(request).await.map(|_| ())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_certificate_of_a_former_manager_gives_no_access() {
    let mut managers = Managers::create().await;
    for (id, raft_id) in [("b", 2), ("removed", 3), ("demoted", 4)] {
        managers.join(id, raft_id).await;
    }
    managers.demote("demoted").await;
    managers.stop("demoted").await;
    managers.remove("removed").await;
    // A node that has not joined yet, and has an empty state.
    managers.admit("new").await;
    managers.start_new("new", 9).await;
    let state = |id: &str| managers.get(id).store().view().state;
    until("the follower has applied the changes", || {
        state("b").was_removed(NodeId::new("removed")) && state("b").node(NodeId::new("new")).is_some()
    })
    .await;
    let leader = managers.leader().await;
    let left = if leader == "a" { "b" } else { "a" };
    managers.stop(&leader).await;
    let leadership = managers.get(left).raft().leadership();
    until("there is no leader", || leadership.borrow().leader.is_none()).await;

    for (victim, node, raft_id, refused) in [
        (left, "removed", 77, Code::PermissionDenied),
        (left, "removed", 3, Code::PermissionDenied),
        (left, "demoted", 4, Code::Unauthenticated),
        (left, "demoted", 77, Code::Unauthenticated),
        (left, "demoted", managers.raft_id(&leader), Code::PermissionDenied),
        ("new", "removed", 3, Code::Unauthenticated),
        ("new", "removed", 1, Code::Unauthenticated),
    ] {
        let answer = forge(&managers, victim, node, raft_id).await.map_err(|status| status.code());
        assert_eq!(answer, Err(refused), "{node} calls {victim} as {raft_id}");
    }
    for id in [left, "new"] {
        assert!(managers.get(id).store().view().state.node(NodeId::new("forged")).is_none(), "{id} has a forged entry");
    }
    // The other managers still work, and the new one can join.
    managers.start(&leader).await;
    managers.get("new").join(&[managers.address("a"), managers.address("b")]).await.unwrap();
    managers.stop_all().await;
}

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
    cluster.raft(leader).propose(put_key("back", "v"), LONG).await.unwrap();
    until("it is back", || cluster.get(restored, "back").is_some()).await;
    cluster.kill(third).await;
    cluster.raft(leader).propose(put_key("later", "v"), LONG).await.unwrap();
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
    cluster.raft(leader).propose(put_key("more", "v"), LONG).await.unwrap();
    // It joins again with another id, which replaces the former one.
    cluster.kill(restored).await;
    cluster.start_empty(restored, restored + 100).await;
    let (former, address) = (BTreeSet::from([restored]), cluster.address(restored));
    cluster.raft(leader).replace_members(&former, restored + 100, &address).await.unwrap();
    until("it has all entries", || cluster.get(restored, "more").is_some()).await;
    assert_eq!(cluster.raft(leader).members().iter().filter(|member| member.voter).count(), 3);
    cluster.stop().await;
}

/// A manager that has cancelled its join deletes its state, so it must not have a vote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_that_has_cancelled_its_join_gets_no_vote() {
    let mut cluster = Cluster::start(1).await;
    cluster.add(2).await;
    assert!(cluster.raft(2).cancel_join());
    let refused = cluster.raft(1).add_member(2, &cluster.address(2)).await.unwrap_err();
    assert!(refused.to_string().contains("has cancelled its join"), "{refused}");
    assert_eq!(cluster.raft(1).members().len(), 1);
    cluster.raft(1).propose(put_key("alone", "v"), LONG).await.unwrap();
    cluster.join(3).await;
    assert!(!cluster.raft(3).cancel_join(), "it has a vote");
    cluster.stop().await;
}
