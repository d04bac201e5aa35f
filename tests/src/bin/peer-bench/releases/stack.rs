//! Runs one scenario as a stack of Skep or Docker Swarm, and records what happens to its releases.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, bail, ensure};
use serde::Serialize;
use serde_json::{Value, json};
use skep_tests::retry;
use skep_tests::status::findings;
use tempfile::NamedTempFile;

use super::load::{Requests, Site};
use super::scenarios::{Change, PHP, Scenario};
use crate::WAIT_TIMEOUT;
use crate::stage::{Contestant, Engine};

/// The network of Traefik and its services.
pub(super) const PROXY_NETWORK: &str = "proxy";
/// What Skep has to print for the wrong port.
const CAUSE: &str = "listens on 8080, not 8000";
/// Several stacks poll at the same time, on the CPUs that are measured.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Requests go on for this long after a result, because old tasks may stop after it.
const AFTER_RESULT: Duration = Duration::from_secs(2);

/// Each release has one of the first three.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) enum Event {
    Deployed,
    RolledBack,
    Failed,
    CauseShown,
    ConditionShown,
    RolledBackLater,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Measurement {
    /// Each with the seconds since the start of its release.
    pub(super) events: Vec<(Event, f64)>,
    pub(super) requests: Requests,
    /// Why the scenario could not be completed.
    pub(super) error: Option<String>,
}

struct Stack<'a> {
    contestant: &'a Contestant,
    scenario: &'a Scenario,
    name: String,
    service: String,
    file: NamedTempFile,
}

