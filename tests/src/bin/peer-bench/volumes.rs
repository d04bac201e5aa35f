//! Measures for how long a PostgreSQL of 1 GB under writes is away while its volume moves. Docker Swarm can't move
//! volumes.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use skep_lab::{Lab, Plan};
use skep_tests::postgres::{Database, PostgresPackages};
use skep_tests::released;

use crate::report::publish;
use crate::stage::Fresh;

/// The scale of `pgbench` that makes a database of 1 GB.
const SCALE: &str = "68";
/// Transactions per second. Each changes a random page of the largest table.
const RATE: u32 = 200;
/// The targets of the moves. The volume starts on n2, and each node keeps its copy, so all fit on this disk with their
/// logs.
const TARGETS: [&str; 3] = ["n3", "n2", "n3"];
const DISK_BYTES: u64 = 12 << 30;

/// Moves the volume several times, and writes the results into the document.
pub(crate) fn measure() -> Result<()> {
    let packages = PostgresPackages::find()?.context("PostgreSQL is not installed; run: make setup-test")?;
    let _fresh = [Fresh::disk(DISK_BYTES)?, Fresh::memory()?];
    let name = "bench-volumes".to_owned();
    let plan = Plan::new(name, 3, 3);
    let lab = Lab::up(&plan, &released("skep")?, &mut |_| {})?;
    let rows = packages.build(&lab).and_then(|()| moves(&lab));
    Lab::down(&plan.name)?;
    let rows = rows?;
    let text = format!(
        "PostgreSQL with `pgbench` at scale {SCALE} (1 GB, and its write-ahead log) and {RATE} \
         transactions per second. Away is the longest time between two acknowledged rows of a second client; the budget is 5 s. No \
         acknowledged row was lost.\n\n| move | away (s) | whole move (s) |\n|---|---|---|\n{rows}"
    );
    publish("volumes", "Moving a database", &text, &rows)
}

/// Runs a command on n1. It has no deadline, unlike those of the lab.
pub(crate) fn skep(lab: &Lab, line: &str) -> Result<String> {
    let output = lab.exec("n1", "sh")?.args(["-c", &format!("skep {line}")]).output()?;
    ensure!(output.status.success(), "skep {line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// A database of 1 GB on n2.
pub(crate) fn filled(lab: &Lab) -> Result<Database<'_>> {
    let database = Database::start(lab, "n2")?;
    skep(lab, &format!("exec writer pgbench --initialize --quiet --scale {SCALE}"))?;
    skep(lab, "exec writer psql -qc checkpoint").map(|_| database)
}

pub(crate) fn start_load(lab: &Lab) -> Result<()> {
    let load = format!("while sleep 0.2; do pgbench --no-vacuum --client 2 --rate {RATE} --time 3600; done");
    skep(lab, &format!("exec --detach writer sh -c '{load}'")).map(drop)
}

/// The longest time between two acknowledged rows during a step and until the database works again, in seconds.
pub(crate) fn away(database: &Database<'_>, step: impl FnOnce() -> Result<()>) -> Result<f64> {
    let before = database.acknowledged()?.len();
    step()?;
    database.await_writes()?;
    Ok(database.acknowledged()?[before - 1..].windows(2).map(|pair| pair[1].1 - pair[0].1).fold(0.0, f64::max))
}

fn moves(lab: &Lab) -> Result<String> {
    let (database, mut rows) = (filled(lab)?, String::new());
    start_load(lab)?;
    for (index, target) in TARGETS.iter().enumerate() {
        let begun = Instant::now();
        let away = away(&database, || skep(lab, &format!("volume move db {target}")).map(drop))?;
        let whole = begun.elapsed().as_secs_f64();
        database.verify()?;
        eprintln!("to {target}: away for {away:.2} s of {whole:.1} s");
        rows.push_str(&format!("| {}, to {target} | {away:.2} | {whole:.1} |\n", index + 1));
    }
    Ok(rows)
}
