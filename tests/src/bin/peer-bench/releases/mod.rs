//! Deploys bad and good releases while clients send requests, with Skep and with Docker Swarm behind Traefik.
//!
//! For a quick run, `SKEP_RELEASES=errors,port` selects groups of `scenarios.rs`, and `SKEP_PEER=no` leaves out Docker.
//! Such a run only prints its results.

mod load;
mod scenarios;
mod stack;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{env, thread};

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use skep_lab::layout::OUTSIDE;
use skep_net_kernel::ns::Namespace;
use skep_tests::{artifact, client, shell_archive};

use self::load::{RATE, TIMEOUT};
use self::scenarios::{GUNICORN, Group, PHP, Scenario};
use self::stack::{Event, Measurement, PROXY_NETWORK};
use crate::report::{Summary, publish, replace_in_readme};
use crate::stage::{Contestant, Engine, command, on_stage_with};

#[derive(Debug, Serialize)]
struct Row {
    scenario: Scenario,
    skep: Measurement,
    swarm: Option<Measurement>,
}

/// Measures all releases, and writes the results into the document and the README.
pub(crate) fn compare() -> Result<()> {
    let selection = env::var("SKEP_RELEASES").ok();
    let with_peer = !env::var("SKEP_PEER").is_ok_and(|value| value == "no");
    let [compared, good] = [scenarios::compared(), scenarios::good()].map(|mut groups| {
        groups.retain(|(name, _)| {
            selection.as_ref().is_none_or(|names| names.split(',').any(|selected| selected == *name))
        });
        groups
    });
    ensure!(compared.len() + good.len() > 0, "SKEP_RELEASES names no group of releases/scenarios.rs");

    let mut rows = measure(Engine::Skep, &[compared.as_slice(), &good].concat())?
        .into_iter()
        .map(|(scenario, skep)| Row { scenario, skep, swarm: None })
        .collect::<Vec<_>>();
    if with_peer && rows.iter().any(|row| row.scenario.compared) {
        match measure(Engine::Docker28, &compared) {
            Ok(measured) => {
                let compared_rows = rows.iter_mut().filter(|row| row.scenario.compared);
                compared_rows.zip(measured).for_each(|(row, (_, swarm))| row.swarm = Some(swarm));
            }
            Err(error) => eprintln!("Docker Swarm with Traefik does not run here: {error:#}"),
        }
    }

    let (compared, good) = rows.split_at(compared.iter().map(|(_, scenarios)| scenarios.len()).sum());
    let releases: usize = good.iter().map(|row| row.scenario.releases).sum();
    let deployed = good.iter().flat_map(|row| &row.skep.events).filter(|(event, _)| *event == Event::Deployed).count();
    let total = format!("Skep deployed {deployed} of {releases} good releases");
    let text = format!(
        "one node, on which Debian's gunicorn, and PHP-FPM behind nginx, run the applications of `tests/releases/` without a health \
         check. Each stack gets {RATE} requests per second over plain HTTP, a tenth of them POST, whether or not earlier ones have an \
         answer. A request has failed unless it gets status 200 within {} s. Times count from the start of the command. Requests \
         are counted until 2 s after the result; for a bad release for at least 15 s, and 45 s if it crashes late. Up to five stacks run \
         at the same time. Skep is the unoptimised binary of the tests, and its stack files have no settings for updates.\n\n\
         Docker 28 has `order: start-first` (`stop-first` with the volume) and `failure_action: rollback`. Traefik reads its \
         tasks every second instead of every 15 s, and sends requests to their addresses (`endpoint_mode: dnsrr`, so that \
         the kernel needs no IPVS). It has no health check and no middleware.\n\n{}\n{total}:\n\n{}",
        TIMEOUT.as_secs(),
        table(compared.chunks(1), true),
        table(good.chunks(1), false),
    );
    if selection.is_some() || !with_peer {
        println!("{text}");
        return Ok(());
    }
    publish("releases", "Bad and good releases", &text, &rows)?;
    let short = table(compared.chunk_by(|a, b| a.scenario.title == b.scenario.title), true);
    replace_in_readme(
        "releases",
        &format!(
            "{short}\n{total}. Some of them need a minute to start, always answer 401 or 503 at `/`, speak only HTTP/2, or\n\
             happen while their database is down.\n"
        ),
    )
}

/// Runs one group after the other. Docker Swarm runs only the scenarios that are compared.
fn measure(engine: Engine, groups: &[Group]) -> Result<Vec<(Scenario, Measurement)>> {
    on_stage_with(artifact, engine, 1, |contestant| {
        let contestant = &*contestant;
        [GUNICORN, PHP].into_iter().try_for_each(|application| import(contestant, application))?;
        if engine != Engine::Skep {
            start_traefik(contestant)?;
        }
        let clients = PathBuf::from(format!("/proc/{}/ns/net", contestant.lab.init(OUTSIDE)?.pid));
        // Threads inherit the namespace.
        Namespace::open(&clients)?.run(|| {
            let measured = groups.iter().map(|group| measure_group(contestant, group));
            Ok(measured.collect::<Result<Vec<_>>>()?.into_iter().flatten().collect())
        })?
    })
}

