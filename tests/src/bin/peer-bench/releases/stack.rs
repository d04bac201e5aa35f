//! Runs one scenario as a stack of Skep or Docker Swarm, and records what happens to its releases.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, bail, ensure};
use serde::Serialize;
use serde_json::{Value, json};
use skep_tests::retry;
use skep_tests::status::{Finding, findings};
use tempfile::NamedTempFile;

use super::load::{self, Requests};
use super::scenarios::{Api, Change, Clients, Scenario};
use super::site::Site;
use super::{browser, compose};
use crate::WAIT_TIMEOUT;
use crate::stage::{Contestant, Engine};

/// Several stacks poll at the same time, on the CPUs that are measured.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Requests go on for this long after a result, because old tasks may stop after it.
const AFTER_RESULT: Duration = Duration::from_secs(2);
/// How long the routers may take to serve a deployed version.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Each release has one of the first three.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) enum Event {
    Deployed,
    RolledBack,
    Failed,
    CauseShown,
    CauseMissing,
    DeployedWithFlag,
    ConditionShown,
    RouteShown,
    RouteMissing,
    RolledBackLater,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Measurement {
    /// Each with the seconds since the start of its release.
    pub(super) events: Vec<(Event, f64)>,
    pub(super) requests: Requests,
    /// For each command that has printed it, the number of routes that were compared.
    pub(super) routes_compared: Vec<u32>,
    /// What else the commands and the status have shown.
    pub(super) remarks: Vec<String>,
    /// Why the scenario could not be completed.
    pub(super) error: Option<String>,
}

struct Stack<'a> {
    contestant: &'a Contestant,
    scenario: &'a Scenario,
    name: String,
    /// The service that the releases change.
    service: String,
    file: NamedTempFile,
}

/// What a command has printed.
struct Output {
    status: Option<i32>,
    /// Each with the seconds since the start of the command.
    lines: Vec<(f64, String)>,
}

/// Call it in the network namespace of the clients. `name` has to be new: the volume of a stack stays.
pub(super) fn measure(contestant: &Contestant, scenario: &Scenario, name: &str) -> Measurement {
    let mut measurement = Measurement::default();
    let result = NamedTempFile::new().map_err(Into::into).and_then(|file| {
        let service = format!("{name}_{}", if scenario.api == Some(Api::Released) { "api" } else { "web" });
        let stack = Stack { contestant, scenario, name: name.to_owned(), service, file };
        let result = stack.run(&mut measurement);
        if let Err(error) = contestant.ok("n1", &["stack", "rm", name]) {
            eprintln!("stack {name} was not removed: {error:#}");
        }
        result
    });
    measurement.error = result.err().map(|error| format!("{error:#}"));
    eprintln!("{}, {name}: {measurement:.1?}", contestant.engine);
    measurement
}

