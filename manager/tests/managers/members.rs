//! Authorization of Raft calls.

use prost::Message as _;
use skep_manager::raft::Dialer as _;
use skep_net_testkit::until;
use skep_proto::id::NodeId;
use skep_proto::v1::raft_client::RaftClient;
use skep_proto::v1::{
    Action, Command, Node, RaftAppendRequest, RaftEntry, RaftLogId, RaftVote, RaftVoteRequest, raft_entry,
};
use tonic::{Code, Status};

use crate::managers::{As, Managers};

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
