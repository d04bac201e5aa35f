//! `/program`: the binary of a node's daemon.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// A binary's version and the versions of the formats that it knows. `skep --version` prints them after the binary's
/// name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct BinaryVersion {
    /// Version of the release.
    pub version: String,
    /// The commit from which the binary was built. Empty: not known.
    pub commit: String,
    /// Version of the messages between nodes, and of the objects that managers replicate.
    pub wire_version: u32,
    /// Version of the files in the data directory.
    pub disk_version: u32,
}

impl fmt::Display for BinaryVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let commit = if self.commit.is_empty() { String::new() } else { format!("commit {}, ", self.commit) };
        write!(f, "{} ({commit}wire {}, disk {})", self.version, self.wire_version, self.disk_version)
    }
}

impl FromStr for BinaryVersion {
    type Err = InvalidVersion;

    /// Parses the output of `skep --version`. Older versions print only the version of the release.
    fn from_str(text: &str) -> Result<Self, InvalidVersion> {
        let invalid = || InvalidVersion(text.chars().take(100).collect());
        let text = text.trim().strip_prefix("skep ").ok_or_else(invalid)?;
        let (version, details) = text.split_once(" (").unwrap_or((text, ""));
        let detail = |name: &str| {
            let mut parts = details.trim_end_matches(')').split(", ").filter_map(|part| part.split_once(' '));
            parts.find(|(found, _)| *found == name).map_or("", |(_, value)| value)
        };
        Ok(Self {
            version: version.to_owned(),
            commit: detail("commit").to_owned(),
            wire_version: detail("wire").parse().unwrap_or(0),
            disk_version: detail("disk").parse().unwrap_or(0),
        })
    }
}

/// The start of a text that is not the output of `skep --version`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not the version of a skep binary")]
pub struct InvalidVersion(String);

/// The binary that the node's daemon runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct BinaryFacts {
    /// The versions of the binary and of its formats.
    #[serde(flatten)]
    pub version: BinaryVersion,
    /// The digest of the binary, `sha256:…`.
    pub digest: String,
    /// Architecture of the node, as `uname -m` prints it.
    pub architecture: String,
    /// The file from which the daemon was started.
    pub path: String,
    /// The file belongs to a Debian package.
    pub packaged: bool,
    /// The settings of the node do not allow others to replace its binary.
    pub refuses: bool,
    /// The node has a session with a manager.
    pub connected: bool,
    /// On managers only.
    pub manager: Option<ManagerFacts>,
}

/// The state of the node's manager.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManagerFacts {
    /// The wire version that all managers know.
    pub cluster_wire_version: u32,
    /// The manager has a vote and has applied all acknowledged changes.
    pub in_step: bool,
}

/// The query of `POST /program`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ReplaceQuery {
    /// The digest of the new binary, `sha256:…`.
    pub digest: String,
}

#[cfg(test)]
mod tests {
    use super::BinaryVersion;

    #[test]
    fn the_text_of_a_version_is_parsed_again() {
        let version = |commit: &str, wire_version, disk_version| BinaryVersion {
            version: "0.2.0".to_owned(),
            commit: commit.to_owned(),
            wire_version,
            disk_version,
        };
        for (text, expected) in [
            ("skep 0.2.0 (commit 82f8b1c, wire 3, disk 2)\n", Some(version("82f8b1c", 3, 2))),
            ("skep 0.2.0 (wire 1, disk 1)", Some(version("", 1, 1))),
            ("skep 0.2.0", Some(version("", 0, 0))),
            ("Docker version 28.5.2, build ecc6942", None),
            ("", None),
        ] {
            let found = text.parse::<BinaryVersion>().ok();
            assert_eq!(found, expected, "{text}");
            let shown = found.map(|found| format!("skep {found}"));
            assert!(shown.is_none_or(|shown| shown == text.trim() || text == "skep 0.2.0"), "{text}");
        }
    }
}
