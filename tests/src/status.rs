//! Reads what the status of a cluster names, and causes faults for which the lab has no command. For tests and
//! `make chaos`.

use std::fs;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_lab::Lab;

use crate::request;

/// A manager without a quorum needs some seconds for its answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const MEMINFO: &str = "/proc/meminfo";

/// A condition that makes the cluster unhealthy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// Its kind, such as `disk-full`.
    pub kind: String,
    /// The name of its node, service, stack or volume.
    pub object: String,
    /// What is wrong.
    pub message: String,
}

impl Finding {
    /// Whether it names this object. A fault between two nodes belongs to one of them, and its message names the other.
    pub fn is_about(&self, name: &str) -> bool {
        self.object == name
            || self.message.split(|character: char| !character.is_alphanumeric()).any(|word| word == name)
    }
}

/// The conditions that a manager shows, without notices.
pub fn findings(lab: &Lab, manager: &str) -> Result<Vec<Finding>> {
    let (code, answer) =
        request(UnixStream::connect(lab.socket(manager))?, "GET", "/conditions", None, ANSWER_TIMEOUT)?;
    ensure!(code == 200, "{manager} answers {code}: {answer}");
    let conditions = answer["Conditions"].as_array().with_context(|| format!("no conditions in {answer}"))?;
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let found: Vec<Finding> = conditions
        .iter()
        .filter(|condition| condition["Severity"] != "notice")
        .map(|condition| Finding {
            kind: text(&condition["Kind"]),
            object: text(&condition["Object"]["Name"]),
            message: text(&condition["Message"]),
        })
        .collect();
    ensure!(answer["Healthy"] == found.is_empty(), "the summary contradicts the conditions: {answer}");
    Ok(found)
}

/// Fails unless a manager says that all is well.
pub fn require_healthy(lab: &Lab, manager: &str) -> Result<()> {
    let found = findings(lab, manager)?;
    ensure!(found.is_empty(), "{manager} shows {found:?}");
    Ok(())
}

/// Makes a node's memory look used up, by a file that hides `/proc/meminfo`. All nodes of a lab share the real memory.
pub fn exhaust_memory(lab: &Lab, node: &str) -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(file.path(), "MemTotal: 1000000 kB\nMemAvailable: 1000 kB\n")?;
    let status = lab.exec(node, "mount")?.arg("--bind").arg(file.path()).arg(MEMINFO).status()?;
    ensure!(status.success(), "{MEMINFO} of {node} can't be replaced");
    Ok(())
}

/// Undoes [`exhaust_memory`].
pub fn restore_memory(lab: &Lab, node: &str) -> Result<()> {
    let status = lab.exec(node, "umount")?.args(["--lazy", "--no-canonicalize", MEMINFO]).status()?;
    ensure!(status.success(), "{MEMINFO} of {node} can't be restored");
    Ok(())
}

/// A volume that is backed up every three seconds, with a password that can be taken away.
pub struct FailingBackup<'a> {
    lab: &'a Lab,
    node: &'a str,
    directory: tempfile::TempDir,
}

impl<'a> FailingBackup<'a> {
    /// The name of the volume.
    pub const VOLUME: &'static str = "saved";

    /// Creates the volume on a node, and makes its first backup.
    pub fn prepare(lab: &'a Lab, node: &'a str) -> Result<Self> {
        let mut this = Self { lab, node, directory: tempfile::tempdir()? };
        this.set_failing(false)?;
        let [target, env] = ["repository", "env"].map(|name| this.directory.path().join(name).display().to_string());
        lab.skep_ok(node, &["volume", "create", Self::VOLUME])?;
        lab.skep_ok(
            node,
            &["backup", "enable", Self::VOLUME, "-r", &target, "--env-file", &env, "--schedule", "*/3 * * * * *"],
        )?;
        Ok(this)
    }

    /// Decides whether the next backups fail.
    pub fn set_failing(&mut self, fails: bool) -> Result<()> {
        Ok(fs::write(self.directory.path().join("env"), if fails { "" } else { "RESTIC_PASSWORD=password\n" })?)
    }

    /// Ends the backups.
    pub fn remove(self) -> Result<()> {
        self.lab.skep_ok(self.node, &["backup", "disable", Self::VOLUME]).map(drop)
    }
}
