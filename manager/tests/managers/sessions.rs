//! Which manager takes the session of a node.

use skep_manager::raft::Dialer as _;
use skep_net_testkit::until;
use skep_proto::v1::dispatcher_client::DispatcherClient;
use skep_proto::v1::session_message::Kind;
use skep_proto::v1::{NodeDescription, SessionRequest};

use crate::managers::{As, Managers};

/// Asks the leader for a session. Returns the target of its redirect.
async fn redirect(managers: &Managers, follows_redirect: bool) -> Option<String> {
    let channel = As("worker".into(), None).channel(&managers.address(&managers.leader().await)).unwrap();
    let description = NodeDescription {
        data_path_address: "192.168.1.2".into(),
        wire_version: skep_proto::formats::WIRE,
        ..NodeDescription::default()
    };
    let request = SessionRequest { description: Some(description), follows_redirect, ..SessionRequest::default() };
    let mut messages = DispatcherClient::new(channel).session(request).await.unwrap().into_inner();
    match messages.message().await.unwrap().unwrap().kind.unwrap() {
        Kind::RedirectAddress(address) => Some(address),
        Kind::Registered(_) => None,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_of_a_large_cluster_leaves_sessions_to_its_followers() {
    let mut managers = Managers::create().await;
    managers.join("b", 2).await;
    managers.join("c", 3).await;
    managers.admit("worker").await;
    assert_eq!(redirect(&managers, true).await, None, "the cluster is small");

    let channel = As("worker".into(), None).channel(&managers.address(&managers.leader().await)).unwrap();
    let old = NodeDescription { data_path_address: "192.168.1.2".into(), wire_version: 5, ..Default::default() };
    let request = SessionRequest { description: Some(old), ..SessionRequest::default() };
    let refused = DispatcherClient::new(channel).session(request).await.map(drop).unwrap_err();
    assert!(refused.message().contains("too old for this swarm"), "{refused}");

    for number in 0..32 {
        managers.admit(&format!("n{number}")).await;
    }
    let leader = managers.leader().await;
    let raft = managers.get(&leader).raft().clone();
    until("all managers are reachable", || (1..=3).all(|id| raft.is_reachable(id))).await;
    let target = redirect(&managers, true).await.unwrap();
    let follower = ["a", "b", "c"].into_iter().find(|id| managers.address(id) == target).unwrap();
    assert_ne!(follower, leader);
    assert_eq!(redirect(&managers, false).await, None, "the node reaches no follower");

    managers.stop(follower).await;
    until("the follower is missed", || !raft.is_reachable(managers.raft_id(follower))).await;
    assert_eq!(redirect(&managers, true).await, None, "one follower is left");
    managers.stop_all().await;
}
