//! Reads the `update` events of a service.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::NamedTempFile;

use crate::engine::compatibility;

/// The events of one service. Docker keeps only its last 256 events, so a process follows them. That one may lag, so
/// the newest ones come from a request.
pub(super) struct UpdateEvents {
    socket: PathBuf,
    /// The command that prints the events, without a period.
    command: String,
    follower: Child,
    followed: NamedTempFile,
    taken_until: SystemTime,
}

impl UpdateEvents {
    /// Collects the events from now on.
    pub(super) fn follow(socket: &Path, service: &str) -> Result<Self> {
        let command = format!("docker events --format '{{{{json .}}}}' -f event=update -f service={service}");
        let (followed, now) = (NamedTempFile::new()?, SystemTime::now());
        let follower = Command::new("sh")
            .args(["-c", &format!("exec {command} --since {}", timestamp(now)?)])
            .env("DOCKER_HOST", format!("unix://{}", socket.display()))
            .env_remove("DOCKER_CONTEXT")
            .stdin(Stdio::null())
            .stdout(followed.reopen()?)
            .spawn()?;
        Ok(Self { socket: socket.to_owned(), command, follower, followed, taken_until: now })
    }

    /// The attributes of each event between the last call and `until`.
    pub(super) fn take(&mut self, until: SystemTime) -> Result<Vec<String>> {
        let since = std::mem::replace(&mut self.taken_until, until);
        let command = format!("{} --since {} --until {}", self.command, timestamp(since)?, timestamp(until)?);
        let (newest, code) = compatibility::run(&self.socket, &command)?;
        ensure!(code == Some(0), "{command}: {newest}");
        let followed = std::fs::read_to_string(&self.followed)?;
        let complete_lines = followed.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let by_time = complete_lines.chain(newest.lines()).map(parse).collect::<Result<BTreeMap<_, _>>>()?;
        Ok(by_time.range(since..until).map(|(_, attributes)| attributes.clone()).collect())
    }
}

impl Drop for UpdateEvents {
    fn drop(&mut self) {
        let _ = self.follower.kill();
        let _ = self.follower.wait();
    }
}

/// The time of an event, and its attributes as sorted `KEY=VALUE` words, without the name of the service.
fn parse(json: &str) -> Result<(SystemTime, String)> {
    let mut event: Value = serde_json::from_str(json)?;
    let at = UNIX_EPOCH + Duration::from_nanos(event["timeNano"].as_u64().context("an event without a time")?);
    let mut attributes: BTreeMap<String, String> = serde_json::from_value(event["Actor"]["Attributes"].take())?;
    attributes.remove("name");
    let words: Vec<String> = attributes.iter().map(|(key, value)| format!("{key}={value}")).collect();
    Ok((at, words.join(" ")))
}

/// A time as `docker events` takes it.
fn timestamp(time: SystemTime) -> Result<String> {
    let unix = time.duration_since(UNIX_EPOCH)?;
    Ok(format!("{}.{:09}", unix.as_secs(), unix.subsec_nanos()))
}
