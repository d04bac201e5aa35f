//! Deploys bad and good releases while clients send requests, with Skep and with Docker Swarm behind Traefik.
//!
//! For a quick run, `SKEP_RELEASES=errors,port` selects groups of `scenarios.rs`, and `SKEP_PEER=no` leaves out Docker.
//! Such a run only prints its results.

mod browser;
mod compose;
mod images;
mod load;
mod scenarios;
mod site;
mod stack;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{env, thread};

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use skep_lab::layout::OUTSIDE;
use skep_net_kernel::ns::Namespace;
use skep_tests::artifact;

use self::compose::PROXY_NETWORK;
use self::images::{PHP_IMAGE, installed};
use self::load::{LOW_RATE, RATE, WARM_UP};
use self::scenarios::{Group, Scenario};
use self::site::{CLIENTS, TIMEOUT};
use self::stack::{Event, Measurement};
use crate::report::{Summary, publish, replace_in_readme};
use crate::stage::{Contestant, Engine, on_stage_with};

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
    let [compared, good] = [scenarios::main_table(), scenarios::good()].map(|mut groups| {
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
    let tables = [table(compared.chunks(1), true), table(good.chunks(1), false)];
    let text = format!("{}\n\n{}\n{total}:\n\n{}", method(), tables[0], tables[1]);
    if selection.is_some() || !with_peer {
        println!("{text}");
        return Ok(());
    }
    publish("releases", "Bad and good releases", &text, &rows)?;
    let short = table(compared.chunk_by(|a, b| a.scenario.title == b.scenario.title), true);
    replace_in_readme(
        "releases",
        &format!(
            "{short}\n{total}. Some of them rename routes, have one-time links or OAuth callbacks, run under a\n\
             scanner, need a minute to start, always answer 401 or 503 at `/`, speak only HTTP/2, or happen while\n\
             their database is down.\n"
        ),
    )
}

/// How the results were measured.
fn method() -> String {
    let (timeout, warm_up) = (TIMEOUT.as_secs(), WARM_UP.as_secs());
    format!(
        "three nodes run the applications of `tests/releases/` without a health check: a page with Debian's gunicorn \
         (*gunicorn*) and with PHP-FPM behind nginx (*php*), several routes with gunicorn (*shop*), and a Vite build \
         with nginx (*vite*). Skep is the unoptimised binary of the tests, and its stack files have no settings for \
         updates. Up to five stacks run at the same time.\n\n\
         Each stack gets {RATE} requests per second over plain HTTP, whether or not earlier ones have an answer. They \
         come from {CLIENTS} client addresses and go through the three routers in turn. For *gunicorn* and *php*, a \
         tenth of them is POST. The rows with `limit_req`, renamed pages, one-time links and callbacks get \
         {LOW_RATE} visits per second. In the rows with a hashed script, six Chromium clients without a cache and with \
         100 ms of latency each load the page once a second, and a page load counts as one request.\n\n\
         A request has failed unless it gets status 200 (a callback: its redirect) within {timeout} s. Times count \
         from the start of the command. Requests are counted from at least {warm_up} s before it until 2 s after the \
         result; for a bad release for at least 15 s, and 45 s if it crashes late. The requests of an anonymous \
         attacker are not counted, nor those after `--no-verify`. \"Cause shown\" means that the command printed the \
         port, or the request with its status and the application's error if there is one; for the maintenance page, \
         the status and the flag. The rows with `docker` use Debian's client with Skep.\n\n\
         Docker Swarm runs on **one** node, and only the rows with *gunicorn* and *php*; the others say \"not \
         measured\". Docker 28 has `order: start-first` (`stop-first` with the volume) and `failure_action: rollback`. \
         Traefik reads its tasks every second instead of every 15 s, and sends requests to their addresses \
         (`endpoint_mode: dnsrr`, so that the kernel needs no IPVS). It has no health check and no middleware."
    )
}

/// Runs one group after the other. Docker Swarm runs only the scenarios that are compared.
fn measure(engine: Engine, groups: &[Group]) -> Result<Vec<(Scenario, Measurement)>> {
    let nodes = if engine == Engine::Skep { 3 } else { 1 };
    on_stage_with(artifact, engine, nodes, |contestant| {
        let contestant = &*contestant;
        images::import_all(contestant)?;
        site::add_client_addresses(&contestant.lab)?;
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
                let name = format!("{name}{index}-{}{}", scenario.application.name(), scenario.replicas);
                scope.spawn(move || (*scenario, stack::measure(contestant, scenario, &name)))
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().ok().context("a scenario panicked")).collect()
    })
}

