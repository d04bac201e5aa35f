//! Random faults, for `make failovers`. Each begins while the status is healthy. So the failover has to complete
//! without a command, and to keep all but the last ten seconds of rows.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use skep_tests::Cluster;

use super::databases::{MARIADB, POSTGRESQL, Product, SQLITE, WrittenDatabase, build, patiently};
use super::{AUTO, BEYOND_LEASE, Fault, cluster, fail_over, in_volumes};

/// Copying [`BACKLOG_MIB`] at this rate takes longer than a healthy copy may be behind.
const SLOW_LINK: &str = "tbf rate 40mbit burst 128k latency 100ms";
const BACKLOG_MIB: u32 = 100;
/// A complication and its fault are at most this far apart: a little longer than a failover.
const MAX_DISTANCE: Duration = Duration::from_secs(20);

/// What else goes wrong around a fault of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Complication {
    None,
    /// Before: the primary writes a large file, and has a slow link.
    SlowLink,
    /// Before: the daemon of the standby is stopped for longer than a lease.
    HangingStandby,
    /// After: the daemon of the leader restarts.
    LeaderRestart,
    /// After: the standby loses its power, too, and boots again.
    StandbyPowerFailure,
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long: make test-full"]
    fn databases_survive_random_faults() -> Result<()> {
        use {Complication::*, Fault::*};

        let Some(cluster) = cluster("failovers", 8 << 30)? else { return Ok(()) };
        let quick = [PowerFailure, Partition, FrozenPartition, FullDisk, FailedDisk, HangingDisk, ReadOnlyPool];
        // The managers wait a minute for a daemon whose host is reachable.
        let faults = [&quick.repeat(3)[..], &[Frozen, HangingDaemon]].concat();
        let complications = [SlowLink, StandbyPowerFailure, LeaderRestart, None, HangingStandby, LeaderRestart, None];
        survive(&cluster, &[POSTGRESQL, MARIADB, SQLITE], &faults, &complications, variable("SKEP_FAILOVERS", 12))?;
        cluster.down()
    }

    /// Each machine has a kernel and a page cache of its own, and mounts its pool after a real boot.
    #[test]
    #[ignore = "long: make test-full"]
    fn databases_survive_their_virtual_machines() -> Result<()> {
        if !crate::machines::is_possible() {
            return Ok(());
        }
        // The larger databases need the optimised binary.
        let products = if std::env::var_os("SKEP_TESTED").is_some() { &[POSTGRESQL, MARIADB][..] } else { &[] };
        let cluster = Cluster::of_virtual_machines("standby-vm", 3, 3)?;
        let faults = [Fault::PowerFailure, Fault::PowerFailure, Fault::Partition];
        let complications = [Complication::LeaderRestart, Complication::None];
        survive(&cluster, &[products, &[SQLITE]].concat(), &faults, &complications, variable("SKEP_FAILOVERS", 1))?;
        cluster.down()
    }
}

/// `make failovers` sets the variables.
fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Lets the nodes of databases fail, until there were this many failovers.
fn survive(
    cluster: &Cluster,
    products: &[Product],
    faults: &[Fault],
    complications: &[Complication],
    wanted: u64,
) -> Result<()> {
    let (mut random, mut databases) = (StdRng::seed_from_u64(variable("SKEP_SEED", 1)), Vec::new());
    for product @ (image, _) in products {
        if !build(cluster, *product)? {
            return Ok(());
        }
        for copy in 0..wanted.div_ceil(40).min(5) {
            databases.push(WrittenDatabase::create(cluster, image, &format!("{image}{copy}"), AUTO, 0.5)?);
        }
    }
    let (mut done, mut rounds) = (0, 0);
    while done < wanted {
        let primaries = databases.iter().map(|database| Ok(database.await_protection()?[0].clone()));
        let primaries = primaries.collect::<Result<Vec<_>>>()?;
        let victim = primaries.choose(&mut random).context("no database")?;
        let hit = databases.iter_mut().zip(&primaries).filter(|(_, primary)| *primary == victim);
        let mut hit: Vec<_> = hit.map(|(database, _)| database).collect();
        let fault = *faults.choose(&mut random).context("no fault")?;
        // In turn, so that a short run has each of them.
        let complication = complications[rounds % complications.len()];
        let distance = random.random_range(Duration::ZERO..MAX_DISTANCE);
        let round = format!("{fault:?} of {victim} with {complication:?}, {:.1} s apart", distance.as_secs_f64());

        complication.precede(cluster, hit[0], distance).with_context(|| round.clone())?;
        fail_over(cluster, &mut hit, fault, |standby| complication.follow(cluster, [victim, standby], distance))
            .with_context(|| round.clone())?;
        complication.end(cluster, victim, hit[0])?;

        (done, rounds) = (done + hit.len() as u64, rounds + 1);
        if fault == Fault::PowerFailure {
            databases.iter_mut().try_for_each(|database| database.relay_rows(victim))?;
        }
        eprintln!("{done} failovers in {rounds} faults: {round}");
    }
    databases.iter().try_for_each(WrittenDatabase::verify)
}

impl Complication {
    fn precede(self, cluster: &Cluster, database: &WrittenDatabase<'_>, distance: Duration) -> Result<()> {
        let [primary, standby] = database.await_protection()?;
        match self {
            Self::SlowLink => {
                let file = format!("{}-extra/_data/backlog", database.name);
                in_volumes(cluster, &primary, &format!("tc qdisc replace dev eth0 root {SLOW_LINK}"))?;
                in_volumes(cluster, &primary, &format!("dd if=/dev/urandom of={file} bs=1M count={BACKLOG_MIB}"))?;
                sleep(distance);
            }
            Self::HangingStandby => {
                let runs = database.runs()?;
                cluster.lab.pause_daemon(&standby, true)?;
                database.await_writes_for(BEYOND_LEASE)?;
                cluster.lab.pause_daemon(&standby, false)?;
                ensure!(database.runs()? == runs, "the hanging standby {standby} has interrupted {}", database.name);
            }
            Self::None | Self::LeaderRestart | Self::StandbyPowerFailure => {}
        }
        Ok(())
    }

    fn follow(self, cluster: &Cluster, [victim, standby]: [&str; 2], distance: Duration) -> Result<()> {
        match self {
            Self::LeaderRestart => {
                sleep(distance);
                let leader = patiently("a leader", || cluster.leader(standby))?;
                cluster.lab.restart(if leader == victim { standby } else { &leader })
            }
            Self::StandbyPowerFailure => {
                sleep(distance);
                cluster.lab.cut_power(standby)?;
                cluster.lab.restart(standby)
            }
            Self::None | Self::SlowLink | Self::HangingStandby => Ok(()),
        }
    }

    fn end(self, cluster: &Cluster, victim: &str, database: &WrittenDatabase<'_>) -> Result<()> {
        if self == Self::SlowLink {
            // A node that has booted has no such queue.
            in_volumes(cluster, victim, "{ tc qdisc delete dev eth0 root || true; }")?;
            let remove = ["exec", &database.name, "rm", "-f", "/extra/backlog"];
            patiently("the removal of the large file", || cluster.skep("n1", &remove))?;
        }
        Ok(())
    }
}
