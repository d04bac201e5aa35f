//! Explains why a service fails: the task, its node, and the end of its log.

use std::collections::{BTreeMap, BTreeSet};

use futures::TryStreamExt;
use skep_client::services::ServiceSpecExt;
use skep_client::tasks::TaskExt;
use skep_client::{Client, Filters, LogOptions};
use skep_common::Hinted;
use skep_model::conditions::TaskFailure;
use skep_model::docker::TaskState;
use skep_model::service::Service;
use skep_model::task::Task;

use crate::ui::changes;
use crate::ui::names::NameCache;
use crate::ui::style::Tone;

/// After so many consecutive failures of a task, the service counts as failed.
const MAX_FAILURES: usize = 3;
/// The most removed tasks that are remembered: enough for the failures of 1,000 slots.
const MAX_REMOVED: usize = 1000 * MAX_FAILURES;
/// The last lines of a failed task's log that are shown.
const LOG_LINES: u64 = 5;

/// Finds out whether the tasks of a slot fail repeatedly.
pub(crate) struct FailureCheck {
    /// Older tasks do not count. In the format of RFC 3339.
    since: String,
    /// The tasks that earlier checks have found, the newest first.
    seen: Vec<Task>,
}

impl FailureCheck {
    pub(crate) fn new(since: String) -> Self {
        Self { since, seen: Vec::new() }
    }

    /// Returns the reason if the service keeps failing.
    pub(crate) async fn run(&mut self, client: &Client, service: &Service) -> Option<String> {
        let tasks = tasks(client, &service.id).await?;
        self.record(tasks.clone());
        if !self.keeps_ending(service.spec.mode().is_job()) {
            return None;
        }
        let without_failed_task = if tasks.iter().any(|task| task.status.state == TaskState::COMPLETE) {
            let message = "its program ends successfully, and the service starts it again";
            Hinted::new(message, "a program that ends is a job: --mode replicated-job")
        } else {
            let message = "the reason is not known, because the swarm keeps no ended tasks";
            Hinted::new(message, "skep swarm update --task-history-limit 5")
        };
        Some(last(client, &tasks, "").await.unwrap_or_else(|| without_failed_task.to_string()))
    }

    /// Keeps the tasks that are removed by now, too: the cluster may keep fewer than [`MAX_FAILURES`] of a slot.
    fn record(&mut self, tasks: Vec<Task>) {
        let ids: BTreeSet<String> = tasks.iter().map(|task| task.id.clone()).collect();
        let before = std::mem::replace(&mut self.seen, tasks);
        for mut task in before.into_iter().filter(|task| !ids.contains(&task.id)).take(MAX_REMOVED) {
            // The task was removed although it should run, so it counts as failed.
            if task.desired_state == TaskState::RUNNING {
                task.status.state = TaskState::FAILED;
            }
            self.seen.push(task);
        }
    }

    fn keeps_ending(&self, is_job: bool) -> bool {
        let mut slots = BTreeMap::<_, usize>::new();
        for task in self.seen.iter().filter(|task| task.created_at >= self.since) {
            let failures = slots.entry(task.slot()).or_default();
            match task.status.state {
                _ if has_failed(task) => *failures += 1,
                TaskState::COMPLETE if !is_job => *failures += 1,
                // The slot has worked in between.
                TaskState::RUNNING | TaskState::COMPLETE | TaskState::SHUTDOWN => *failures = 0,
                _ => {}
            }
        }
        slots.values().any(|failures| *failures >= MAX_FAILURES)
    }
}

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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn task(slot: u64, at: &str, state: &str) -> Task {
        let task = json!({
            "ID": at, "Version": {}, "Slot": slot, "CreatedAt": at, "UpdatedAt": at, "DesiredState": "running",
            "Status": { "State": state, "Timestamp": at },
        });
        serde_json::from_value(task).unwrap()
    }

    #[test]
    fn only_consecutive_failures_of_a_slot_count() {
        let check = |seen| FailureCheck { since: "2".to_owned(), seen };
        for (tasks, expected) in [
            (vec![task(1, "4", "rejected"), task(1, "3", "rejected"), task(1, "2", "failed")], true),
            (
                vec![
                    task(1, "4", "preparing"),
                    task(1, "3", "rejected"),
                    task(1, "2", "failed"),
                    task(1, "1", "failed"),
                ],
                false,
            ),
            (vec![task(1, "4", "rejected"), task(2, "3", "rejected"), task(1, "2", "failed")], false),
            (vec![], false),
        ] {
            assert_eq!(check(tasks.clone()).keeps_ending(false), expected, "{tasks:?}");
        }
        let completed =
            vec![task(1, "5", "running"), task(1, "4", "complete"), task(1, "3", "complete"), task(1, "2", "complete")];
        let completed = check(completed);
        assert_eq!((completed.keeps_ending(false), completed.keeps_ending(true)), (true, false));
    }

    #[test]
    fn tasks_count_after_the_cluster_has_removed_them() {
        let mut check = FailureCheck::new("1".to_owned());
        for (id, expected) in [("1", false), ("1", false), ("2", false), ("3", false), ("4", true)] {
            check.record(vec![task(1, id, "pending")]);
            assert_eq!(check.keeps_ending(false), expected, "{id}");
        }
    }
}
