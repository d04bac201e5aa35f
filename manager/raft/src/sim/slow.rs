//! Managers on slow machines and a slow network. They must keep their leader and accept all commands, and a crashed
//! or frozen leader must be replaced soon.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, until};
use super::net::Delay;
use super::{CLIENTS, Timeline};
use crate::Error;

const MESSAGE_DELAY: Delay =
    Delay { min: Duration::from_millis(400), max: Duration::from_millis(800), rare_max: Duration::from_millis(800) };
const WRITE_TIME: Duration = Duration::from_millis(200);
const SLOW_PERIOD: Duration = Duration::from_secs(60);
/// Elections are allowed only in this first part of the slow period.
const ELECTION_PERIOD: Duration = Duration::from_secs(15);
/// Deadline for one command.
const COMMAND_DEADLINE: Duration = Duration::from_secs(15);
/// Deadline for the replacement of a crashed leader, on slow and on fast machines.
const REPLACE_DEADLINES: [Duration; 2] = [Duration::from_secs(15), Duration::from_secs(2)];
/// The same for a frozen leader on fast machines.
const FROZEN_DEADLINE: Duration = Duration::from_secs(3);

/// Commits a command on some manager, or on the leader that this manager returns.
async fn commit(cluster: &Cluster, command: u64) -> Result<(), String> {
    let end = Instant::now() + COMMAND_DEADLINE;
    let mut asked = usize::try_from(command).unwrap_or(0) % cluster.nodes().len();
    loop {
        let manager = cluster.running(asked).ok_or("a manager is down")?;
        let left = end.saturating_duration_since(Instant::now());
        match manager.raft.propose(command.to_be_bytes().into(), left).await {
            Ok(done) => {
                cluster.invariants.record_acknowledged(command, done.index);
                return Ok(());
            }
            Err(Error::NotLeader { leader: Some(leader) }) if Instant::now() < end => {
                asked = cluster.node_of(leader.id).ok_or("an unknown manager leads")?;
                sleep(Duration::from_millis(20)).await;
            }
            Err(error) => return Err(format!("command {command} was not accepted: {error}")),
        }
    }
}

/// Crashes the leader, and returns the time until there is a new one.
async fn replace_leader(cluster: &mut Cluster, within: Duration) -> Result<Duration, String> {
    let leader = cluster.leader().ok_or("there is no leader")?;
    cluster.crash(leader);
    let crashed_at = Instant::now();
    let replaced = until(within, || cluster.leader().is_some()).await;
    cluster.check();
    if !replaced {
        return Err(format!("the leader crashed and was not replaced within {within:?}"));
    }
    let time = crashed_at.elapsed();
    cluster.start(leader).await;
    Ok(time)
}

pub(super) async fn run(seed: u64) -> Result<usize, String> {
    let timeline = Timeline { started: Instant::now() };
    let mut cluster = Cluster::create(seed, if seed.is_multiple_of(3) { 5 } else { 3 }).await;
    cluster.net.set_delay(MESSAGE_DELAY);
    cluster.nodes().for_each(|node| cluster.disk(node).set_write_time(WRITE_TIME));
    timeline.print("disks and network are slow");
    let (started, next) = (Instant::now(), AtomicU64::new(1));
    let writes = (0..CLIENTS).map(async |_| {
        while started.elapsed() < SLOW_PERIOD {
            commit(&cluster, next.fetch_add(1, Ordering::Relaxed)).await?;
            sleep(Duration::from_millis(100)).await;
        }
        Ok::<_, String>(())
    });
    let terms = async {
        sleep(ELECTION_PERIOD).await;
        let before = cluster.term();
        sleep(SLOW_PERIOD.saturating_sub(ELECTION_PERIOD)).await;
        let new = cluster.term() - before;
        if new > 1 { Err(format!("{new} new terms")) } else { Ok(()) }
    };
    tokio::try_join!(futures::future::try_join_all(writes), terms)?;
    let slow = replace_leader(&mut cluster, REPLACE_DEADLINES[0]).await?;
    timeline.print(&format!("the leader crashed and was replaced within {slow:?}"));
    cluster.net.repair();
    cluster.nodes().for_each(|node| cluster.disk(node).repair());
    let last = super::commit(&cluster, &cluster.nodes().collect::<Vec<_>>(), super::RECOVERY_DEADLINE).await;
    let last = last.ok_or("no command is accepted after the crash")?;
    if !until(super::RECOVERY_DEADLINE, || cluster.have_all_applied(last)).await {
        return Err(format!("a manager did not receive entry {last}"));
    }
    let fast = replace_leader(&mut cluster, REPLACE_DEADLINES[1]).await?;
    timeline.print(&format!("disks and network are fast; the leader crashed and was replaced within {fast:?}"));
    sleep(SLOW_PERIOD + Duration::from_millis(seed % 10 * 50)).await;
    let frozen = cluster.leader().ok_or("there is no leader")?;
    cluster.net.freeze(frozen);
    let others: Vec<_> = cluster.nodes().filter(|node| *node != frozen).collect();
    if !until(FROZEN_DEADLINE, || cluster.leader_of(&others).is_some()).await {
        return Err(format!("a frozen leader was not replaced within {FROZEN_DEADLINE:?}"));
    }
    let invariants = Arc::clone(&cluster.invariants);
    invariants.violation().map_or_else(|| Ok(invariants.count()), Err)
}
