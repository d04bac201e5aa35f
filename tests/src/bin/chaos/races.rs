//! Clients that concurrently update a few configs: each reads a config from any manager, and replaces the version that
//! it read. The combined history must be linearizable.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};
use skep_history::{Event, Operation, State, check};
use skep_tests::request;

use crate::writer::{ANSWER_TIMEOUT, is_no_manager};

/// The number of shared configs.
const CONFIGS: usize = 3;
/// The number of clients.
pub(crate) const CLIENTS: u64 = 4;
/// The pause between two rounds of a client.
const POLL_INTERVAL: Duration = Duration::from_millis(30);
/// The label with the last written value.
const VALUE_LABEL: &str = "value";
/// The number of values that are reserved for each client.
const VALUES_PER_CLIENT: u64 = 1 << 32;

/// A client.
pub(crate) struct RaceClient {
    /// Its number, from 1.
    pub(crate) number: u64,
    pub(crate) managers: Vec<(String, PathBuf)>,
    pub(crate) random: StdRng,
    pub(crate) begun: Instant,
}

/// The operations of a client, by config.
pub(crate) type History = [Vec<Operation>; CONFIGS];

fn name(config: usize) -> String {
    format!("race-{config}")
}

/// Creates the configs.
pub(crate) fn prepare(socket: &Path) -> Result<()> {
    for config in 0..CONFIGS {
        let spec = json!({ "Name": name(config), "Labels": { VALUE_LABEL: "0" }, "Data": "eA==" });
        let (status, answer) =
            request(UnixStream::connect(socket)?, "POST", "/configs/create", Some(&spec), ANSWER_TIMEOUT)?;
        ensure!(status == 201, "no config to race for: {status} {answer}");
    }
    Ok(())
}

impl RaceClient {
    /// Reads and updates configs until `stop` is set.
    pub(crate) fn run(mut self, stop: &AtomicBool) -> History {
        let (mut history, mut value) = (History::default(), self.number * VALUES_PER_CLIENT);
        while !stop.load(Ordering::Relaxed) {
            let config = self.random.random_range(0..CONFIGS);
            let path = format!("/configs/{}", name(config));
            let (begun, found) = (self.begun.elapsed(), self.ask("GET", &path, None));
            let state = found.and_then(Result::ok).filter(|(status, _)| *status == 200).and_then(|(_, found)| {
                let state = State { version: found["Version"]["Index"].as_u64()?, value: written(&found)? };
                Some((state, found))
            });
            if let Some((state, found)) = state {
                history[config].push(Operation { begun, ended: self.begun.elapsed(), event: Event::Read(state) });
                if self.random.random_bool(0.5) {
                    value += 1;
                    history[config].extend(self.update(&path, &found, state.version, value));
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        history
    }

    fn update(&mut self, path: &str, found: &Value, replaces: u64, value: u64) -> Option<Operation> {
        let mut spec = found["Spec"].clone();
        spec["Labels"][VALUE_LABEL] = json!(value.to_string());
        let begun = self.begun.elapsed();
        let answer = self.ask("POST", &format!("{path}/update?version={replaces}"), Some(&spec))?;
        let event = match answer {
            Ok((200..300, _)) => Event::Updated { replaces, value },
            Ok((status, answer)) if is_no_manager(status, &answer) => return None,
            Ok((_, answer)) if answer["message"].as_str().is_some_and(|text| text.contains("out of sequence")) => {
                Event::Refused { replaces }
            }
            _ => Event::InDoubt { replaces, value },
        };
        Some(Operation { begun, ended: self.begun.elapsed(), event })
    }

    /// Sends a request to a random manager; `None` if its daemon doesn't run.
    fn ask(&mut self, method: &str, path: &str, body: Option<&Value>) -> Option<Result<(u16, Value)>> {
        let (_, socket) = self.managers.choose(&mut self.random)?;
        let stream = UnixStream::connect(socket).ok()?;
        Some(request(stream, method, path, body, ANSWER_TIMEOUT))
    }
}

fn written(config: &Value) -> Option<u64> {
    config["Spec"]["Labels"][VALUE_LABEL].as_str()?.parse().ok()
}

/// Checks the combined history of all clients. Returns the number of operations, and the violations.
pub(crate) fn judge(histories: Vec<History>) -> (usize, Vec<String>) {
    let (mut operations, mut wrong) = (0, Vec::new());
    for config in 0..CONFIGS {
        let history: Vec<Operation> = histories.iter().flat_map(|history| history[config].iter().copied()).collect();
        operations += history.len();
        wrong.extend(check(0, &history).into_iter().map(|violation| format!("config {}: {violation}", name(config))));
    }
    (operations, wrong)
}
