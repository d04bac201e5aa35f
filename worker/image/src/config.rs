//! The configuration of an image (OCI image configuration). Accepts the different forms that builders write. Pure.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::digest::Digest;

/// Default configuration for containers of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageConfig {
    /// `name|uid[:group|gid]`, looked up in the image's own files; empty means root.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// `port/protocol`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty", with = "set")]
    pub exposed_ports: BTreeSet<String>,
    /// `NAME=value`, in order.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_is_default")]
    pub env: Vec<String>,
    /// Program and its first arguments.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "text_or_list")]
    pub entrypoint: Option<Vec<String>>,
    /// Arguments after the entry point, or the command if there is none.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "text_or_list")]
    pub cmd: Option<Vec<String>>,
    /// The health check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<Healthcheck>,
    /// Paths of volumes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty", with = "set")]
    pub volumes: BTreeSet<String>,
    /// Directory to start in; empty means `/`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub working_dir: String,
    /// Instructions for images that are built on this one.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_is_default")]
    pub on_build: Vec<String>,
    /// Labels.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "null_is_default")]
    pub labels: BTreeMap<String, String>,
    /// Signal that stops the container, by name or number.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "text_or_none")]
    pub stop_signal: Option<String>,
    /// Shell for commands in the Dockerfile.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "null_is_default")]
    pub shell: Vec<String>,
    /// The command was written as a line for a shell. Only displayed by clients.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub args_escaped: bool,
}

impl ImageConfig {
    /// The labels that containers get from this image.
    pub fn inherited_labels(&self) -> impl Iterator<Item = (String, String)> {
        let labels = self.labels.iter().filter(|(name, _)| !Self::is_reserved_label(name));
        labels.map(|(name, value)| (name.clone(), value.clone()))
    }

    /// Whether Skep acts on a label of a container. Only users and managers may set such a label, never an image.
    pub fn is_reserved_label(name: &str) -> bool {
        let prefixes = ["skep.", "io.skep.", "com.docker.swarm.", "com.docker.stack."];
        prefixes.iter().any(|prefix| name.starts_with(prefix)) || name == "com.docker.compose.service"
    }
}

/// A health check of an image. Durations are nanoseconds; 0 means "the default".
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Healthcheck {
    /// `["NONE"]`, `["CMD", program, …]` or `["CMD-SHELL", line]`.
    pub test: Vec<String>,
    /// Time between two checks.
    pub interval: u64,
    /// Timeout of a check.
    pub timeout: u64,
    /// Time after the start in which failures are ignored.
    pub start_period: u64,
    /// Time between two checks within the start period.
    pub start_interval: u64,
    /// Failures in a row that make a container unhealthy.
    pub retries: u64,
}

/// A build step in the history of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// When the step was executed.
    #[serde(skip_serializing_if = "Option::is_none", with = "time")]
    pub created: Option<Timestamp>,
    /// The instruction.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub created_by: String,
    /// A comment.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub comment: String,
    /// The author.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub author: String,
    /// Whether the step created no layer.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub empty_layer: bool,
}

/// The complete document. Its digest is the image's id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ConfigFile {
    #[serde(skip_serializing_if = "Option::is_none", with = "time")]
    pub(crate) created: Option<Timestamp>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) author: String,
    pub(crate) architecture: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) variant: String,
    pub(crate) os: String,
    #[serde(deserialize_with = "null_is_default")]
    pub(crate) config: ImageConfig,
    pub(crate) rootfs: RootFs,
    #[serde(deserialize_with = "null_is_default")]
    pub(crate) history: Vec<History>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RootFs {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    #[serde(deserialize_with = "null_is_default")]
    pub(crate) diff_ids: Vec<Digest>,
}

impl Default for RootFs {
    fn default() -> Self {
        Self { kind: "layers".to_owned(), diff_ids: Vec::new() }
    }
}

fn null_is_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(input: D) -> Result<T, D::Error> {
    Option::<T>::deserialize(input).map(Option::unwrap_or_default)
}

/// RFC 3339. An invalid time is ignored.
mod time {
    use super::{Deserialize, Deserializer, Serializer, Timestamp};

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Timestamp>, D::Error> {
        let text = Option::<String>::deserialize(input)?;
        Ok(text.and_then(|text| text.parse().ok()))
    }

    pub(super) fn serialize<S: Serializer>(time: &Option<Timestamp>, output: S) -> Result<S::Ok, S::Error> {
        match time {
            Some(time) => output.collect_str(time),
            None => output.serialize_none(),
        }
    }
}

/// A set is encoded as an object with empty values: `{"80/tcp": {}}`.
mod set {
    use serde::de::IgnoredAny;

    use super::{BTreeMap, BTreeSet, Deserialize, Deserializer, Serializer};

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<BTreeSet<String>, D::Error> {
        let found = Option::<BTreeMap<String, IgnoredAny>>::deserialize(input)?;
        Ok(found.unwrap_or_default().into_keys().collect())
    }

    pub(super) fn serialize<S: Serializer>(set: &BTreeSet<String>, output: S) -> Result<S::Ok, S::Error> {
        output.collect_map(set.iter().map(|item| (item, BTreeMap::<(), ()>::new())))
    }
}

fn text_or_none<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(input)?.filter(|text| !text.is_empty()))
}

/// Old builders write a list with one item as a string.
fn text_or_list<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Either {
        Text(String),
        List(Vec<String>),
    }
    Ok(Option::<Either>::deserialize(input)?.map(|either| match either {
        Either::Text(text) => vec![text],
        Either::List(list) => list,
    }))
}

/// The architecture of this machine, with the name in the OCI specification.
#[must_use]
pub fn host_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "x86" => "386",
        "aarch64" => "arm64",
        "loongarch64" => "loong64",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn configs_of_different_builders_are_understood() {
        let text = r#"{"architecture":"arm64","os":"linux","created":"2024-01-02T03:04:05.123456789Z",
            "config":{"Env":["A=b"],"Entrypoint":"/x","Cmd":null,"Labels":null,"ExposedPorts":{"80/tcp":{}},
            "Volumes":{"/data":{"x":1}},"StopSignal":"","Healthcheck":{"Test":["CMD","x"],"Interval":5},"Unknown":[1]},
            "rootfs":{"type":"layers","diff_ids":null},"history":null}"#;
        let file: ConfigFile = serde_json::from_str(text).unwrap();
        assert_eq!(file.created.unwrap().to_string(), "2024-01-02T03:04:05.123456789Z");
        let config = file.config;
        assert_eq!(config.entrypoint, Some(vec!["/x".to_owned()]));
        assert_eq!((config.cmd, config.stop_signal), (None, None));
        assert_eq!(config.volumes.into_iter().collect::<Vec<_>>(), ["/data"]);
        assert_eq!(config.healthcheck.unwrap().interval, 5);
        let least: ConfigFile = serde_json::from_str(r#"{"created":"yesterday","config":null}"#).unwrap();
        assert_eq!(least.created, None);
    }
}
