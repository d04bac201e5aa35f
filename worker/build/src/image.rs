//! The configuration of the new image, and its changes by instructions. Pure.

use std::collections::BTreeMap;
use std::io::BufReader;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use skep_budget::Checked;
use skep_image::{Digest, Healthcheck};

use crate::dockerfile::{CommandLine, Instruction};
use crate::step_error::StepError;

/// The default `PATH`.
const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Comment of each step in the history of an image. The same as in BuildKit.
const COMMENT: &str = "buildkit.dockerfile.v0";

/// Field of the image configuration with cache metadata: the steps that created the layers.
const CACHE_FIELD: &str = "skep.cache.v1";

/// A step that created a layer of an image.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CachedStep {
    /// Digest of its inputs.
    pub(crate) key: Digest,
    /// Number of layers after the step.
    pub(crate) layers: usize,
    /// When it was executed.
    pub(crate) created: String,
}

type Set = BTreeMap<String, Map<String, Value>>;

/// An OCI image configuration. Unknown fields are kept.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Image {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) created: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    author: String,
    architecture: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    variant: String,
    os: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) config: Config,
    rootfs: RootFs,
    #[serde(deserialize_with = "or_default")]
    history: Vec<HistoryEntry>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Config {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) user: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    exposed_ports: Option<Set>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "or_default")]
    pub(crate) env: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    entrypoint: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cmd: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    healthcheck: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    volumes: Option<Set>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) working_dir: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    on_build: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    labels: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stop_signal: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    shell: Option<Vec<String>>,
    /// Only used on Windows, but other builders always set it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    args_escaped: bool,
    #[serde(flatten)]
    other: Map<String, Value>,
    /// Whether the current Dockerfile set `cmd`. Then a new entry point does not remove it.
    #[serde(skip)]
    own_cmd: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default)]
struct RootFs {
    #[serde(rename = "type")]
    kind: String,
    diff_ids: Vec<Digest>,
}

impl Default for RootFs {
    fn default() -> Self {
        Self { kind: "layers".to_owned(), diff_ids: Vec::new() }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct HistoryEntry {
    #[serde(skip_serializing_if = "Option::is_none")]
    created: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    created_by: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    author: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    comment: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    empty_layer: bool,
}

fn or_default<'de, D: serde::Deserializer<'de>, T: Deserialize<'de> + Default>(input: D) -> Result<T, D::Error> {
    Option::<T>::deserialize(input).map(Option::unwrap_or_default)
}

impl Image {
    /// The configuration for `FROM scratch`.
    pub(crate) fn scratch(architecture: &str) -> Self {
        let config = Config { env: vec![DEFAULT_PATH.to_owned()], working_dir: "/".to_owned(), ..Config::default() };
        Self { architecture: architecture.to_owned(), os: "linux".to_owned(), config, ..Self::default() }
    }

    /// Parses the configuration of a base image.
    pub(crate) fn parse(document: &[u8]) -> Result<Self, serde_json::Error> {
        let mut image: Self = serde_json::from_reader(BufReader::new(Checked(document)))?;
        if !image.config.env.iter().any(|entry| entry.starts_with("PATH=")) {
            image.config.env.push(DEFAULT_PATH.to_owned());
        }
        Ok(image)
    }

    /// Removes and returns the `ONBUILD` instructions.
    pub(crate) fn take_triggers(&mut self) -> Vec<String> {
        self.config.on_build.take().unwrap_or_default()
    }

    /// Called when a new stage starts with this configuration.
    pub(crate) fn begin_stage(&mut self) {
        self.config.own_cmd = false;
    }

    /// Value of an environment variable.
    pub(crate) fn env(&self, name: &str) -> Option<String> {
        skep_budget::checkpoint();
        let mut values = self.config.env.iter().filter_map(|entry| entry.split_once('='));
        values.find(|(known, _)| *known == name).map(|(_, value)| value.to_owned())
    }