/// Traefik needs only the C library of its image.
fn start_traefik(contestant: &Contestant) -> Result<()> {
    contestant.ok("n1", &["network", "create", "--driver=overlay", "--attachable", PROXY_NETWORK])?;
    let traefik = format!("--volume={}:/traefik", installed("traefik", "bin/traefik")?);
    let socket = format!("--volume={}:/var/run/docker.sock", contestant.socket("n1").display());
    let run =
        ["run", "--detach", "--network", PROXY_NETWORK, "--publish=80:80", &traefik, &socket, PHP_IMAGE, "/traefik"];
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
        true => {
            "| release | Skep | failed requests | Docker Swarm with Traefik | failed requests |\n\
             |---|---|---|---|---|\n"
        }
        false => "| release | Skep | failed requests |\n|---|---|---|\n",
    }
    .to_owned();
    for rows in lines {
        let Scenario { title, application, replicas, .. } = rows[0].scenario;
        let variant = if rows.len() == 1 { format!(" ({replicas} × {})", application.name()) } else { String::new() };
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
    format!("{} | {}", describe_results(measurements), describe_requests(measurements))
}

fn describe_results(measurements: &[&Measurement]) -> String {
    let mut times: BTreeMap<Event, Vec<f64>> = BTreeMap::new();
    for (event, seconds) in measurements.iter().flat_map(|measurement| &measurement.events) {
        times.entry(*event).or_default().push(seconds.round());
    }
    let is_single = times.values().all(|seconds| seconds.len() == 1) && measurements.len() == 1;
    let describe = |(event, seconds): (&Event, &Vec<f64>)| {
        let count = if is_single { String::new() } else { format!("{} × ", seconds.len()) };
        format!("{count}{} after {} s", describe_event(*event), range(seconds))
    };
    let mut parts: Vec<String> = times.iter().map(describe).collect();
    parts.extend(measurements.iter().flat_map(|measurement| measurement.remarks.clone()));
    let routes = measurements.iter().flat_map(|measurement| &measurement.routes_compared);
    let routes: Vec<f64> = routes.map(|count| f64::from(*count)).collect();
    // Most applications have one page, which says nothing.
    if routes.iter().any(|count| *count > 1.0) {
        parts.push(format!("{} routes compared", range(&routes)));
    }
    let incomplete = measurements.iter().filter(|measurement| measurement.error.is_some()).count();
    parts.extend((incomplete > 0).then(|| format!("{incomplete} × **not completed**")));
    parts.join("; ")
}

fn describe_event(event: Event) -> &'static str {
    match event {
        Event::Deployed => "deployed",
        Event::RolledBack => "rolled back",
        Event::Failed => "failed",
        Event::CauseShown => "cause shown",
        Event::CauseMissing => "**cause not shown**",
        Event::DeployedWithFlag => "with `--no-verify`, deployed",
        Event::ConditionShown => "named by `skep status`",
        Event::RouteShown => "route and revision named by `skep status`",
        Event::RouteMissing => "**route and revision not named**",
        Event::RolledBackLater => "then rolled back",
    }
}

fn range(values: &[f64]) -> String {
    let Summary { least, most, .. } = Summary::of(values);
    if least < most { format!("{least} to {most}") } else { most.to_string() }
}

/// Only the line of a single row has room for remarks.
fn describe_requests(measurements: &[&Measurement]) -> String {
    let failed: u32 = measurements.iter().flat_map(|measurement| measurement.requests.failed.values()).sum();
    let sent: u32 = measurements.iter().map(|measurement| measurement.requests.sent).sum();
    let mut parts = vec![format!("{failed} of {sent}")];
    if let [measurement] = measurements {
        parts.extend(measurement.requests.remarks.iter().cloned());
    }
    parts.join("; ")
}
