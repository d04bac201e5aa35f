//! Measures what a standby copy costs and saves, with a PostgreSQL of 1 GB. Docker Swarm has no such copies.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_lab::{Lab, Plan};
use skep_tests::postgres::PostgresPackages;
use skep_tests::{api, released, retry};

use crate::report::publish;
use crate::volumes::{away, filled, skep, start_load};

const LABEL: &str = "volume-label=skep.volume.standby=auto";
/// Keeps volumes and standbys off the node of the client, which never fails.
const PAUSE: &str = "node update --availability pause n1";
const DISK_BYTES: u64 = 16 << 30;
/// How long the load runs before a drain or a failure, and how long idle daemons are watched.
const PERIOD: Duration = Duration::from_secs(30);
/// How long a whole copy may take.
const COPY_DEADLINE: Duration = Duration::from_mins(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Writes the results into the document.
pub(crate) fn measure() -> Result<()> {
    let packages = PostgresPackages::find()?.context("PostgreSQL is not installed; run: make setup-test")?;
    let mut rows = Vec::new();
    for part in [database, idle] {
        let name = "bench-standby".to_owned();
        let plan = Plan { disk: Some(DISK_BYTES), ..Plan::new(name, 3, 3) };
        let lab = Lab::up(&plan, &released("skep")?, &mut |_| {})?;
        let measured = packages.build(&lab).and_then(|()| {
            part(&lab, &mut |what, result, budget| {
                eprintln!("{what}: {result}");
                rows.push(format!("| {what} | {result} | {budget} |\n"));
            })
        });
        Lab::down(&plan.name)?;
        measured?;
    }
    let text = format!(
        "the database and the load of the section above. All nodes share the CPUs and one disk.\n\n\
         | what | result | budget |\n|---|---|---|\n{}",
        rows.concat()
    );
    publish("standby", "A standby copy", &text, &rows)
}

fn database(lab: &Lab, row: &mut dyn FnMut(&str, String, &str)) -> Result<()> {
    let database = filled(lab)?;
    skep(lab, PAUSE)?;
    let plain = [rate(lab, 1)?, rate(lab, 8)?];
    let converted = away(&database, || {
        skep(lab, &format!("service update --detach --mount-add source=db,target=/data,{LABEL} db"))?;
        await_standby(lab, "db")
    })?;
    row("away while it gets a standby", format!("{converted:.1} s"), "");
    for (clients, plain) in [1, 8].into_iter().zip(plain) {
        let result = format!("{:.2} of {plain:.0} per second", rate(lab, clients)? / plain);
        row(&format!("`pgbench --client {clients}`, against a plain volume"), result, "0.5");
    }
    skep(lab, "exec writer psql -qc checkpoint")?;
    start_load(lab)?;
    sleep(PERIOD);
    await_standby(lab, "db")?;
    let drained = away(&database, || skep(lab, "node drain --move-volumes n2").map(drop))?;
    database.verify()?;
    row("away in a drain, which loses no row", format!("{drained:.1} s"), "2 s");
    skep(lab, "node update --availability active n2")?;
    await_standby(lab, "db")?;
    let protected = unprotected_seconds(lab, "n2")?.max(unprotected_seconds(lab, "n3")?);
    row("protected again after a planned move", format!("{protected:.1} s"), "10 s");
    sleep(PERIOD);
    row("away after a power failure", format!("{:.1} s", away(&database, || lab.cut_power("n3"))?), "30 s");
    let lost = database.lost()?;
    let span = lost.first().zip(lost.last()).map_or(0.0, |(first, last)| last.1 - first.1);
    row("rows that this has lost", format!("{span:.1} s"), "5 s");
    Ok(())
}

/// Moves the volume to its standby. Returns the time from the end of the move until its former primary would take over.
fn unprotected_seconds(lab: &Lab, standby: &str) -> Result<f64> {
    // The command would also wait for the database, while the new copy is already being made.
    skep(lab, &format!("volume move --detach db {standby}"))?;
    await_volume(lab, "db", |volume| volume["Node"] == standby && volume["State"] == "ready")?;
    let moved = Instant::now();
    await_standby(lab, "db")?;
    let unprotected = moved.elapsed();
    retry(COPY_DEADLINE, POLL_INTERVAL, "the database", || skep(lab, "exec writer psql -qc checkpoint"))?;
    Ok(unprotected.as_secs_f64())
}

/// Transactions per second without a limit.
fn rate(lab: &Lab, clients: u32) -> Result<f64> {
    skep(lab, "exec writer psql -qc checkpoint")?;
    let output = skep(lab, &format!("exec writer pgbench --no-vacuum --client {clients} --time 15"))?;
    output.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok()).context(output)
}

fn idle(lab: &Lab, row: &mut dyn FnMut(&str, String, &str)) -> Result<()> {
    skep(lab, PAUSE)?;
    let create = "service create --quiet --name files --stop-signal KILL";
    skep(lab, &format!("{create} --mount source=plain,target=/data busybox sleep 10000"))?;
    let before = idle_percent(lab)?;
    skep(lab, &format!("service update --quiet --mount-add source=files,target=/data,{LABEL} files"))?;
    skep(lab, "exec files sh -ec 'for d in $(seq 1000); do mkdir /data/$d; cd /data/$d; touch $(seq 1000); done'")?;
    sleep(PERIOD);
    await_standby(lab, "files")?;
    let added = idle_percent(lab)?.into_iter().zip(before).map(|(now, before)| format!("{:.2} %", now - before));
    row(
        "an idle volume with a million files, in the two daemons",
        Vec::from_iter(added).join(" and "),
        "0.1 % of a core",
    );
    Ok(())
}

/// The share of a core that the daemons of n2 and n3 take.
fn idle_percent(lab: &Lab) -> Result<[f64; 2]> {
    let seconds = |node| -> Result<f64> {
        let stat = procfs::process::Process::new(lab.daemon_pid(node).context("no daemon")?)?.stat()?;
        Ok((stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64)
    };
    let before = [seconds("n2")?, seconds("n3")?];
    sleep(2 * PERIOD);
    Ok([seconds("n2")? - before[0], seconds("n3")? - before[1]].map(|used| 100.0 * used / (2 * PERIOD).as_secs_f64()))
}

fn await_standby(lab: &Lab, name: &str) -> Result<()> {
    await_volume(lab, name, |volume| volume["Standby"]["Automatic"] == true && volume["Standby"]["Current"] == true)
}

fn await_volume(lab: &Lab, name: &str, is_ready: impl Fn(&Value) -> bool) -> Result<()> {
    retry(COPY_DEADLINE, POLL_INTERVAL, "the volume", || {
        let listed = api(&lab.socket("n1"), "/swarm/volumes")?;
        let mut volumes = listed.as_array().into_iter().flatten();
        ensure!(volumes.any(|volume| volume["Name"] == name && is_ready(volume)), "{listed}");
        Ok(())
    })
}