    /// The arguments of a command, with the shell if necessary.
    pub(crate) fn command(&self, command: &CommandLine) -> Vec<String> {
        match command {
            CommandLine::Exec(args) => args.clone(),
            CommandLine::Shell(line) => {
                let shell = self.config.shell.clone();
                let mut args = shell.unwrap_or_else(|| vec!["/bin/sh".to_owned(), "-c".to_owned()]);
                args.push(line.clone());
                args
            }
        }
    }

    /// Resolves a path in the Dockerfile against the working directory.
    pub(crate) fn absolute(&self, path: &str) -> String {
        let path = if path.starts_with('/') { path.to_owned() } else { format!("{}/{path}", self.config.working_dir) };
        skep_tree::root::clean(&path)
    }

    /// Adds labels from the build options.
    pub(crate) fn add_labels(&mut self, labels: &BTreeMap<String, String>) {
        if !labels.is_empty() {
            self.config.labels.get_or_insert_default().extend(labels.clone());
        }
    }

    /// Applies an instruction that changes only the configuration. Its variables must be expanded.
    ///
    /// # Errors
    /// A value is invalid.
    pub(crate) fn apply(&mut self, instruction: &Instruction) -> Result<(), StepError> {
        let by = match instruction {
            Instruction::Env(pairs) => {
                for (name, value) in pairs {
                    self.set_env(name, value);
                }
                format!("ENV{}", listed(pairs))
            }
            Instruction::Label(pairs) => {
                self.config.labels.get_or_insert_default().extend(pairs.iter().cloned());
                format!("LABEL{}", listed(pairs))
            }
            Instruction::Cmd(command) => self.set_cmd(command),
            Instruction::Entrypoint(command) => self.set_entrypoint(command),
            Instruction::Expose(ports) => self.expose(ports)?,
            Instruction::Volume(paths) => {
                let set = self.config.volumes.get_or_insert_default();
                set.extend(paths.iter().map(|path| (path.clone(), Map::new())));
                format!("VOLUME [{}]", paths.join(" "))
            }
            Instruction::User(user) => {
                self.config.user.clone_from(user);
                format!("USER {user}")
            }
            Instruction::StopSignal(signal) => {
                self.config.stop_signal = Some(signal.clone());
                format!("STOPSIGNAL {signal}")
            }
            Instruction::Shell(shell) => {
                self.config.shell = Some(shell.clone());
                format!("SHELL [{}]", shell.join(" "))
            }
            Instruction::Healthcheck(check) => {
                self.config.healthcheck = Some(healthcheck(check));
                format!("HEALTHCHECK {}", shown(check))
            }
            Instruction::Onbuild(trigger) => {
                self.config.on_build.get_or_insert_default().push(trigger.clone());
                return Ok(());
            }
            Instruction::Maintainer(author) => {
                self.author.clone_from(author);
                format!("MAINTAINER {author}")
            }
            Instruction::Arg(args) => format!("ARG{}", args.iter().map(shown_arg).collect::<String>()),
            Instruction::Workdir(_) | Instruction::Run(_) | Instruction::Copy(_) | Instruction::Add(_) => {
                return Err(StepError::NeedsFiles(instruction.name()));
            }
        };
        self.history.push(HistoryEntry {
            created_by: by,
            comment: COMMENT.to_owned(),
            empty_layer: true,
            ..HistoryEntry::default()
        });
        Ok(())
    }

    fn set_cmd(&mut self, command: &CommandLine) -> String {
        let args = self.command(command);
        let by = format!("CMD {}", quoted(&args));
        (self.config.cmd, self.config.own_cmd) = (Some(args), true);
        self.config.args_escaped = true;
        by
    }

    fn set_entrypoint(&mut self, command: &CommandLine) -> String {
        let args = self.command(command);
        let by = format!("ENTRYPOINT {}", quoted(&args));
        self.config.entrypoint = Some(args).filter(|args| !args.is_empty());
        if !self.config.own_cmd {
            // The previous arguments belong to another program.
            self.config.cmd = None;
        }
        by
    }

