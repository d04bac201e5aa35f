//! Runs the same sequences of updates with Skep and with Docker's own engine, and compares what clients observe.
//! `SKEP_SEED` chooses other sequences.
//!
//! Skep is observed as soon as the `docker` command returns. Docker is observed when it has settled: on a busy machine
//! it loses the race with its own command, which a test must not depend on.

use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use skep_lab::Stage;
use skep_tests::peer::Peer;
use skep_tests::{Cluster, eventually, shell_archive};

use super::observation::{Observation, ObservedService};
use super::scenario::{self, FailureAction, Scenario, Step};
use crate::engine::compatibility::{has_peer, run};

#[test]
#[ignore = "long: make test-full"]
fn clients_observe_the_same_updates_as_with_dockers_own_engine() -> Result<()> {
    if !has_peer() {
        return Ok(());
    }
    let seed = std::env::var("SKEP_SEED").map_or(Ok(1), |seed| seed.parse())?;
    let scenarios = scenario::generate(seed);
    let cluster = Cluster::staged("updates", 2, 1, Stage::Daemons)?;
    let peer = Peer::start_with(&cluster.lab, cluster.name(), &[])?;
    let (skep, docker) = (cluster.lab.socket("n2"), peer.socket());
    let steps = scenarios.iter().map(|scenario| scenario.steps.len()).max().unwrap_or_default();
    prepare(&skep, steps)?;
    prepare(&docker, steps)?;
    let differences = in_parallel(scenarios.iter().enumerate(), |(number, scenario)| {
        compare(&skep, &docker, &format!("service-{number}"), scenario).with_context(|| format!("{scenario:?}"))
    })?;
    let differences = differences.concat();
    ensure!(differences.is_empty(), "seed {seed} has {} differences:\n{}", differences.len(), differences.join("\n"));
    drop(peer);
    cluster.down()
}

/// Creates a swarm, and the images for this number of steps.
fn prepare(socket: &Path, steps: usize) -> Result<()> {
    let archive = shell_archive()?;
    let import = format!("docker import {} busybox", archive.path().display());
    let tags = (0..steps).map(|number| format!("docker tag busybox {}", scenario::image(number)));
    for command in [import, "docker swarm init --advertise-addr eth0".to_owned()].into_iter().chain(tags) {
        let (output, code) = run(socket, &command)?;
        ensure!(code == Some(0), "{command}: {output}");
    }
    Ok(())
}

/// Runs a scenario with both engines. Returns the differences.
fn compare(skep: &Path, docker: &Path, name: &str, scenario: &Scenario) -> Result<Vec<String>> {
    let engines = [(Engine::Skep, skep), (Engine::Docker, docker)];
    let outcomes = in_parallel(engines.into_iter(), |(engine, socket)| {
        replay(engine, socket, name, scenario).with_context(|| format!("{engine:?}"))
    })?;
    let pairs = outcomes[0].iter().zip(&outcomes[1]).enumerate();
    let differences = pairs.filter(|(_, (found, expected))| found != expected).map(|(number, (found, expected))| {
        let Scenario { options, steps } = scenario;
        format!("{options}, {:?}\n  docker: {expected:?}\n  skep:   {found:?}", &steps[..=number])
    });
    Ok(differences.collect())
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Engine {
    Skep,
    Docker,
}

#[derive(Debug, PartialEq)]
struct Outcome {
    has_succeeded: bool,
    seen: Observation,
}

/// The outcome of each step.
fn replay(engine: Engine, socket: &Path, name: &str, scenario: &Scenario) -> Result<Vec<Outcome>> {
    let mut service = ObservedService::create(socket, name, &scenario.options)?;
    let mut outcomes = Vec::new();
    for (number, step) in scenario.steps.iter().copied().enumerate() {
        let has_succeeded = service.run(&step.command(number))?;
        if engine == Engine::Docker || step == Step::Detached {
            eventually(&format!("the end of step {number}"), || require_settled(&service, step))?;
        }
        let mut seen = service.observe()?;
        normalize(engine, step, &mut seen);
        outcomes.push(Outcome { has_succeeded, seen });
    }
    service.update(&service.inspect()?).context("the version that was just read was refused")?;
    ensure!(service.run("rm")?, "the service was not removed");
    Ok(outcomes)
}

/// Whether the tasks stay as they are after a step. Otherwise their states depend on the moment.
fn has_stable_tasks(step: Step) -> bool {
    !matches!(step, Step::Detached | Step::Break(FailureAction::Pause | FailureAction::Continue))
}

/// Fails while the engine has not done what a step waits for.
fn require_settled(service: &ObservedService, step: Step) -> Result<()> {
    let (status, tasks) = (&service.inspect()?["UpdateStatus"], service.tasks()?);
    let is_rolling_out = status["State"] == "updating" || status["State"] == "rollback_started";
    ensure!(is_rolling_out == (step == Step::Detached), "{status}");
    ensure!(!has_stable_tasks(step) || tasks.iter().all(|task| task == "running, should be running"), "{tasks:?}");
    Ok(())
}

fn normalize(engine: Engine, step: Step, seen: &mut Observation) {
    if !has_stable_tasks(step) {
        seen.tasks.clear();
    }
    match engine {
        Engine::Skep => undo_intended_differences(step, seen),
        Engine::Docker => {
            remove_repeated_writes(&mut seen.events);
            undo_late_completion(seen);
            // After the rollback of a start-first update, Docker sometimes keeps two tasks in a slot.
            seen.tasks.truncate(seen.replicas);
        }
    }
}

/// Docker sometimes stores a service again without a visible change. Only the first event can be that of the request.
fn remove_repeated_writes(events: &mut Vec<String>) {
    let later = events.split_off(events.len().min(1));
    events.extend(later.into_iter().filter(|attributes| !attributes.is_empty()));
}

/// Docker sometimes completes an update after it has rolled it back, and overwrites the result.
fn undo_late_completion(seen: &mut Observation) {
    let late = "updatestate.new=completed updatestate.old=rollback_completed";
    let is_overwritten = seen.events.last().is_some_and(|attributes| attributes == late);
    seen.events.retain(|attributes| attributes != late);
    if let Some(status) = seen.status.as_mut().filter(|_| is_overwritten) {
        (status.state, status.message) = ("rollback_completed".to_owned(), "rollback completed".to_owned());
    }
}

/// Gives an observation of Skep the values of Docker where `docs/compatibility.md` says that they differ.
fn undo_intended_differences(step: Step, seen: &mut Observation) {
    // The result stays, because `skep service history` shows it for the current revision.
    if step == Step::Repeat && seen.state() == Some("completed") {
        seen.status = None;
    }
    // Docker does not say that the tasks of a completed update have failed.
    if step == Step::Break(FailureAction::Continue)
        && let Some(status) = &mut seen.status
        && let Some((outcome, _failures)) = status.message.split_once(", but ")
    {
        status.message = outcome.to_owned();
    }
}

fn in_parallel<I: Send, T: Send>(
    inputs: impl Iterator<Item = I>,
    work: impl Fn(I) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = inputs.map(|input| scope.spawn(|| work(input))).collect();
        threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?).collect()
    })
}
