//! The output of one attempt of Git sync, cut out of the log of its service.

use std::collections::VecDeque;

use futures::TryStreamExt as _;
use jiff::{SignedDuration, Timestamp};
use skep_common::source::{BUILD_LOG_START, build_log_end, git_sync_name};
use skep_model::revision::RevisionDetails;

use crate::lines::{LineDecoder, LogEntry};
use crate::{Client, LogOptions, OrNone as _, Output, Result};

/// The lines of a build log that are returned. An error is at its end.
pub const MAX_LINES: usize = 1000;
/// The lines that are read to find them.
const MAX_READ_LINES: usize = 10 * MAX_LINES;
/// The times are those of the leader, and the log has those of another node.
const CLOCK_TOLERANCE: SignedDuration = SignedDuration::from_mins(1);

/// The build log of a revision. Empty: Git sync has not made it, or the log is gone.
pub async fn of_revision(client: &Client, stack: &str, revision: &RevisionDetails) -> Result<Vec<LogEntry>> {
    let Some(started_at) = &revision.build_started_at else { return Ok(Vec::new()) };
    let until = shifted(&revision.started_at, CLOCK_TOLERANCE);
    let lines = read(client, stack, started_at, LogOptions { until, ..LogOptions::default() }).await?;
    let last = build_log_end(&revision.commit, revision.revision);
    let end = lines.iter().position(|line| line.text == last).map_or(0, |last| last + 1);
    Ok(last_attempt(&lines[..end]).to_vec())
}

/// The build log of the commit that has no revision yet. `started_at`: the `build_started_at` of the stack's source.
pub async fn of_newest_commit(client: &Client, stack: &str, started_at: &str) -> Result<Vec<LogEntry>> {
    let options = LogOptions { tail: Some(MAX_LINES as u64), ..LogOptions::default() };
    Ok(last_attempt(&read(client, stack, started_at, options).await?).to_vec())
}

fn last_attempt(lines: &[LogEntry]) -> &[LogEntry] {
    let start = lines.iter().rposition(|line| line.text.starts_with(BUILD_LOG_START)).unwrap_or(0);
    &lines[start.max(lines.len().saturating_sub(MAX_LINES))..]
}

/// The last lines of the service in the order of their times. It has a new task after each change of its settings.
async fn read(client: &Client, stack: &str, started_at: &str, options: LogOptions) -> Result<Vec<LogEntry>> {
    let Some(service) = client.services().get(&git_sync_name(stack)).await.or_none()? else { return Ok(Vec::new()) };
    let since = shifted(started_at, -CLOCK_TOLERANCE);
    let options = LogOptions { timestamps: true, history: true, since, ..options };
    let mut frames = client.services().logs(&service, &options).await?;
    let (mut decoder, mut lines) = (LineDecoder::new(false, false), VecDeque::new());
    while let Some(frame) = frames.try_next().await? {
        if frame.output != Output::Note {
            lines.extend(decoder.decode(&frame.bytes));
            lines.drain(..lines.len().saturating_sub(MAX_READ_LINES));
        }
    }
    let mut lines = Vec::from(lines);
    lines.sort_by(|a, b| a.time.cmp(&b.time));
    Ok(lines)
}

/// In Unix seconds.
fn shifted(time: &str, by: SignedDuration) -> Option<String> {
    Some(time.parse::<Timestamp>().ok()?.checked_add(by).ok()?.as_second().to_string())
}