    fn expose(&mut self, ports: &[String]) -> Result<String, StepError> {
        let mut ports = ports.iter().map(|port| exposed(port)).collect::<Result<Vec<_>, _>>()?.concat();
        let set = self.config.exposed_ports.get_or_insert_default();
        set.extend(ports.iter().map(|port| (port.clone(), Map::new())));
        ports.sort_unstable();
        ports.dedup();
        let shown: Vec<String> = ports.iter().map(|port| format!("{port}:{{}}")).collect();
        Ok(format!("EXPOSE map[{}]", shown.join(" ")))
    }

    /// Sets the working directory.
    pub(crate) fn set_working_dir(&mut self, path: &str) {
        self.config.working_dir = path.to_owned();
    }

    fn set_env(&mut self, name: &str, value: &str) {
        skep_budget::checkpoint();
        let entry = format!("{name}={value}");
        let known = self.config.env.iter_mut().find(|known| known.split('=').next() == Some(name));
        match known {
            Some(known) => *known = entry,
            None => self.config.env.push(entry),
        }
    }

    /// The steps that created the layers, if the image has cache metadata.
    pub(crate) fn cached_steps(&self) -> Vec<CachedStep> {
        self.other.get(CACHE_FIELD).and_then(|steps| Vec::deserialize(steps).ok()).unwrap_or_default()
    }

    /// Sets the cache metadata. Replaces that of the base image.
    pub(crate) fn set_cached_steps(&mut self, steps: &[CachedStep]) {
        self.other.remove(CACHE_FIELD);
        if !steps.is_empty() {
            self.other.insert(CACHE_FIELD.to_owned(), serde_json::to_value(steps).unwrap_or_default());
        }
    }

    /// Architecture.
    pub(crate) fn architecture(&self) -> &str {
        &self.architecture
    }

    /// Number of layers.
    pub(crate) fn layers(&self) -> usize {
        self.rootfs.diff_ids.len()
    }

    /// Number of steps in its history.
    pub(crate) fn steps(&self) -> usize {
        self.history.len()
    }

    /// Keeps only the first steps of the history.
    pub(crate) fn truncate_history(&mut self, keep: usize) {
        self.history.truncate(keep);
    }

    /// Adds a manual step to the history (a commit). `layer`: whether it created a layer.
    pub(crate) fn add_commit(&mut self, by: String, comment: &str, author: &str, created: Timestamp, layer: bool) {
        if !author.is_empty() {
            author.clone_into(&mut self.author);
        }
        self.history.push(HistoryEntry {
            created: Some(created.to_string()),
            created_by: by,
            author: author.to_owned(),
            comment: comment.to_owned(),
            empty_layer: !layer,
        });
    }

    /// Adds a step that can change files to the history. `layer`: whether it created a layer.
    pub(crate) fn add_step(&mut self, by: String, created: Timestamp, layer: bool) {
        self.history.push(HistoryEntry {
            created: Some(created.to_string()),
            created_by: by,
            comment: COMMENT.to_owned(),
            empty_layer: !layer,
            ..HistoryEntry::default()
        });
    }