/// Call it in the network namespace of the clients. `name` has to be new: the volume of a stack stays.
pub(super) fn measure(contestant: &Contestant, scenario: &Scenario, name: &str) -> Measurement {
    let mut measurement = Measurement::default();
    let result = NamedTempFile::new().map_err(Into::into).and_then(|file| {
        let stack = Stack { contestant, scenario, name: name.to_owned(), service: format!("{name}_web"), file };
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

    fn run(&self, measurement: &mut Measurement) -> Result<()> {
        let proxy = format!("{}:80", self.contestant.lab.address("n1")?).parse()?;
        let site = Site { proxy, host: format!("{}.test", self.name) };
        ensure!(self.apply(0, &mut Vec::new())? == Some(0), "the first deployment failed");
        let mut containers = BTreeSet::new();
        retry(Duration::from_secs(60), POLL_INTERVAL, "answers of all replicas", || {
            for _ in 0..self.scenario.replicas {
                containers.insert(site.request("GET")?);
            }
            ensure!(containers.len() >= self.scenario.replicas, "only {containers:?} answer");
            Ok(())
        })?;
        if self.scenario.mode == "database" {
            self.contestant.ok("n1", &["service", "scale", &format!("{}_db=0", self.name)])?;
        }
        let releases =
            || (1..=self.scenario.releases).try_for_each(|number| self.release(number, &mut measurement.events));
        let (result, requests) = site.visit_during(releases);
        measurement.requests = requests;
        result
    }

    fn release(&self, version: usize, events: &mut Vec<(Event, f64)>) -> Result<()> {
        let begun = Instant::now();
        let result = match self.apply(version, events)? {
            Some(0) if self.is_skep() => Event::Deployed,
            Some(0) => self.await_swarm(version)?,
            Some(2) => Event::RolledBack,
            _ => Event::Failed,
        };
        events.push((result, begun.elapsed().as_secs_f64()));

        let end = Duration::from_secs(self.scenario.observed_seconds).max(begun.elapsed() + AFTER_RESULT);
        let mut later = BTreeSet::new();
        while begun.elapsed() < end {
            if result == Event::Deployed && self.is_skep() {
                let new = self.late_events(version)?.into_iter().filter(|event| later.insert(*event));
                events.extend(new.map(|event| (event, begun.elapsed().as_secs_f64())));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Runs the command of a version, and returns its exit status. Only Skep's command waits for the result.
    fn apply(&self, version: usize, events: &mut Vec<(Event, f64)>) -> Result<Option<i32>> {
        fs::write(&self.file, self.compose_file(version).to_string())?;
        let file = self.file.path().to_string_lossy();
        let deploy = ["stack", "deploy", "--resolve-image=never", "--compose-file", &file, &self.name];
        let mut command = self.contestant.client("n1", WAIT_TIMEOUT);
        match if version == 0 { Change::Deploy } else { self.scenario.change } {
            Change::Deploy => command.args(deploy),
            Change::DeployWithLateRollback => command.args(deploy).args(["--on-late-failure", "rollback"]),
            Change::Restart if self.is_skep() => command.args(["service", "update", "--force", &self.service]),
            Change::Restart => command.args(["service", "update", "--force", "--detach", &self.service]),
        };
        let (begun, (reader, writer)) = (Instant::now(), std::io::pipe()?);
        let mut child = command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer).spawn()?;
        // It holds the writing ends of the pipe.
        drop(command);
        let lines = BufReader::new(reader).lines().map_while(Result::ok);
        let lines: Vec<(f64, String)> = lines.map(|line| (begun.elapsed().as_secs_f64(), line)).collect();
        events.extend(lines.iter().find(|(_, line)| line.contains(CAUSE)).map(|(at, _)| (Event::CauseShown, *at)));
        let status = child.wait()?;
        if !status.success() {
            let output: Vec<String> = lines.iter().map(|(at, line)| format!("{at:6.1} s  {line}")).collect();
            eprintln!("{}, version {version}: {status}\n{}", self.name, output.join("\n"));
        }
        Ok(status.code())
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

    /// The result of the first update of Docker's service.
    fn await_swarm(&self, version: usize) -> Result<Event> {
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
        let conditions = findings(&self.contestant.lab, "n1")?;
        let objects = [&self.name, &self.service];
        let is_shown =
            conditions.iter().any(|finding| finding.kind == "revision-failed" && objects.contains(&&finding.object));
        let events = [(is_shown, Event::ConditionShown), (self.is_undone(version)?, Event::RolledBackLater)];
        Ok(events.into_iter().filter_map(|(has_happened, event)| has_happened.then_some(event)).collect())
    }

    /// Version 0 is the first deployment.
    fn compose_file(&self, version: usize) -> Value {
        let Scenario { application, replicas, first_mode, mode, .. } = *self.scenario;
        let (name, mode) = (&self.name, if version == 0 { first_mode } else { mode });
        let mut file = json!({"version": "3.8"});
        let mut web = json!({
            "image": application,
            "command": ["/releases/start", application],
            "environment": {"MODE": mode, "VERSION": version.to_string()},
            // With these signals, the servers finish their requests.
            "stop_signal": if application == PHP { "SIGQUIT" } else { "SIGTERM" },
            "deploy": {"replicas": replicas, "resources": {"limits": {"memory": "64M"}}},
        });
        if mode == "sqlite" {
            web["volumes"] = json!(["data:/data"]);
            file["volumes"] = json!({"data": {}});
        }
        if mode == "database" {
            let deploy = json!({"replicas": usize::from(version == 0)});
            file["services"]["db"] =
                json!({"image": application, "command": "httpd -f -p 5432", "init": true, "deploy": deploy});
        }
        if self.is_skep() {
            web["deploy"]["labels"] = json!({
                "skep.http": format!("{name}.test"),
                "skep.http.port": "8000",
                "skep.http.tls": "false",
                "skep.http.h2c": (mode == "grpc").to_string(),
            });
        } else {
            let order = if mode == "sqlite" { "stop-first" } else { "start-first" };
            web["deploy"]["labels"] = json!([
                format!("traefik.http.routers.{name}.rule=Host(`{name}.test`)"),
                format!("traefik.http.services.{name}.loadbalancer.server.port=8000"),
            ]);
            web["deploy"]["update_config"] = json!({"order": order, "failure_action": "rollback"});
            web["deploy"]["rollback_config"] = json!({"order": order});
            // A virtual address needs IPVS, which not every kernel has. Traefik uses the addresses of tasks anyway.
            web["deploy"]["endpoint_mode"] = json!("dnsrr");
            web["networks"] = json!([PROXY_NETWORK]);
            file["networks"][PROXY_NETWORK] = json!({"external": true});
        }
        file["services"]["web"] = web;
        file
    }
}