impl Stack<'_> {
    fn is_skep(&self) -> bool {
        self.contestant.engine == Engine::Skep
    }

    fn uses_docker_client(&self) -> bool {
        !self.is_skep() || matches!(self.scenario.change, Change::DockerServiceUpdate | Change::DockerStackDeploy)
    }

    fn run(&self, measurement: &mut Measurement) -> Result<()> {
        let site = Site::new(&self.contestant.lab, compose::host(&self.name))?;
        ensure!(self.execute(self.deploy_command(0)?)?.status == Some(0), "the first deployment failed");
        self.await_replicas(&site)?;
        if self.scenario.mode == "database" {
            self.contestant.ok("n1", &["service", "scale", &format!("{}_db=0", self.name)])?;
        }
        let releases = || (1..=self.scenario.releases).try_for_each(|version| self.release(version, measurement));
        let (result, requests) = self.with_clients(&site, releases)?;
        measurement.requests = requests;
        result?;
        if self.scenario.change == Change::DeployAndOverrule {
            self.overrule(&site, measurement)?;
        }
        Ok(())
    }

    /// Waits until each router answers, and each replica has answered. `/page` is the name of the container.
    fn await_replicas(&self, site: &Site) -> Result<()> {
        let mut containers = BTreeSet::new();
        retry(READY_TIMEOUT, POLL_INTERVAL, "answers of all replicas", || {
            for number in 0..self.scenario.replicas * site.routers.len() {
                containers.insert(site.client(number).without_cookies().expect(200, "GET", "/page")?);
            }
            ensure!(containers.len() >= self.scenario.replicas, "only {containers:?} answer");
            Ok(())
        })
    }

    fn with_clients<T>(&self, site: &Site, work: impl FnOnce() -> T) -> Result<(T, Requests)> {
        match self.scenario.clients {
            Clients::Http(traffic) => load::during(site, traffic, self.scenario.attack, work),
            Clients::Chromium => browser::during(site, work),
        }
    }

    fn release(&self, version: usize, measurement: &mut Measurement) -> Result<()> {
        let begun = Instant::now();
        let output = self.execute(self.release_command(version)?)?;
        let result = self.result(&output, version)?;
        measurement.events.push((result, begun.elapsed().as_secs_f64()));
        measurement.routes_compared.extend(output.routes_compared());
        if self.is_skep() {
            measurement.events.extend(output.cause_event(self.scenario.cause));
        }
        if let Some(status) = output.status.filter(|_| self.is_skep() && self.uses_docker_client()) {
            measurement.remarks.push(format!("`docker` exited with {status}"));
        }

        let end = Duration::from_secs(self.scenario.observed_seconds).max(begun.elapsed() + AFTER_RESULT);
        if result == Event::Deployed && self.is_skep() {
            return self.observe(version, begun, end, measurement);
        }
        thread::sleep(end.saturating_sub(begun.elapsed()));
        Ok(())
    }

    /// Only Skep's client tells the result by its exit status.
    fn result(&self, output: &Output, version: usize) -> Result<Event> {
        Ok(match output.status {
            _ if self.uses_docker_client() => self.await_update(version)?,
            Some(0) => Event::Deployed,
            Some(2) => Event::RolledBack,
            _ => Event::Failed,
        })
    }

    /// Records what Skep does about a version that it has deployed, until `end` after `begun`.
    fn observe(&self, version: usize, begun: Instant, end: Duration, measurement: &mut Measurement) -> Result<()> {
        let mut seen = BTreeSet::new();
        while begun.elapsed() < end {
            let new = self.late_events(version)?.into_iter().filter(|event| seen.insert(*event));
            measurement.events.extend(new.map(|event| (event, begun.elapsed().as_secs_f64())));
            thread::sleep(POLL_INTERVAL);
        }
        if self.scenario.failing_route.is_some() && !seen.contains(&Event::RouteShown) {
            measurement.events.push((Event::RouteMissing, end.as_secs_f64()));
        }
        Ok(())
    }

    /// Deploys the refused maintenance page with the flag. Its 503 is intended, so these requests are not counted.
    fn overrule(&self, site: &Site, measurement: &mut Measurement) -> Result<()> {
        let mut command = self.deploy_command(self.scenario.releases)?;
        command.arg("--no-verify");
        let deploy = || {
            let begun = Instant::now();
            self.execute(command).map(|output| (output, begun.elapsed()))
        };
        let (output, elapsed) = self.with_clients(site, deploy)?.0?;
        ensure!(output.status == Some(0), "the deployment with --no-verify failed");
        retry(READY_TIMEOUT, POLL_INTERVAL, "the maintenance page at each router", || {
            for number in 0..site.routers.len() {
                let page = site.client(number).expect(503, "GET", "/")?;
                ensure!(page.contains("maintenance"), "the page is {page:?}");
            }
            Ok(())
        })?;
        measurement.events.push((Event::DeployedWithFlag, elapsed.as_secs_f64()));
        Ok(())
    }

    fn client(&self) -> Command {
        match self.uses_docker_client() {
            true => self.contestant.docker_client("n1", WAIT_TIMEOUT),
            false => self.contestant.client("n1", WAIT_TIMEOUT),
        }
    }

    /// Writes the stack file of a version, and returns the command that deploys it.
    fn deploy_command(&self, version: usize) -> Result<Command> {
        fs::write(&self.file, compose::file(self.scenario, self.contestant.engine, &self.name, version).to_string())?;
        let mut command = self.client();
        command.args(["stack", "deploy", "--resolve-image=never", "--compose-file"]).arg(self.file.path());
        command.arg(&self.name);
        Ok(command)
    }

    fn update_command(&self, flags: &[&str]) -> Command {
        let mut command = self.client();
        command.args(["service", "update"]).args(flags).arg(&self.service);
        command
    }

    fn release_command(&self, version: usize) -> Result<Command> {
        Ok(match self.scenario.change {
            Change::Deploy | Change::DeployAndOverrule | Change::DockerStackDeploy => self.deploy_command(version)?,
            Change::DeployWithLateRollback => {
                let mut command = self.deploy_command(version)?;
                command.args(["--on-late-failure", "rollback"]);
                command
            }
            Change::Restart if self.is_skep() => self.update_command(&["--force"]),
            Change::Restart => self.update_command(&["--force", "--detach"]),
            Change::DockerServiceUpdate => {
                let (mode, version) = (format!("MODE={}", self.scenario.mode), format!("VERSION={version}"));
                self.update_command(&["--quiet", "--env-add", &mode, "--env-add", &version])
            }
        })
    }

    /// Runs a command to its end, and prints its output with times, which explain a slow or failed release.
    fn execute(&self, mut command: Command) -> Result<Output> {
        let (begun, (reader, writer)) = (Instant::now(), std::io::pipe()?);
        let mut child = command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer).spawn()?;
        // It holds the writing ends of the pipe.
        drop(command);
        let lines = BufReader::new(reader).lines().map_while(Result::ok);
        let lines: Vec<(f64, String)> = lines.map(|line| (begun.elapsed().as_secs_f64(), line)).collect();
        let status = child.wait()?;
        let timeline: Vec<String> = lines.iter().map(|(at, line)| format!("{at:6.1} s  {line}")).collect();
        eprintln!("{}: {status}\n{}", self.name, timeline.join("\n"));
        Ok(Output { status: status.code(), lines })
    }

    fn inspect(&self) -> Result<Value> {
        self.contestant.get("n1", &format!("/services/{}", self.service))
    }

    /// Whether the specification of the service has returned from this version to an earlier one.
    fn is_undone(&self, version: usize) -> Result<bool> {
        let service = self.inspect()?;
        let variables = service["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"].as_array().context("no variables")?;
        Ok(self.scenario.change != Change::Restart && !variables.contains(&json!(format!("VERSION={version}"))))
    }

    /// The result of the first update of the service.
    fn await_update(&self, version: usize) -> Result<Event> {
        retry(WAIT_TIMEOUT, POLL_INTERVAL, "the end of the update", || {
            match self.inspect()?["UpdateStatus"]["State"].as_str() {
                // Docker also reports some rollbacks as "completed".
                Some("completed" | "rollback_completed") if self.is_undone(version)? => Ok(Event::RolledBack),
                Some("completed") => Ok(Event::Deployed),
                Some("paused" | "rollback_paused") => Ok(Event::Failed),
                state => bail!("its state is {state:?}"),
            }
        })
    }

    /// What Skep has done so far about a version that it has deployed.
    fn late_events(&self, version: usize) -> Result<Vec<Event>> {
        let mut conditions = findings(&self.contestant.lab, "n1")?;
        conditions.retain(|finding| [&self.name, &self.service].contains(&&finding.object));
        let events = [
            (conditions.iter().any(|finding| finding.kind == "revision-failed"), Event::ConditionShown),
            (conditions.iter().any(|finding| self.names_failing_route(finding)), Event::RouteShown),
            (self.is_undone(version)?, Event::RolledBackLater),
        ];
        Ok(events.into_iter().filter_map(|(has_happened, event)| has_happened.then_some(event)).collect())
    }

    fn names_failing_route(&self, finding: &Finding) -> bool {
        // The first deployment is revision 1.
        let revision = format!("revision {}", 1 + self.scenario.releases);
        let names_route = self.scenario.failing_route.is_some_and(|route| finding.message.contains(route));
        names_route && finding.message.contains(&revision)
    }
}

impl Output {
    /// When the last of these texts was printed, or that one is missing. `None` if there are none.
    fn cause_event(&self, texts: &[&str]) -> Option<(Event, f64)> {
        let printed_at = |text: &&str| self.lines.iter().find(|(_, line)| line.contains(text)).map(|(at, _)| *at);
        match texts.iter().map(printed_at).collect::<Option<Vec<f64>>>() {
            Some(times) => times.into_iter().reduce(f64::max).map(|at| (Event::CauseShown, at)),
            None => Some((Event::CauseMissing, self.lines.last().map_or(0.0, |(at, _)| *at))),
        }
    }

    /// The highest number in a text such as "14 routes compared".
    fn routes_compared(&self) -> Option<u32> {
        let count = |line: &str| {
            let (before, _) = line.split_once(" routes compared").or_else(|| line.split_once(" route compared"))?;
            before.rsplit(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
        };
        self.lines.iter().filter_map(|(_, line)| count(line)).max()
    }
}
