//! Clients that create, update and remove configs and services on random managers, and record what was acknowledged.
//! Objects are identified by their API path: `configs/w1-7`.

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};
use skep_tests::request;

use crate::events::CreatedConfig;
use crate::history::{self, Object, State, View};

/// The timeout of a request. Longer than the manager's own timeout.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(40);
/// The most objects of one writer, so that the compared lists stay short.
const MAX_LIVE: usize = 100;
/// The pause between two operations of a writer. More changes would need CPU time of the managers, but find no more
/// errors.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Reasons are cut to this length, because their ends contain changing details.
const MAX_REASON_LENGTH: usize = 60;
/// The kinds of written objects.
const KINDS: [&str; 2] = ["configs", "services"];
/// The label with the object's revision.
const REVISION_LABEL: &str = "revision";

/// The results of a writer.
#[derive(Debug, Default)]
pub(crate) struct WriterResults {
    /// The expected objects by name.
    pub(crate) objects: BTreeMap<String, Object>,
    /// The number of acknowledged operations.
    pub(crate) acknowledged: usize,
    /// The number of operations with an unknown outcome, by reason.
    pub(crate) unknown: BTreeMap<String, usize>,
    /// Reads that contradict an earlier acknowledgement.
    pub(crate) contradictions: Vec<String>,
    /// Valid changes that were refused. This happens if a manager executes a change, loses the response and tries
    /// again.
    pub(crate) refused: Vec<String>,
    /// Configs whose creation was acknowledged.
    pub(crate) created: Vec<CreatedConfig>,
}

/// A client.
pub(crate) struct Writer {
    name: String,
    managers: Vec<(String, PathBuf)>,
    random: StdRng,
    begun: Instant,
    created: usize,
    live: Vec<String>,
    written: WriterResults,
}

/// The outcome of an operation.
enum Outcome {
    Acknowledged,
    /// The manager didn't report the outcome, for this reason.
    Unknown(String),
    NotSent,
    /// The manager refused a valid operation.
    Refused(String),
}

impl Writer {
    /// `begun`: the start of the run.
    pub(crate) fn new(name: String, managers: Vec<(String, PathBuf)>, random: StdRng, begun: Instant) -> Self {
        Self { name, managers, random, begun, created: 0, live: Vec::new(), written: WriterResults::default() }
    }

