//! Runs `docker service` commands with an engine, and reads what its API says afterwards.

use std::collections::BTreeSet;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use regex_lite::Regex;
use serde_json::{Value, json};
use skep_tests::{DEADLINE, request};

use super::events::UpdateEvents;
use crate::engine::compatibility;

/// The command of the tasks. It fails if the variable `FAIL` is set, but not at once: with start-first, Docker then
/// misses the failure, or reports a second result.
const SCRIPT: &str = r#"trap "exit 0" TERM; [ -z "$FAIL" ] || { sleep 2; exit 1; }; sleep 1000 & wait"#;
/// Short periods, so that a step takes a few seconds.
const TIMING: &str = "--update-monitor 2s --rollback-monitor 2s --restart-delay 1s";
/// The states of tasks that have ended. Each engine removes these tasks at its own pace.
const ENDED: [&str; 4] = ["complete", "shutdown", "failed", "rejected"];

/// What a client sees of a service. It has no ids and no times, so those of two engines can be compared.
#[derive(Debug, PartialEq)]
pub(super) struct Observation {
    pub(super) status: Option<UpdateStatus>,
    pub(super) spec: Option<SpecSummary>,
    pub(super) previous_spec: Option<SpecSummary>,
    /// The number of tasks that it should have. The swarm has one node.
    pub(super) replicas: usize,
    /// The tasks that have not ended, sorted.
    pub(super) tasks: Vec<String>,
    /// The attributes of each `update` event since the last observation.
    pub(super) events: Vec<String>,
}

impl Observation {
    pub(super) fn state(&self) -> Option<&str> {
        self.status.as_ref().map(|status| status.state.as_str())
    }
}

#[derive(Debug, PartialEq)]
pub(super) struct UpdateStatus {
    pub(super) state: String,
    pub(super) message: String,
    has_started_at: bool,
    has_completed_at: bool,
}

impl UpdateStatus {
    fn read(status: &Value) -> Result<Option<Self>> {
        let task_id = Regex::new("task [0-9a-z]{25}")?;
        Ok(status.is_object().then(|| Self {
            state: text(&status["State"]).to_owned(),
            message: task_id.replace(text(&status["Message"]), "task ID").into_owned(),
            has_started_at: status["StartedAt"].is_string(),
            has_completed_at: status["CompletedAt"].is_string(),
        }))
    }
}

/// The fields of a specification that the scenarios change, as JSON.
#[derive(Debug, PartialEq)]
pub(super) struct SpecSummary(String);

impl SpecSummary {
    fn read(spec: &Value) -> Option<Self> {
        let (task, container) = (&spec["TaskTemplate"], &spec["TaskTemplate"]["ContainerSpec"]);
        // The `docker` command sends the variables in a random order.
        let env: BTreeSet<&str> = container["Env"].as_array().into_iter().flatten().map(text).collect();
        let fields = json!([container["Image"], env, task["ForceUpdate"], spec["Labels"], spec["Mode"]]);
        spec.is_object().then(|| Self(fields.to_string()))
    }
}

/// A service of one engine.
pub(super) struct ObservedService {
    socket: PathBuf,
    name: String,
    events: UpdateEvents,
}

impl ObservedService {
    /// Creates a service of the image `busybox`, and waits for its tasks.
    pub(super) fn create(socket: &Path, name: &str, options: &str) -> Result<Self> {
        let create = format!("docker service create -q --no-resolve-image --name {name} {TIMING} {options}");
        let (output, code) = compatibility::run(socket, &format!("{create} busybox sh -c '{SCRIPT}'"))?;
        ensure!(code == Some(0), "{create}: {output}");
        Ok(Self { socket: socket.to_owned(), name: name.to_owned(), events: UpdateEvents::follow(socket, name)? })
    }

    /// Runs `docker service COMMAND NAME`. Returns whether it succeeded.
    pub(super) fn run(&self, command: &str) -> Result<bool> {
        let (output, code) = compatibility::run(&self.socket, &format!("docker service {command} {}", self.name))?;
        ensure!(matches!(code, Some(0 | 1)), "{command} exited with {code:?}: {output}");
        Ok(code == Some(0))
    }

    pub(super) fn observe(&mut self) -> Result<Observation> {
        // Read before the requests, which could give the engine time to catch up.
        let until = SystemTime::now();
        let service = self.inspect()?;
        Ok(Observation {
            status: UpdateStatus::read(&service["UpdateStatus"])?,
            spec: SpecSummary::read(&service["Spec"]),
            previous_spec: SpecSummary::read(&service["PreviousSpec"]),
            replicas: service["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64().unwrap_or(1).try_into()?,
            tasks: self.tasks()?,
            events: self.events.take(until)?,
        })
    }

    pub(super) fn inspect(&self) -> Result<Value> {
        self.call("GET", &format!("/services/{}", self.name), None)
    }

    /// Stores a specification again, with the version that was read with it.
    pub(super) fn update(&self, inspected: &Value) -> Result<()> {
        let path = format!("/services/{}/update?version={}", self.name, inspected["Version"]["Index"]);
        self.call("POST", &path, Some(&inspected["Spec"])).map(drop)
    }

    pub(super) fn tasks(&self) -> Result<Vec<String>> {
        let all = self.call("GET", &format!("/tasks?filters=%7B%22service%22:[%22{}%22]%7D", self.name), None)?;
        let states = all.as_array().context("no list of tasks")?.iter();
        let mut tasks: Vec<String> = states
            .map(|task| (text(&task["Status"]["State"]), text(&task["DesiredState"])))
            .filter(|(state, _)| !ENDED.contains(state))
            .map(|(state, desired)| format!("{state}, should be {desired}"))
            .collect();
        tasks.sort();
        Ok(tasks)
    }

    fn call(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        let (status, answer) = request(UnixStream::connect(&self.socket)?, method, path, body, DEADLINE)?;
        ensure!(status == 200, "{method} {path} returned {status}: {answer}");
        Ok(answer)
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