    /// The final configuration as JSON. Steps without a time get the time of the next or previous step that has one, so
    /// that the same steps always give the same document. `now`: used if no step has a time.
    pub(crate) fn finish(
        mut self,
        layers: Vec<Digest>,
        now: Timestamp,
        fixed: Option<Timestamp>,
    ) -> Result<Vec<u8>, serde_json::Error> {
        self.rootfs.diff_ids = layers;
        let first_missing = self.history.iter().position(|step| step.created.is_none());
        let first_new = first_missing.and_then(|at| self.history[at..].iter().find_map(|step| step.created.clone()));
        let last = self.history.iter().rev().find_map(|step| step.created.clone());
        let mut time = first_new.or(last).unwrap_or_else(|| now.to_string());
        for step in self.history.iter_mut().skip(first_missing.unwrap_or(usize::MAX)) {
            skep_budget::checkpoint();
            match &step.created {
                Some(created) => time.clone_from(created),
                None => step.created = Some(time.clone()),
            }
        }
        if let Some(fixed) = fixed {
            time = fixed.to_string();
            for step in self.history.iter_mut().skip(first_missing.unwrap_or(0)) {
                step.created = Some(time.clone());
            }
        }
        self.created = self.history.iter().rev().find_map(|step| step.created.clone()).or(Some(time));
        serde_json::to_vec(&self)
    }
}

fn listed(pairs: &[(String, String)]) -> String {
    pairs.iter().map(|(name, value)| format!(" {name}={value}")).collect()
}

fn quoted(args: &[String]) -> String {
    let args: Vec<String> = args.iter().map(|arg| Value::from(arg.as_str()).to_string()).collect();
    format!("[{}]", args.join(" "))
}

/// Parses ports: `80`, `53/udp` or `8000-8010`. Returns each port separately.
fn exposed(text: &str) -> Result<Vec<String>, StepError> {
    skep_budget::checkpoint();
    let invalid = || StepError::Port(text.to_owned());
    // In `host:container`, only the container's port is used.
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let ports = ports.rsplit(':').next().unwrap_or(ports);
    let protocol = if protocol.is_empty() { "tcp".to_owned() } else { protocol.to_ascii_lowercase() };
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let (first, last): (u16, u16) = (first.parse().map_err(|_| invalid())?, last.parse().map_err(|_| invalid())?);
    if first > last || first == 0 || !["tcp", "udp", "sctp"].contains(&protocol.as_str()) {
        return Err(invalid());
    }
    Ok((first..=last).map(|port| format!("{port}/{protocol}")).collect())
}

/// Encodes a health check without unset fields, like other builders.
fn healthcheck(check: &Healthcheck) -> Value {
    let mut value = serde_json::to_value(check).unwrap_or_default();
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|_, value| value.as_u64() != Some(0));
    }
    value
}

/// Formats a health check for the history, like BuildKit.
fn shown(check: &Healthcheck) -> String {
    let times = [check.interval, check.timeout, check.start_period, check.start_interval]
        .map(|ns| format!("{:?}", go_duration(ns)));
    let retries = char::from_u32(u32::try_from(check.retries).unwrap_or(0)).unwrap_or_default();
    let retries =
        if retries.is_control() { format!("'\\x{:02x}'", u32::from(retries)) } else { format!("'{retries}'") };
    format!("&{{{} {} {retries}}}", quoted(&check.test), times.join(" "))
}

/// Formats a duration like other builders: `1m30s`.
fn go_duration(ns: u64) -> String {
    let (seconds, rest) = (ns / 1_000_000_000, ns % 1_000_000_000);
    if seconds == 0 && rest > 0 {
        return if rest % 1_000_000 == 0 { format!("{}ms", rest / 1_000_000) } else { format!("{}µs", rest / 1000) };
    }
    let fraction = format!("{:.3}", f64::from(u32::try_from(rest).unwrap_or(0)) / 1e9);
    let fraction = fraction.trim_start_matches('0').trim_end_matches('0').trim_end_matches('.');
    let (hours, minutes, seconds) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    match (hours, minutes) {
        (0, 0) => format!("{seconds}{fraction}s"),
        (0, _) => format!("{minutes}m{seconds}{fraction}s"),
        _ => format!("{hours}h{minutes}m{seconds}{fraction}s"),
    }
}
/// Formats an `ARG` for the history: ` NAME=default`.
fn shown_arg(arg: &crate::dockerfile::Arg) -> String {
    match &arg.default {
        Some(value) => format!(" {}={value}", arg.name),
        None => format!(" {}", arg.name),
    }
}