    /// Writes until `stop` is set.
    pub(crate) fn run(mut self, stop: &AtomicBool) -> WriterResults {
        while !stop.load(Ordering::Relaxed) {
            let create = self.live.len() < 10 || (self.live.len() < MAX_LIVE && self.random.random_bool(0.5));
            if create {
                self.create();
            } else {
                let name = self.live.swap_remove(self.random.random_range(0..self.live.len()));
                if self.random.random_bool(0.5) { self.update(name) } else { self.remove(name) }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        self.written
    }

    fn create(&mut self) {
        self.created += 1;
        let name = format!("{}-{}", self.name, self.created);
        let mut spec = json!({ "Name": name, "Labels": { REVISION_LABEL: "1" } });
        let kind = KINDS[usize::from(self.random.random_bool(0.2))];
        if kind == "configs" {
            spec["Data"] = json!("eA==");
        } else {
            // Without tasks, because this tests the replicated log.
            spec["Mode"] = json!({ "Replicated": { "Replicas": 0 } });
            spec["TaskTemplate"] = json!({ "ContainerSpec": { "Image": "whoami:latest" } });
        }
        let asked = self.begun.elapsed();
        let outcome = self.send("POST", &format!("/{kind}/create"), Some(&spec));
        if kind == "configs" && matches!(outcome, Outcome::Acknowledged) {
            let acknowledged = self.begun.elapsed();
            self.written.created.push(CreatedConfig { name: name.clone(), asked, acknowledged });
        }
        self.record(format!("{kind}/{name}"), None, Some(1), outcome);
    }

    fn update(&mut self, name: String) {
        let Some((before, found)) = self.read(&name) else { return };
        let next = before + 1;
        let mut spec = found["Spec"].clone();
        spec["Labels"][REVISION_LABEL] = json!(next.to_string());
        let path = format!("/{name}/update?version={}", found["Version"]["Index"]);
        let outcome = self.send("POST", &path, Some(&spec));
        self.record(name, Some(before), Some(next), outcome);
    }

    fn remove(&mut self, name: String) {
        let Some((before, _)) = self.read(&name) else { return };
        let outcome = self.send("DELETE", &format!("/{name}"), None);
        self.record(name, Some(before), None, outcome);
    }

    /// Reads an object from a random manager. Its revision must be the acknowledged one.
    fn read(&mut self, name: &str) -> Option<(u64, Value)> {
        let before = self.written.objects.get(name).and_then(|object| object.acknowledged)?;
        let answer = self.ask("GET", &format!("/{name}"), None);
        let (manager, found) = match answer {
            Some((manager, Ok((200, found)))) => (manager, found),
            Some((manager, Ok((404, _)))) => (manager, Value::Null),
            _ => {
                self.live.push(name.to_owned());
                return None;
            }
        };
        if revision(&found) == Some(before) {
            return Some((before, found));
        }
        let found = history::show(revision(&found));
        self.written
            .contradictions
            .push(format!("{manager} said {found} of {name}: revision {before} was acknowledged"));
        None
    }

    /// Records the outcome of an operation.
    fn record(&mut self, name: String, before: State, after: State, outcome: Outcome) {
        let (object, continues) = match outcome {
            Outcome::Acknowledged => {
                self.written.acknowledged += 1;
                (Object { acknowledged: after, in_doubt: None }, after.is_some())
            }
            Outcome::NotSent => {
                self.live.extend(before.map(|_| name));
                return;
            }
            Outcome::Unknown(reason) => {
                *self.written.unknown.entry(reason).or_default() += 1;
                (Object { acknowledged: before, in_doubt: Some(after) }, false)
            }
            Outcome::Refused(why) => {
                let (from, to) = (history::show(before), history::show(after));
                self.written.refused.push(format!("{name} from {from} to {to}: {why}"));
                (Object { acknowledged: before, in_doubt: Some(after) }, false)
            }
        };
        if continues {
            self.live.push(name.clone());
        }
        self.written.objects.insert(name, object);
    }

    fn send(&mut self, method: &str, path: &str, body: Option<&Value>) -> Outcome {
        match self.ask(method, path, body) {
            None => Outcome::NotSent,
            Some((_, Ok((200..300, _)))) => Outcome::Acknowledged,
            Some((_, Ok((status, answer)))) if is_no_manager(status, &answer) => Outcome::NotSent,
            Some((manager, Ok((status @ 400..500, answer)))) => {
                Outcome::Refused(format!("{manager} answered {status} {}", answer["message"]))
            }
            Some((_, answer)) => {
                let reason = match answer {
                    Ok((status, answer)) => format!("{status} {}", answer["message"].as_str().unwrap_or_default()),
                    Err(error) => error.root_cause().to_string(),
                };
                Outcome::Unknown(reason.chars().take(MAX_REASON_LENGTH).collect())
            }
        }
    }

    /// Sends a request to a random manager; `None` if its daemon doesn't run.
    fn ask(&mut self, method: &str, path: &str, body: Option<&Value>) -> Option<(String, Result<(u16, Value)>)> {
        let (manager, socket) = self.managers.choose(&mut self.random)?;
        let stream = UnixStream::connect(socket).ok()?;
        Some((manager.clone(), request(stream, method, path, body, ANSWER_TIMEOUT)))
    }
}

/// Whether a node answered that it is not a manager. Then it has changed nothing.
pub(crate) fn is_no_manager(status: u16, answer: &Value) -> bool {
    let says = |text: &str| answer["message"].as_str().is_some_and(|message| message.contains(text));
    status == 503 && (says("is not a swarm manager") || says("is a member of a swarm"))
}

fn revision(object: &Value) -> State {
    object["Spec"]["Labels"][REVISION_LABEL].as_str()?.parse().ok()
}

/// All objects of the writers on a manager.
pub(crate) fn view(socket: &Path) -> Result<View> {
    let mut view = View::new();
    for kind in KINDS {
        let (status, list) = request(UnixStream::connect(socket)?, "GET", &format!("/{kind}"), None, ANSWER_TIMEOUT)?;
        ensure!(status == 200, "it answered {status} {}", list["message"]);
        for object in list.as_array().context("no list")? {
            let name = object["Spec"]["Name"].as_str().context("an object without a name")?;
            if let Some(revision) = revision(object) {
                ensure!(view.insert(format!("{kind}/{name}"), revision).is_none(), "{kind}/{name} is there twice");
            }
        }
    }
    Ok(view)
}
