//! Managers on loopback: replication, failed leaders, restarts, partitions, and changes of members.

use std::time::{Duration, Instant};

use skep_net_testkit::until;
use skep_proto::v1::raft_client::RaftClient;
use skep_proto::v1::{RaftAppendRequest, RaftLogId, RaftReadIndexRequest, RaftVote, RaftVoteRequest};
use skep_raft::{Committed, Config, Error, Raft};
use tonic::Code;

use crate::support::{self, Cluster, SECOND, put};

const LONG: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_are_replicated_to_all_managers() {
    let cluster = Cluster::start(3).await;
    let mut last = 0;
    for i in 0..100 {
        let done = at_leader(&cluster, put(&format!("k{i}"), "v")).await.unwrap();
        assert!(done.index > last);
        assert_eq!(done.reply, format!("k{i}=v").into_bytes());
        last = done.index;
    }
    for id in cluster.ids() {
        // A linearizable read through any of them.
        assert!(cluster.raft(id).read_barrier(LONG).await.unwrap() >= last);
        assert_eq!(cluster.get(id, "k99").as_deref(), Some("v"));
    }
    let follower = cluster.follower().await;
    match cluster.raft(follower).propose(put("a", "b"), LONG).await {
        Err(Error::NotLeader { leader: Some(known) }) => assert_ne!(known.id, follower),
        other => panic!("{other:?}"),
    }
    match at_leader(&cluster, vec![0; 2 << 20]).await {
        Err(Error::TooLarge { .. }) => {}
        other => panic!("{other:?}"),
    }
    // Several commands of the largest allowed size.
    let big = "x".repeat((3 << 19) - 100);
    let all = (0..8).map(|number| at_leader(&cluster, put(&format!("big{number}"), &big)));
    for done in futures::future::join_all(all).await {
        done.unwrap();
    }
    assert!(cluster.ids().all(|id| cluster.raft(id).members().iter().all(|member| member.voter)));
    let reaches_all = |id: u64| cluster.raft(id).members().iter().all(|member| member.reachable == Some(true));
    until("the leader reaches all members", || cluster.ids().any(reaches_all)).await;
    cluster.stop().await;
}

