//! Random crashes and partitions under load: no acknowledged write is lost, and all managers have the same state at the
//! end.

use std::time::{Duration, Instant};

use skep_net_testkit::until;

use crate::support::{Cluster, SECOND, put};

/// Random numbers from a seed.
struct Rng(u64);

impl Rng {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }
}

/// Writes from several clients for the given time. Returns the acknowledged keys.
async fn load(cluster: &Cluster, round: u64, time: Duration) -> Vec<String> {
    let end = Instant::now() + time;
    let clients = (0..6).map(|client| async move {
        let mut acknowledged = Vec::new();
        for n in 0.. {
            if Instant::now() >= end {
                break;
            }
            let key = format!("{round}/{client}/{n}");
            for id in cluster.running() {
                // After an error, the write may or may not be committed.
                if cluster.raft(id).propose(put(&key, &key), Duration::from_millis(100)).await.is_ok() {
                    acknowledged.push(key.clone());
                    break;
                }
            }
        }
        acknowledged
    });
    futures::future::join_all(clients).await.concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_acknowledged_is_lost_under_many_faults() {
    let seed = std::env::var("SKEP_CHAOS_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(|| u64::from(std::process::id()) * 2_654_435_761 + 1);
    eprintln!("SKEP_CHAOS_SEED={seed}");
    let mut rng = Rng(seed);
    let mut cluster = Cluster::with(3, |config| {
        config.log.snapshot_every = 150;
        config.log.keep_entries = 20;
    })
    .await;
    let mut acknowledged = Vec::new();
    for round in 0..12 {
        acknowledged.extend(load(&cluster, round, Duration::from_millis(300)).await);
        let victim = 1 + rng.below(3);
        match rng.below(4) {
            // A crash under load.
            0 => {
                cluster.kill(victim).await;
                acknowledged.extend(load(&cluster, 100 + round, SECOND).await);
                cluster.restart(victim).await;
            }
            1 => {
                cluster.disconnect(victim);
                acknowledged.extend(load(&cluster, 100 + round, SECOND).await);
                cluster.reconnect(victim);
            }
            // All managers at the same time.
            2 => cluster.restart_all().await,
            _ => {
                let leader = cluster.leader().await;
                // May fail after the previous faults.
                cluster.raft(leader).transfer_leadership().await.ok();
            }
        }
    }
    assert!(acknowledged.len() > 200, "only {} writes got through", acknowledged.len());
    cluster.propose_anywhere(put("end", "end"), 20 * SECOND).await;
    until("all have the last write", || cluster.ids().all(|id| cluster.get(id, "end").is_some())).await;
    let states: Vec<_> = cluster.ids().map(|id| cluster.machine(id).entries.lock().unwrap().clone()).collect();
    for (state, id) in states.iter().zip(cluster.ids()) {
        let lost: Vec<_> = acknowledged.iter().filter(|key| !state.contains_key(*key)).collect();
        assert!(lost.is_empty(), "manager {id} lost {} of {} acknowledged writes", lost.len(), acknowledged.len());
        assert!(*state == states[0], "manager {id} differs");
    }
    eprintln!("{} acknowledged writes, none lost", acknowledged.len());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_managers_share_a_load() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.measure_load(10 * SECOND).await;
    // The followers must not be far behind.
    let last = cluster.raft(leader).propose(put("last", "1"), 10 * SECOND).await.unwrap();
    for id in cluster.ids() {
        assert!(cluster.raft(id).read_barrier(10 * SECOND).await.unwrap() >= last.index);
    }
    cluster.stop().await;
}