fn measure_group(contestant: &Contestant, (name, scenarios): &Group) -> Result<Vec<(Scenario, Measurement)>> {
    thread::scope(|scope| {
        let scenarios = scenarios.iter().filter(|scenario| scenario.compared || contestant.engine == Engine::Skep);
        let threads: Vec<_> = scenarios
            .enumerate()
            .map(|(index, scenario)| {
                let name = format!("{name}{index}-{}", scenario.application);
                scope.spawn(move || (*scenario, stack::measure(contestant, scenario, &name)))
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().ok().context("a scenario panicked")).collect()
    })
}

fn installed(name: &str, path: &str) -> Result<String> {
    let directory = client(name).with_context(|| format!("{name} is missing; run: scripts/setup.sh bench"))?;
    Ok(directory.join(path).canonicalize()?.to_string_lossy().into_owned())
}

/// Creates an image of a shell, the packages of an application, and `tests/releases/`.
fn import(contestant: &Contestant, application: &str) -> Result<()> {
    let (shell, root) = (shell_archive()?, installed(&format!("{application}-image"), "root")?);
    let (archive, tests) = (shell.path().to_string_lossy(), env!("CARGO_MANIFEST_DIR"));
    // The workers of PHP-FPM are not root, and a checkout may be private.
    command(&["tar", "--mode=a+rX", "-rf", &archive, "-C", &root, ".", "-C", tests, "releases"])?;
    contestant.ok("n1", &["image", "import", &archive, application]).map(drop)
}

/// Traefik needs only the C library of its image.
fn start_traefik(contestant: &Contestant) -> Result<()> {
    contestant.ok("n1", &["network", "create", "--driver=overlay", "--attachable", PROXY_NETWORK])?;
    let traefik = format!("--volume={}:/traefik", installed("traefik", "bin/traefik")?);
    let socket = format!("--volume={}:/var/run/docker.sock", contestant.socket("n1").display());
    let run = ["run", "--detach", "--network", PROXY_NETWORK, "--publish=80:80", &traefik, &socket, PHP, "/traefik"];
    let flags = [
        "--entrypoints.web.address=:80",
        "--providers.swarm.refreshseconds=1",
        "--providers.providersthrottleduration=0.1s",
        "--global.checknewversion=false",
    ];
    contestant.ok("n1", &[run.as_slice(), &flags].concat()).map(drop)
}

/// Each line sums up some rows with the same title.
fn table<'a>(lines: impl Iterator<Item = &'a [Row]>, with_swarm: bool) -> String {
    let mut text = match with_swarm {
        true => "| release | Skep | failed requests | Docker Swarm with Traefik | failed requests |\n|---|---|---|---|---|\n",
        false => "| release | Skep | failed requests |\n|---|---|---|\n",
    }
    .to_owned();
    for rows in lines {
        let Scenario { title, application, replicas, .. } = rows[0].scenario;
        let variant = if rows.len() == 1 { format!(" ({replicas} × {application})") } else { String::new() };
        text += &format!("| {title}{variant} | {} |", cells(&rows.iter().map(|row| &row.skep).collect::<Vec<_>>()));
        if with_swarm {
            text += &format!(" {} |", cells(&rows.iter().filter_map(|row| row.swarm.as_ref()).collect::<Vec<_>>()));
        }
        text.push('\n');
    }
    text
}

/// Two cells: what happened when, and the failed requests.
fn cells(measurements: &[&Measurement]) -> String {
    if measurements.is_empty() {
        return "not measured | ".to_owned();
    }
    let mut times: BTreeMap<Event, Vec<f64>> = BTreeMap::new();
    for (event, seconds) in measurements.iter().flat_map(|measurement| &measurement.events) {
        times.entry(*event).or_default().push(seconds.round());
    }
    let is_single = times.values().all(|seconds| seconds.len() == 1) && measurements.len() == 1;
    let describe = |(event, seconds): (&Event, &Vec<f64>)| {
        let what = match event {
            Event::Deployed => "deployed",
            Event::RolledBack => "rolled back",
            Event::Failed => "failed",
            Event::CauseShown => "cause shown",
            Event::ConditionShown => "named by `skep status`",
            Event::RolledBackLater => "then rolled back",
        };
        let Summary { least, most, .. } = Summary::of(seconds);
        let count = if is_single { String::new() } else { format!("{} × ", seconds.len()) };
        let range = if least < most { format!("{least} to {most}") } else { most.to_string() };
        format!("{count}{what} after {range} s")
    };
    let mut parts: Vec<String> = times.iter().map(describe).collect();
    let incomplete = measurements.iter().filter(|measurement| measurement.error.is_some()).count();
    parts.extend((incomplete > 0).then(|| format!("{incomplete} × **not completed**")));
    let failed: u32 = measurements.iter().flat_map(|measurement| measurement.requests.failed.values()).sum();
    let sent: u32 = measurements.iter().map(|measurement| measurement.requests.sent).sum();
    format!("{} | {failed} of {sent}", parts.join("; "))
}
