//! Explains why a service fails: the task, its node, and the end of its log.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use serde_json::Value;

use crate::client::{Client, Untyped, escape, filters};
use crate::streams;
use crate::ui::names::{Names, task_name};
use crate::value::At;

/// After so many consecutive failures of a task, the service counts as failed.
const MAX_FAILURES: usize = 3;
/// The most removed tasks that are remembered: enough for the failures of 1,000 slots.
const MAX_REMOVED: usize = 1000 * MAX_FAILURES;
/// The last lines of a failed task's log that are shown.
const LOG_LINES: &str = "5";

/// The tasks of a service, the newest first.
async fn tasks(client: &Client, service_id: &str) -> Result<Vec<Value>> {
    let found = client.get("/tasks", &[("filters", &filters(&[format!("service={service_id}")])?)]).await?;
    let mut tasks = found.as_array().cloned().unwrap_or_default();
    tasks.sort_by(|a, b| b.text("CreatedAt").cmp(a.text("CreatedAt")));
    Ok(tasks)
}

fn has_failed(task: &Value) -> bool {
    matches!(task.text("Status.State"), "failed" | "rejected")
}

/// Whether the tasks of a service end when their work is done.
fn is_job(service: &Value) -> bool {
    ["Spec.Mode.ReplicatedJob", "Spec.Mode.GlobalJob"].iter().any(|mode| !service.at(mode).is_null())
}

/// Whether the tasks of a slot have ended repeatedly since a time (RFC 3339). `tasks`: the newest first.
fn keeps_ending(tasks: &[Value], since: &str, is_job: bool) -> bool {
    let mut slots: BTreeMap<(i64, &str), usize> = BTreeMap::new();
    for task in tasks.iter().filter(|task| task.text("CreatedAt") >= since) {
        let node = if task.number("Slot") == 0 { task.text("NodeID") } else { "" };
        let failures = slots.entry((task.number("Slot"), node)).or_default();
        match task.text("Status.State") {
            _ if has_failed(task) => *failures += 1,
            "complete" if !is_job => *failures += 1,
            // The slot has worked in between.
            "running" | "complete" | "shutdown" => *failures = 0,
            _ => {}
        }
    }
    slots.values().any(|failures| *failures >= MAX_FAILURES)
}

/// Adds the tasks that were `seen` before and are removed by now: the cluster may keep fewer than [`MAX_FAILURES`] of a slot.
fn with_removed(mut tasks: Vec<Value>, seen: Vec<Value>) -> Vec<Value> {
    let ids: BTreeSet<String> = tasks.iter().map(|task| task.text("ID").to_owned()).collect();
    for mut task in seen.into_iter().filter(|task| !ids.contains(task.text("ID"))).take(MAX_REMOVED) {
        // The task was removed although it should run, so it counts as failed.
        if task.text("DesiredState") == "running" {
            task.set("Status.State", "failed".into());
        }
        tasks.push(task);
    }
    tasks
}

/// Returns the reason if the tasks of a slot have failed repeatedly since a time. `seen`: the tasks that earlier calls
/// have found.
pub(crate) async fn repeated(
    client: &Client,
    service: &Value,
    since: &str,
    seen: &mut Vec<Value>,
) -> Result<Option<String>> {
    let tasks = tasks(client, service.text("ID")).await?;
    *seen = with_removed(tasks.clone(), std::mem::take(seen));
    if !keeps_ending(seen, since, is_job(service)) {
        return Ok(None);
    }
    let completed = "its program ends successfully, and the service starts it again\nHint: a program that ends is a job: \
                     --mode replicated-job";
    let unknown = "the reason is not known, because the swarm keeps no ended tasks\nHint: skep swarm update --task-history-limit 5";
    let other = if tasks.iter().any(|task| task.text("Status.State") == "complete") { completed } else { unknown };
    Ok(last(client, &tasks, "").await.or_else(|| Some(other.to_owned())))
}

/// Adds the newest failed task of a service to an error.
pub(crate) async fn explain(client: &Client, service_id: &str, error: String) -> String {
    let Ok(tasks) = tasks(client, service_id).await else { return error };
    match last(client, &tasks, &error).await {
        Some(newest) => format!("{error}\n{newest}"),
        None => error,
    }
}

/// Describes the newest failed task with the end of its log. `said`: the preceding message; a reason that it contains
/// is not repeated.
async fn last(client: &Client, tasks: &[Value], said: &str) -> Option<String> {
    let task = tasks.iter().find(|task| has_failed(task))?;
    let mut names = Names::new(client, true);
    let service = names.service(task.text("ServiceID")).await;
    let node = names.node(task.text("NodeID")).await;
    let mut text = format!("task {} on {node}", task_name(task, &service));
    let reason = task.text("Status.Err");
    if !said.contains(reason) {
        text.push_str(&format!(": {reason}"));
    }
    for line in end_of_log(client, task.text("ID"), LOG_LINES).await.lines() {
        text.push_str(&format!("\n    {line}"));
    }
    Some(text)
}

/// The last lines of a task's log. Empty if it has none, or is removed.
pub(crate) async fn end_of_log(client: &Client, task_id: &str, lines: &str) -> String {
    let path = format!("/tasks/{}", escape(task_id));
    let Ok(task) = client.get(&path, &[]).await else { return String::new() };
    let query = [("stdout", "1"), ("stderr", "1"), ("tail", lines)];
    let mut log = Vec::new();
    if let Ok(stream) = client.stream(&format!("{path}/logs"), &query).await {
        let is_terminal = task.at("Spec.ContainerSpec.TTY").as_bool() == Some(true);
        // A task without a container has no log.
        let _ = streams::read(stream, is_terminal, async |_, bytes: &[u8]| {
            log.extend_from_slice(bytes);
            Ok(())
        })
        .await;
    }
    String::from_utf8_lossy(&log).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_consecutive_failures_of_a_slot_count() {
        let task =
            |slot: i64, at: &str, state: &str| json!({ "Slot": slot, "CreatedAt": at, "Status": { "State": state } });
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
            assert_eq!(keeps_ending(&tasks, "2", false), expected, "{tasks:?}");
        }
        let completed =
            vec![task(1, "5", "running"), task(1, "4", "complete"), task(1, "3", "complete"), task(1, "2", "complete")];
        assert_eq!((keeps_ending(&completed, "2", false), keeps_ending(&completed, "2", true)), (true, false));
    }

    #[test]
    fn tasks_count_after_the_cluster_has_removed_them() {
        let mut seen = Vec::new();
        for (id, expected) in [("1", false), ("1", false), ("2", false), ("3", false), ("4", true)] {
            let task = json!({ "ID": id, "Slot": 1, "CreatedAt": id, "DesiredState": "running", "Status": { "State": "pending" } });
            seen = with_removed(vec![task], seen);
            assert_eq!(keeps_ending(&seen, "1", false), expected, "{id}");
        }
    }
}