/// Proposes a command to the leader. Repeats this if the leader has changed, as can happen on a busy machine.
async fn at_leader(cluster: &Cluster, command: Vec<u8>) -> Result<Committed, Error> {
    for _ in 0..20 {
        let leader = cluster.leader().await;
        match cluster.raft(leader).propose(command.clone(), LONG).await {
            Err(Error::NotLeader { .. }) => {}
            done => return done,
        }
    }
    panic!("no manager leads for long enough");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_leader_is_replaced_within_a_second() {
    let mut cluster = Cluster::start(3).await;
    let mut times = Vec::new();
    for round in 0..8 {
        let leader = cluster.leader().await;
        cluster.raft(leader).propose(put("round", &round.to_string()), LONG).await.unwrap();
        let killed = Instant::now();
        cluster.kill(leader).await;
        let key = format!("after{round}");
        cluster.propose_anywhere(put(&key, "yes"), LONG).await;
        times.push(killed.elapsed());
        cluster.restart(leader).await;
        until("the restarted manager has what it missed", || cluster.get(leader, &key).is_some()).await;
    }
    times.sort();
    eprintln!("leader killed -> next write accepted: {times:?}");
    // The budget is a second on an idle machine. Test machines may be busy.
    assert!(times[times.len() / 2] < Duration::from_millis(1500), "{times:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_commands_survive_a_restart_of_all_managers() {
    let mut cluster = Cluster::with(3, |config| config.log.snapshot_every = 200).await;
    for round in 0..3 {
        let leader = cluster.leader().await;
        for chunk in 0..10 {
            let raft = cluster.raft(leader);
            let all = (0..30).map(|number| raft.propose(put(&format!("{round}-{chunk}-{number}"), "v"), LONG));
            for done in futures::future::join_all(all).await {
                done.unwrap();
            }
        }
        cluster.restart_all().await;
        cluster.leader().await;
        for id in cluster.ids() {
            cluster.raft(id).read_barrier(LONG).await.unwrap();
            for old in 0..=round {
                for chunk in 0..10 {
                    for i in 0..30 {
                        assert!(cluster.get(id, &format!("{old}-{chunk}-{i}")).is_some(), "{id}: {old}-{chunk}-{i}");
                    }
                }
            }
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_that_was_down_for_long_gets_a_snapshot() {
    let mut cluster = Cluster::with(3, |config| {
        config.log.snapshot_every = 50;
        config.log.keep_entries = 10;
    })
    .await;
    let away = cluster.follower().await;
    cluster.kill(away).await;
    let leader = cluster.leader().await;
    let value = support::noise(20_000);
    for i in 0..300 {
        cluster.raft(leader).propose(put(&format!("k{i}"), &value), LONG).await.unwrap();
    }
    until("the leader has a snapshot", || cluster.raft(leader).snapshot_index().is_some()).await;
    assert_eq!(cluster.restores(away), 0);
    cluster.restart(away).await;
    until("the manager caught up", || (0..300).all(|number| cluster.get(away, &format!("k{number}")).is_some())).await;
    assert_eq!(cluster.restores(away), 1, "it should have received one snapshot");
    // Then it receives log entries, and can restart from its own disk.
    cluster.propose_anywhere(put("after", "1"), LONG).await;
    until("it follows", || cluster.get(away, "after").is_some()).await;
    cluster.kill(away).await;
    cluster.restart(away).await;
    until("it is back", || cluster.get(away, "after").is_some() && cluster.get(away, "k0").is_some()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn few_large_entries_also_cause_a_snapshot() {
    let cluster = Cluster::with(1, |config| config.log.snapshot_bytes = 1 << 20).await;
    let value = support::noise(100_000);
    for i in 0..20 {
        cluster.raft(1).propose(put(&format!("k{i}"), &value), LONG).await.unwrap();
    }
    until("a snapshot", || cluster.raft(1).snapshot_index().is_some()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnected_leader_stops_leading_and_explains_errors() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    cluster.raft(old).propose(put("before", "1"), LONG).await.unwrap();
    cluster.disconnect(old);
    let cut = Instant::now();
    until("the isolated leader steps down", || !cluster.raft(old).leadership().borrow().is_self).await;
    let stepped_down = cut.elapsed();
    until("the others have a leader", || cluster.ids().any(|id| id != old && cluster.leads(id))).await;
    eprintln!("isolated leader: stepped down after {stepped_down:?}, replaced after {:?}", cut.elapsed());
    let asked = Instant::now();
    let refused = cluster.raft(old).propose(put("lost", "1"), SECOND).await.unwrap_err();
    assert!(asked.elapsed() < SECOND * 2);
    eprintln!("isolated leader: {refused}");
    assert!(matches!(refused, Error::NoQuorum { reachable: 1, needed: 2, voters: 3, .. }), "{refused:?}");
    assert!(cluster.raft(old).read_barrier(SECOND).await.is_err(), "a read from this manager could be stale");

    let new = cluster.ids().find(|id| *id != old && cluster.leads(*id)).unwrap();
    cluster.raft(new).propose(put("during", "1"), LONG).await.unwrap();
    let term = cluster.raft(new).leadership().borrow().term;
    let healed = Instant::now();
    cluster.reconnect(old);
    until("the old leader follows", || cluster.get(old, "during").is_some()).await;
    eprintln!("isolated leader: followed {:?} after the partition healed", healed.elapsed());
    assert!(cluster.get(old, "lost").is_none());
    assert_eq!(cluster.raft(new).leadership().borrow().term, term, "its return must not cause an election");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_returns_does_not_disturb_the_leader() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let term = cluster.raft(leader).leadership().borrow().term;
    cluster.disconnect(follower);
    let cut = Instant::now();
    let mut writes = 0;
    // Long enough for several election timeouts of the follower.
    while cut.elapsed() < SECOND * 2 {
        cluster.raft(leader).propose(put("n", &writes.to_string()), SECOND).await.unwrap();
        writes += 1;
    }
    let members = || cluster.raft(leader).members().into_iter();
    until("the follower is not reachable", || {
        members().any(|member| member.id == follower && member.reachable == Some(false))
    })
    .await;
    cluster.reconnect(follower);
    until("the follower caught up", || cluster.get(follower, "n") == Some((writes - 1).to_string())).await;
    assert!(cluster.leads(leader));
    assert_eq!(cluster.raft(leader).leadership().borrow().term, term);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managers_are_added_and_removed_while_writes_go_on() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.join(4).await;
    cluster.join(5).await;
    assert_eq!(cluster.raft(leader).members().iter().filter(|member| member.voter).count(), 5);
    // Adding a member can be repeated.
    let address = cluster.address(5);
    cluster.raft(leader).add_member(5, &address).await.unwrap();
    let taken = cluster.raft(leader).add_member(6, &address).await;
    assert!(matches!(taken, Err(Error::AddressTaken { id: 5, .. })), "{taken:?}");

    cluster.raft(leader).remove_member(4).await.unwrap();
    assert!(matches!(cluster.raft(leader).remove_member(4).await, Err(Error::UnknownMember { id: 4 })));
    cluster.kill(4).await;

    // A leader that removes itself transfers leadership first.
    let started = Instant::now();
    cluster.raft(leader).remove_member(leader).await.unwrap();
    eprintln!("leader removed itself in {:?}", started.elapsed());
    cluster.kill(leader).await;
    let next = cluster.leader().await;
    assert_ne!(next, leader);
    let ids: Vec<u64> = cluster.raft(next).members().into_iter().map(|member| member.id).collect();
    assert!(!ids.contains(&leader) && !ids.contains(&4) && ids.len() == 3, "{ids:?}");
    cluster.raft(next).propose(put("still", "here"), LONG).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_can_be_transferred() {
    let cluster = Cluster::start(3).await;
    let mut times = Vec::new();
    for _ in 0..5 {
        let leader = cluster.leader().await;
        let started = Instant::now();
        let next = cluster.raft(leader).transfer_leadership().await.unwrap();
        assert_ne!(next.id, leader);
        cluster.propose_anywhere(put("x", "y"), LONG).await;
        times.push(started.elapsed());
    }
    eprintln!("leadership transferred -> next write accepted: {times:?}");
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    cluster.raft(leader).transfer_leadership_to(follower).await.unwrap();
    until("the chosen one leads", || cluster.leads(follower)).await;
    assert!(matches!(cluster.raft(follower).transfer_leadership_to(99).await, Err(Error::Transfer(_))));
    cluster.raft(follower).step_down().await.unwrap();
    cluster.raft(follower).step_down().await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_can_not_be_removed_if_there_would_be_no_quorum() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let failed = cluster.follower().await;
    let other = cluster.ids().find(|id| *id != leader && *id != failed).unwrap();
    cluster.kill(failed).await;
    until("the leader notices", || {
        cluster.raft(leader).members().iter().any(|member| member.id == failed && member.reachable == Some(false))
    })
    .await;
    let refused = cluster.raft(leader).remove_member(other).await.unwrap_err();
    assert!(matches!(refused, Error::WouldLoseQuorum { reachable: 1, needed: 2, .. }), "{refused:?}");
    let refused = cluster.raft(leader).remove_member(leader).await.unwrap_err();
    assert!(matches!(refused, Error::WouldLoseQuorum { .. }), "{refused:?}");
    // The failed manager can be removed.
    cluster.raft(leader).remove_member(failed).await.unwrap();
    cluster.raft(leader).remove_member(other).await.unwrap();
    assert_eq!(cluster.raft(leader).members().len(), 1);
    let last = cluster.raft(leader).remove_member(leader).await.unwrap_err();
    assert!(matches!(last, Error::LastMember { .. }), "{last:?}");
    cluster.raft(leader).propose(put("alone", "1"), LONG).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_recovers_from_a_lost_quorum() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for i in 0..20 {
        cluster.raft(leader).propose(put(&format!("k{i}"), "v"), LONG).await.unwrap();
    }
    let survivor = cluster.follower().await;
    until("the survivor has all entries", || cluster.get(survivor, "k19").is_some()).await;
    cluster.kill_all().await;
    cluster.restart(survivor).await;
    let refused = cluster.raft(survivor).propose(put("no", "quorum"), SECOND).await.unwrap_err();
    eprintln!("without a quorum: {refused}");
    assert!(matches!(refused, Error::NoQuorum { reachable: 1, needed: 2, voters: 3, .. }), "{refused:?}");
    cluster.kill(survivor).await;
    cluster.force(survivor).await;
    assert_eq!(cluster.raft(survivor).members().len(), 1);
    cluster.raft(survivor).propose(put("new", "start"), LONG).await.unwrap();
    assert!((0..20).all(|number| cluster.get(survivor, &format!("k{number}")).is_some()));
    // New managers with empty directories can join.
    cluster.join(7).await;
    until("the new manager has all entries", || cluster.get(7, "k19").is_some() && cluster.get(7, "new").is_some())
        .await;
    cluster.kill(survivor).await;
    cluster.restart(survivor).await;
    cluster.propose_anywhere(put("and", "on"), LONG).await;
    cluster.stop().await;
}

/// Starts three managers, kills them, and forces a new cluster on the third one.
async fn forced() -> Cluster {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.raft(leader).propose(put("before", "v"), LONG).await.unwrap();
    until("the third manager has all entries", || cluster.get(3, "before").is_some()).await;
    cluster.kill_all().await;
    cluster.force(3).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_managers_of_an_abandoned_group_stop() {
    let mut cluster = forced().await;
    cluster.raft(3).propose(put("after", "v"), LONG).await.unwrap();
    // Two of three managers: a quorum of the former group.
    cluster.restart(1).await;
    cluster.restart(2).await;
    for id in [1, 2] {
        until("the former manager has stopped", || {
            matches!(cluster.raft(id).failure(), Some(Error::Superseded { .. }))
        })
        .await;
        let refused = cluster.raft(id).propose(put("no", "v"), SECOND).await.unwrap_err();
        assert!(matches!(refused, Error::Superseded { .. }), "{refused:?}");
        assert!(!cluster.leads(id));
    }
    cluster.raft(3).propose(put("and on", "v"), LONG).await.unwrap();
    assert!(cluster.get(3, "before").is_some() && cluster.get(3, "after").is_some());
    assert_eq!(cluster.raft(3).members().len(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_can_be_repeated_after_a_crash() {
    let mut cluster = forced().await;
    for _ in 0..2 {
        cluster.kill(3).await;
        cluster.force(3).await;
        assert!(cluster.get(3, "before").is_some());
        cluster.raft(3).propose(put("again", "v"), LONG).await.unwrap();
    }
    cluster.kill(3).await;
    cluster.restart(3).await;
    cluster.propose_anywhere(put("last", "v"), LONG).await;
    assert!(cluster.get(3, "before").is_some() && cluster.get(3, "again").is_some());
    cluster.stop().await;
}

/// Sends a vote request, a heartbeat and a read request as manager `from`, which claims to have a much longer log.
/// Returns the errors. `None`: the request was accepted.
async fn impersonate(cluster: &Cluster, asked: u64, from: u64) -> [Option<Code>; 3] {
    let channel = cluster.dialer(from).channel(&cluster.address(asked)).unwrap();
    let mut client = RaftClient::new(channel);
    let vote = RaftVote { term: 1000, node: from, committed: false };
    let last = Some(RaftLogId { term: 1000, node: from, index: 1_000_000 });
    let request = RaftVoteRequest { to: asked, vote: Some(vote), last, ..RaftVoteRequest::default() };
    let voted = client.vote(request).await.err();
    let led = Some(RaftVote { committed: true, ..vote });
    let request = RaftAppendRequest { to: asked, vote: led, prev: last, ..RaftAppendRequest::default() };
    let appended = client.append(request).await.err();
    let read = client.read_index(RaftReadIndexRequest { to: asked, from }).await.err();
    [voted, appended, read].map(|answer| answer.map(|status| status.code()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_of_a_removed_manager_are_refused() {
    let mut cluster = Cluster::start(4).await;
    cluster.propose_anywhere(put("before", "v"), LONG).await;
    until("the fourth manager has all entries", || cluster.get(4, "before").is_some()).await;
    // Manager 4 does not learn of its removal, and knows the other managers.
    cluster.kill(4).await;
    let leader = cluster.leader().await;
    cluster.raft(leader).remove_member(4).await.unwrap();
    cluster.raft(leader).propose(put("after", "v"), LONG).await.unwrap();
    for id in 1..=3 {
        until("all managers have applied the removal", || cluster.get(id, "after").is_some()).await;
    }
    let term = cluster.raft(leader).leadership().borrow().term;
    for id in 1..=3 {
        let errors = impersonate(&cluster, id, 4).await;
        assert_eq!(errors, [Some(Code::PermissionDenied); 3], "manager {id} accepted calls of a removed one");
    }
    cluster.restart(4).await;
    let refused = cluster.raft(4).propose(put("no", "v"), 4 * SECOND).await.unwrap_err();
    assert!(matches!(refused, Error::NotLeader { leader: None }), "{refused:?}");
    assert_eq!(cluster.get(4, "after"), None, "it receives no log entries");
    let error = cluster.raft(4).removal().expect("other managers refuse manager 4").to_string();
    assert!(error.contains("manager 4 is not a member of this group"), "{error}");
    assert!(cluster.raft(leader).removal().is_none(), "members are not refused");
    // Without a leader, the two remaining members elect one without the vote of manager 4.
    let leader = cluster.leader().await;
    assert!(leader != 4 && cluster.raft(leader).leadership().borrow().term == term, "it disturbed the others");
    cluster.kill(leader).await;
    let next = cluster.propose_anywhere(put("next", "v"), LONG).await;
    assert_ne!(next, 4);
    // A single member can't become leader with the vote of manager 4.
    cluster.kill(next).await;
    let last = cluster.running().find(|id| *id != 4).unwrap();
    let refused = cluster.refusal_without_leader(last, 2 * SECOND).await;
    assert!(matches!(refused, Error::NoQuorum { reachable: 1, needed: 2, voters: 3, .. }), "{refused:?}");
    assert!(!cluster.leads(4) && !cluster.leads(last));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_leader_the_first_call_fails_soon_and_later_ones_immediately() {
    let mut cluster = Cluster::start(3).await;
    let survivor = cluster.follower().await;
    let others: Vec<u64> = cluster.ids().filter(|id| *id != survivor).collect();
    for id in others {
        cluster.kill(id).await;
    }
    let started = Instant::now();
    let refused = cluster.refusal_without_leader(survivor, LONG).await;
    assert!(matches!(refused, Error::NotLeader { leader: None } | Error::NoQuorum { .. }), "{refused:?}");
    let first = started.elapsed();
    assert!(first < LONG / 2, "{first:?}");
    let started = Instant::now();
    cluster.raft(survivor).propose(put("no", "v"), LONG).await.unwrap_err();
    cluster.raft(survivor).read_barrier(LONG).await.unwrap_err();
    let later = started.elapsed();
    assert!(later < SECOND, "{later:?}");
    eprintln!("no leader: errors after {first:?}, and later after {later:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_manager_is_not_added() {
    let cluster = Cluster::with(1, |config| config.change_deadline = SECOND).await;
    let leader = cluster.leader().await;
    let refused = cluster.raft(leader).add_member(9, "127.0.0.1:1").await.unwrap_err();
    eprintln!("{refused}");
    assert!(matches!(refused, Error::NotReached { id: 9, .. }), "{refused:?}");
    assert!(refused.to_string().contains("refused"), "{refused}");
    assert_eq!(cluster.raft(leader).members().len(), 1);
    cluster.raft(leader).propose(put("a", "b"), LONG).await.unwrap();
    let again = cluster.raft(leader).bootstrap().await.unwrap_err();
    assert!(matches!(again, Error::AlreadyBootstrapped { .. }), "{again:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_with_the_wrong_key_does_not_start() {
    let mut cluster = Cluster::start(1).await;
    cluster.raft(1).propose(put("a", "b"), LONG).await.unwrap();
    cluster.kill(1).await;
    let config = Config::new(cluster.dir(1), 1, "127.0.0.1:1", [0; 32]);
    let refused = Raft::open(config, cluster.machine(1), cluster.dialer(1)).await.unwrap_err();
    assert!(refused.to_string().contains("another data-encryption key"), "{refused}");
    cluster.restart(1).await;
    until("it is back", || cluster.get(1, "a").is_some()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_manager_accepts_a_load() {
    let cluster = Cluster::start(1).await;
    cluster.measure_load(LONG).await;
    cluster.stop().await;
}
