//! Explains why a service fails: the task, its node, and the end of its log.

use futures::TryStreamExt;
use jiff::{SignedDuration, Timestamp};
use skep_client::tasks::TaskExt;
use skep_client::{Client, Filters, LogOptions};
use skep_model::conditions::TaskFailure;
use skep_model::docker::TaskState;
use skep_model::task::Task;

use crate::ui::changes;
use crate::ui::names::NameCache;
use crate::ui::style::Tone;

/// The last lines of a failed task's log that are shown.
const LOG_LINES: u64 = 5;
/// The lines that are searched for the output of a failed request: a few stack traces of Java.
const SEARCHED_LINES: u64 = 1000;
/// The lines that are shown at each end of that output. Java and Node.js print the error first, and Python last.
const REQUEST_LINES: usize = 6;
/// Lines with less time between them belong to one request. Checks repeat their request less often.
const REQUEST_GAP: SignedDuration = SignedDuration::from_millis(150);

/// The tasks of a service, the newest first. `None` if they can't be read, which must not hide the failure itself.
async fn tasks(client: &Client, service_id: &str) -> Option<Vec<Task>> {
    let mut tasks = client.tasks().list(&Filters::by("service", service_id)).await.ok()?;
    tasks.sort_by(|a, b| b.created_at.cmp(&a.created_at));
    Some(tasks)
}

fn has_failed(task: &Task) -> bool {
    matches!(task.status.state, TaskState::FAILED | TaskState::REJECTED)
}

/// Adds the newest failed task of a service to an error.
pub(crate) async fn explain(client: &Client, service_id: &str, error: String) -> String {
    let tasks = tasks(client, service_id).await.unwrap_or_default();
    match last(client, &tasks, &error).await {
        Some(newest) => format!("{error}\n{newest}"),
        None => error,
    }
}

/// Describes the newest failed task with the end of its log. A reason that `preceding` contains is not repeated.
async fn last(client: &Client, tasks: &[Task], preceding: &str) -> Option<String> {
    // A task that has failed its checks was stopped, or still runs.
    let named = tasks.iter().find(|task| preceding.contains(&task.id));
    let task = named.or_else(|| tasks.iter().find(|task| has_failed(task)))?;
    let mut names = NameCache::new(client, true);
    let service = names.service(&task.service_id).await;
    let mut text = format!("task {} on {}", task.slot_name(&service), names.node(&task.node_id).await);
    if !preceding.contains(&task.status.err) {
        text.push_str(&format!(": {}", task.status.err));
    }
    for line in log_of(client, task, LOG_LINES).await.lines() {
        text.push_str(&format!("\n    {line}"));
    }
    Some(text)
}

/// Describes a failure that the managers have recorded. `when` starts the text. Each line of the log has a mark, so
/// that it can't pose as a line of the command.
pub(crate) fn recorded(when: &str, failure: &TaskFailure, width: usize) -> String {
    let TaskFailure { task, node, image, error, output, .. } = failure;
    let error = error.strip_prefix("task: ").unwrap_or(error).replace('\n', " ");
    let mut text = changes::wrap(&format!("{when}: task {task} ({image}) on {node}: {error}"), width, "  ") + "\n";
    for line in output {
        text += &format!("  {} {line}\n", Tone::Faint.paint('|'));
    }
    text
}

/// The part of a task's log that explains its failure: the output of the request that its checks have repeated, or else
/// its last `lines`.
pub(crate) async fn log_of(client: &Client, task: &Task, lines: u64) -> String {
    if !has_failed(task) {
        let options = LogOptions { tail: Some(SEARCHED_LINES), timestamps: true, ..LogOptions::default() };
        if let Some(output) = repeated_output(&read_log(client, task, &options).await) {
            return output;
        }
    }
    end_of_log(client, task, lines).await
}

/// The last lines of a task's log. Empty if it has none, as a task without a container.
pub(crate) async fn end_of_log(client: &Client, task: &Task, lines: u64) -> String {
    read_log(client, task, &LogOptions { tail: Some(lines), ..LogOptions::default() }).await
}

async fn read_log(client: &Client, task: &Task, options: &LogOptions) -> String {
    let mut log = Vec::new();
    if let Ok(mut frames) = client.tasks().logs(task, options).await {
        while let Ok(Some(frame)) = frames.try_next().await {
            log.extend_from_slice(&frame.bytes);
        }
    }
    String::from_utf8_lossy(&log).into_owned()
}

/// The output of one request, in a log with timestamps. A task that fails a check gets only that request,
/// again and again. So its output is the longest burst of lines that occurs several times, unlike a start or a
/// shutdown.
fn repeated_output(log: &str) -> Option<String> {
    let (mut bursts, mut previous): (Vec<Vec<&str>>, Option<Timestamp>) = (Vec::new(), None);
    for (time, text) in log.lines().filter_map(|line| line.split_once(' ')) {
        let time: Timestamp = time.parse().ok()?;
        match bursts.last_mut().zip(previous) {
            Some((burst, previous)) if time.duration_since(previous) < REQUEST_GAP => burst.push(text),
            _ => bursts.push(vec![text]),
        }
        previous = Some(time);
    }
    let is_repeated = |burst: &&Vec<&str>| bursts.iter().filter(|other| other.len() == burst.len()).count() >= 3;
    let longest = bursts.iter().filter(is_repeated).max_by_key(|burst| burst.len())?;
    if longest.len() <= 2 * REQUEST_LINES {
        return Some(longest.join("\n"));
    }
    let (start, end) = (&longest[..REQUEST_LINES], &longest[longest.len() - REQUEST_LINES..]);
    Some([start, &["..."], end].concat().join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_a_repeated_request_is_found_between_start_and_shutdown() {
        let request = ["Error: no table carts", "  at cart.js:3", "GET /cart 500"];
        let (start, shutdown) = (["a", "b", "c", "listening"], ["bye"]);
        let bursts: [&[&str]; 5] = [&start, &request, &request, &request, &shutdown];
        let mut log = String::new();
        for (second, burst) in bursts.into_iter().enumerate() {
            log.extend(burst.iter().map(|line| format!("2027-01-01T00:00:0{second}.000000000Z {line}\n")));
        }
        assert_eq!(repeated_output(&log), Some(request.join("\n")));
        assert_eq!(repeated_output("2027-01-01T00:00:00Z listening\n"), None);
    }
}
