//! Explains why a service fails: the task, its node, and the end of its log.

use futures::TryStreamExt;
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
    let task = tasks.iter().find(|task| has_failed(task))?;
    let mut names = NameCache::new(client, true);
    let service = names.service(&task.service_id).await;
    let mut text = format!("task {} on {}", task.slot_name(&service), names.node(&task.node_id).await);
    if !preceding.contains(&task.status.err) {
        text.push_str(&format!(": {}", task.status.err));
    }
    for line in end_of_log(client, task, LOG_LINES).await.lines() {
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

/// The last lines of a task's log. Empty if it has none, as a task without a container.
pub(crate) async fn end_of_log(client: &Client, task: &Task, lines: u64) -> String {
    let mut log = Vec::new();
    if let Ok(mut frames) = client.tasks().logs(task, &LogOptions { tail: Some(lines), ..LogOptions::default() }).await
    {
        while let Ok(Some(frame)) = frames.try_next().await {
            log.extend_from_slice(&frame.bytes);
        }
    }
    String::from_utf8_lossy(&log).into_owned()
}
