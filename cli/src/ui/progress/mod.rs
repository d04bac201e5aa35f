//! Waits until a service has converged and shows its progress. The node computes the progress; this module polls and prints
//! it.

mod screen;

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures::future::join_all;
use parking_lot::Mutex;
use serde_json::Value;
use skep_common::schedule_labels::TIME_ZONE;

use crate::client::{Client, Untyped, escape};
use crate::commands::service::{Changed, runs};
use crate::ui::{changes, failure, output};
use crate::value::At;
use screen::Screen;

/// The progress on standard output, which all waits of the command share.
static SCREEN: Mutex<Screen> = Mutex::new(Screen::new());

/// Interval between two requests.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of tasks that are shown individually on a terminal.
const MAX_TASK_LINES: i64 = 20;

/// Maximum number of different errors that are printed for one service.
const MAX_ERRORS: usize = 20;

/// How often the tasks of a service with errors are checked for repeated failures.
const FAILURE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long tasks may wait for a suitable node before the command ends.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the node may be unreachable, for example while its daemon restarts.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ServiceState {
    /// Not converged yet.
    Converging {
        /// Running tasks.
        running: i64,
        /// Desired tasks.
        desired: i64,
        /// State of each desired task, by slot.
        tasks: Vec<TaskLine>,
        /// Reason for a rollback, if one is in progress.
        rollback: Option<String>,
    },
    /// Converged at this moment; an update may still be in progress.
    Converged {
        /// Desired tasks.
        desired: i64,
        /// Completed tasks that are not restarted.
        completed: i64,
        /// Whether the managers have finished the update.
        update_finished: bool,
        /// Reason for the rollback, if there was one.
        rollback: Option<String>,
    },
    /// The update or rollback is paused, with the reason.
    Stopped(String),
}

/// The state of one task.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TaskLine {
    /// Slot, or position in the list.
    slot: i64,
    /// State.
    state: String,
    /// Error of this task or of the previous one in its slot; may be empty.
    error: String,
}

impl TaskLine {
    fn new(task: &Value) -> Self {
        Self { slot: task.number("Slot"), state: task.text("State").to_owned(), error: task.text("Err").to_owned() }
    }

    fn text(&self) -> String {
        if self.error.is_empty() { self.state.clone() } else { format!("{}: {}", self.state, self.error) }
    }
}

/// Parses the response to a progress request.
pub(crate) fn read(progress: &Value) -> ServiceState {
    let stopped = progress.text("Stopped");
    if !stopped.is_empty() {
        let mut errors = progress.list("Tasks").iter().map(|task| task.text("Err"));
        let error = errors.find(|error| !error.is_empty() && !stopped.contains(error));
        return ServiceState::Stopped(error.map_or(stopped.to_owned(), |error| format!("{stopped}: {error}")));
    }
    let status = progress.text("UpdateStatus.State");
    let rolls_back = matches!(status, "rollback_started" | "rollback_completed");
    let rollback = rolls_back.then(|| progress.text("UpdateStatus.Message").to_owned());
    let desired = progress.number("Wanted");
    if progress.at("Converged").as_bool() == Some(true) {
        let update_finished = matches!(status, "completed" | "rollback_completed");
        return ServiceState::Converged { desired, completed: progress.number("Completed"), update_finished, rollback };
    }
    let tasks = progress.list("Tasks").iter().map(TaskLine::new).collect();
    ServiceState::Converging { running: progress.number("Running"), desired, tasks, rollback }
}

/// The operation that the user waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Creation or update: a rollback is an error.
    Change,
    /// A rollback.
    Rollback,
    /// Tasks move to other nodes. Earlier rollbacks and failures do not matter.
    Rebalance,
    /// Another service waits until a container of this one has started.
    Start,
    /// Another service waits until the tasks of this one are healthy. They are not monitored after that.
    Health,
    /// Another service waits until the tasks of this one have completed.
    Completion,
}

/// What is printed during the wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ProgressOutput {
    /// The number of running tasks, and errors.
    Progress,
    /// One line and errors, after the name of the service.
    Named(String),
    Nothing,
}

/// The outcome of a change that was not completed, with the program's exit status. The worst outcome comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    Failed = 1,
    RolledBack = 2,
    /// A newer change of the service has replaced this change.
    Replaced = 3,
}

impl Outcome {
    pub(crate) fn of(error: &anyhow::Error) -> Self {
        error.downcast_ref::<NotCompleted>().map_or(Self::Failed, |error| error.0)
    }

    fn word(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::RolledBack => "rolled back",
            Self::Replaced => "replaced by a newer change",
        }
    }
}

/// An outcome with its reason.
#[derive(Debug, thiserror::Error)]
#[error("{1}")]
struct NotCompleted(Outcome, String);

/// Combines the errors of several services into one with the worst outcome.
pub(crate) fn join_errors(errors: &[(&str, anyhow::Error)]) -> Result<()> {
    let Some(worst) = errors.iter().map(|(_, error)| Outcome::of(error)).min() else { return Ok(()) };
    let texts: Vec<_> = errors.iter().map(|(name, error)| format!("{name}: {}", output::error_text(error))).collect();
    bail!(NotCompleted(worst, texts.join("\n")))
}

/// Waits for several services at the same time, and prints the result of each after its name.
pub(crate) async fn wait_for_all(client: &Client, services: &[(String, Changed)], operation: Operation) -> Result<()> {
    let results = services.iter().map(async |(name, service)| {
        let result = wait(client, service, ProgressOutput::Named(name.clone()), operation).await;
        let word = match &result {
            Ok(()) => "completed",
            Err(error) if error.is::<Interrupted>() => "continues in background",
            Err(error) => Outcome::of(error).word(),
        };
        let printed = print(|screen, width| screen.note(&format!("{name}: {word}"), width));
        result.and(printed).err().map(|error| (name.as_str(), error))
    });
    join_errors(&join_all(results).await.into_iter().flatten().collect::<Vec<_>>())
}

/// The user has ended the wait for the service with this id.
#[derive(Debug, thiserror::Error)]
#[error("interrupted; the operation continues in background: \"skep service ps {0}\" shows its progress")]
pub(crate) struct Interrupted(String);

/// Waits until the service has converged. Ctrl-C ends only the wait, not the operation.
pub(crate) async fn wait(
    client: &Client,
    service: &Changed,
    output: ProgressOutput,
    operation: Operation,
) -> Result<()> {
    let mut display = Display { output, printed: BTreeSet::new(), rollback: String::new() };
    let result = tokio::select! {
        done = converge(client, service, &mut display, operation) => done,
        _ = tokio::signal::ctrl_c() => Err(Interrupted(service.id.clone()).into()),
    };
    let printed = print(|screen, width| display.end(screen, width, result.is_ok()));
    result.and(printed)
}

/// Changes the screen, and writes the difference.
fn print(change: impl FnOnce(&mut Screen, Option<usize>) -> String) -> Result<()> {
    let width = std::io::stdout().is_terminal().then(changes::width);
    output::raw(change(&mut SCREEN.lock(), width).as_bytes())
}

async fn converge(client: &Client, service: &Changed, display: &mut Display, operation: Operation) -> Result<()> {
    let id = service.id.as_str();
    let path = format!("/services/{}/progress", escape(id));
    let mut converged_since: Option<Instant> = None;
    // The managers report the failed task only during the rollback, so it is kept for the final error.
    let mut cause: Option<String> = None;
    let found = client.get(&format!("/services/{}", escape(id)), &[]).await?;
    let name = found.text("Spec.Name");
    // With these settings, the managers complete an update although its tasks fail.
    let policy = found.at(if operation == Operation::Rollback { "Spec.RollbackConfig" } else { "Spec.UpdateConfig" });
    let is_tolerant = policy.text("FailureAction") == "continue" || policy["MaxFailureRatio"].as_f64() > Some(0.0);
    let mut is_monitored = false;
    let since = match operation {
        Operation::Rebalance => jiff::Timestamp::now().to_string(),
        _ => found.text("UpdatedAt").to_owned(),
    };
    let (mut checked, mut has_run, mut seen) = (Instant::now(), false, Vec::new());
    let (mut unplaced, mut unreachable): (Option<Instant>, Option<Instant>) = (None, None);
    loop {
        let progress = match client.get(&path, &[]).await {
            Err(error) if is_temporary(&error) => {
                if unreachable.get_or_insert_with(Instant::now).elapsed() > RECONNECT_TIMEOUT {
                    return Err(error.context(format!("the result of the change of service {name} is not known")));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            progress => progress?,
        };
        unreachable = None;
        let newest = progress.number("Revision");
        if service.revision != 0 && newest > service.revision {
            bail!(NotCompleted(
                Outcome::Replaced,
                format!(
                    "service {name} was changed again before revision {} was completed: revision {newest} replaced it\nHint: \
                 \"skep service history {name}\" shows who made it",
                    service.revision
                )
            ));
        }
        let next_run = progress.text("NextRun");
        if progress.at("Converged").as_bool() == Some(true) && progress.number("Wanted") == 0 && !next_run.is_empty() {
            let zone = found["Spec"]["Labels"][TIME_ZONE].as_str().unwrap_or("UTC");
            let next_run = runs::local(next_run, zone);
            let text = format!("The next run starts at {next_run} ({zone})");
            return print(|screen, width| display.note(screen, width, &text));
        }
        match read(&progress) {
            ServiceState::Stopped(why) => {
                bail!(failure::explain(client, id, why).await);
            }
            ServiceState::Converging { running, desired, tasks, rollback } => {
                let has_started = |task: &TaskLine| task.state == "starting" || task.error.contains("non-zero exit");
                if operation == Operation::Start && (running > 0 || tasks.iter().any(has_started)) {
                    return Ok(());
                }
                converged_since = None;
                // The managers decide when an update has failed.
                let decides = matches!(progress.text("UpdateStatus.State"), "updating" | "rollback_started");
                is_monitored |= decides && !is_tolerant;
                let may_fail = !decides && (has_run || running == 0 || tasks.iter().any(|task| !task.error.is_empty()));
                if may_fail && checked.elapsed() >= FAILURE_CHECK_INTERVAL {
                    checked = Instant::now();
                    if let Ok(Some(why)) = failure::repeated(client, &found, &since, &mut seen).await {
                        bail!("the service fails again and again; the cluster continues to start it\n{why}");
                    }
                }
                match placement_error(&tasks) {
                    Some(error) if unplaced.get_or_insert_with(Instant::now).elapsed() > PLACEMENT_TIMEOUT => {
                        bail!(
                            "service {name} waits: {error}\nHint: the cluster starts the task as soon as that has changed; \
                             \"skep service ps {name}\" shows it"
                        );
                    }
                    Some(_) => {}
                    None => unplaced = None,
                }
                cause = rollback.filter(|_| decides).or(cause);
                print(|screen, width| {
                    display.reasons(screen, width, desired, &tasks, cause.as_deref())
                        + &display.show(screen, width, (running, desired), &tasks, "")
                })?;
            }
            ServiceState::Converged { desired, completed, update_finished, rollback } => {
                (has_run, unplaced) = (true, None);
                let is_change = !matches!(operation, Operation::Rollback | Operation::Rebalance);
                if let Some(end) = rollback.filter(|_| is_change) {
                    let why = format!("service rolled back: {}", cause.unwrap_or(end));
                    bail!(NotCompleted(Outcome::RolledBack, failure::explain(client, id, why).await));
                }
                let show =
                    |verify: &str| print(|screen, width| display.show(screen, width, (desired, desired), &[], verify));
                let monitor = Duration::from_nanos(u64::try_from(progress.number("Monitor")).unwrap_or(0));
                let stable = converged_since.get_or_insert_with(Instant::now).elapsed();
                if operation == Operation::Health && completed > 0 && completed == desired {
                    bail!(
                        "service {name} is not healthy: its tasks have ended, and its restart policy starts no others"
                    );
                }
                // Completed tasks need no monitoring.
                if completed > 0 && completed == desired && !update_finished {
                    return show(&completion(completed));
                }
                // The managers have already monitored the tasks of an update.
                if (update_finished && is_monitored)
                    || stable >= monitor
                    || matches!(operation, Operation::Start | Operation::Health | Operation::Completion)
                {
                    return show("Service converged");
                }
                // A pipe gets one line instead of a countdown.
                let left = if std::io::stdout().is_terminal() { monitor - stable } else { monitor };
                show(&format!(
                    "Waiting {} seconds to verify that tasks are stable...",
                    left.as_millis().div_ceil(1000)
                ))?;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether the node may answer later: it restarts, or the managers elect a leader.
fn is_temporary(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_none_or(skep_client::Error::is_temporary)
}

/// Why tasks have no node, if nothing else is still in progress.
fn placement_error(tasks: &[TaskLine]) -> Option<&str> {
    let is_unplaced = |task: &&TaskLine| task.state == "pending" && !task.error.is_empty();
    let is_settled =
        tasks.iter().all(|task| is_unplaced(&task) || matches!(task.state.as_str(), "running" | "complete"));
    tasks.iter().find(is_unplaced).filter(|_| is_settled).map(|task| task.error.as_str())
}

fn completion(tasks: i64) -> String {
    match tasks {
        1 => "The task completed; its restart policy does not start it again".to_owned(),
        tasks => format!("All {tasks} tasks completed; their restart policy does not start them again"),
    }
}

/// Formats the overall progress. While a service is scaled down, more tasks run than desired.
fn overall(running: i64, desired: i64) -> String {
    let rest = match running - desired {
        more if more > 0 => format!(", {more} to be removed"),
        _ => String::new(),
    };
    format!("{} out of {desired} tasks{rest}\n", running.min(desired))
}

/// Formats each error that was not printed before.
fn new_errors(printed: &mut BTreeSet<String>, desired: i64, tasks: &[TaskLine]) -> Vec<String> {
    let failing = tasks.iter().filter(|task| !task.error.is_empty());
    let new = failing.filter(|task| printed.len() < MAX_ERRORS && printed.insert(task.error.clone()));
    new.map(|task| format!("{}/{desired}: {}", task.slot, task.error)).collect()
}

/// The progress of one service. Its methods return what has to be written, as those of [`Screen`] do.
struct Display {
    output: ProgressOutput,
    /// Errors that were already printed, at most [`MAX_ERRORS`].
    printed: BTreeSet<String>,
    /// The reason for the rollback that was already printed.
    rollback: String,
}

impl Display {
    /// Adds a permanent line above the progress.
    fn note(&self, screen: &mut Screen, width: Option<usize>, line: &str) -> String {
        match &self.output {
            ProgressOutput::Progress => screen.note(line, width),
            ProgressOutput::Named(service) => screen.note(&format!("{service}: {line}"), width),
            ProgressOutput::Nothing => String::new(),
        }
    }

    /// Shows each error and the reason for a rollback once.
    fn reasons(
        &mut self,
        screen: &mut Screen,
        width: Option<usize>,
        desired: i64,
        tasks: &[TaskLine],
        rollback: Option<&str>,
    ) -> String {
        let mut lines = new_errors(&mut self.printed, desired, tasks);
        if let Some(why) = rollback.filter(|why| !why.is_empty() && *why != self.rollback) {
            why.clone_into(&mut self.rollback);
            lines.push(format!("rollback: {why}"));
        }
        lines.iter().map(|line| self.note(screen, width, line)).collect()
    }

    /// Shows the current state of the service.
    fn show(
        &self,
        screen: &mut Screen,
        width: Option<usize>,
        (running, desired): (i64, i64),
        tasks: &[TaskLine],
        verify: &str,
    ) -> String {
        let count = overall(running, desired);
        match &self.output {
            ProgressOutput::Progress => {
                let mut text = format!("overall progress: {count}");
                for task in tasks.iter().filter(|_| width.is_some() && desired <= MAX_TASK_LINES) {
                    text.push_str(&format!("{}/{desired}: {}\n", task.slot, task.text()));
                }
                if !verify.is_empty() {
                    text.push_str(&format!("verify: {verify}\n"));
                }
                screen.set("", &text, width)
            }
            ProgressOutput::Named(service) => screen.set(service, &format!("{service}: {count}"), width),
            ProgressOutput::Nothing => String::new(),
        }
    }

    /// Erases the service's progress, unless it is the final output of the command.
    fn end(&self, screen: &mut Screen, width: Option<usize>, is_completed: bool) -> String {
        if is_completed && self.output == ProgressOutput::Progress {
            screen.keep();
        }
        screen.set(if let ProgressOutput::Named(service) = &self.output { service } else { "" }, "", width)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn progress_responses_are_parsed() {
        let summary = |status: &str, converged: bool, stopped: &str| {
            json!({ "Wanted": 2, "Running": 1, "Completed": 0, "Converged": converged, "Stopped": stopped,
                    "UpdateStatus": { "State": status, "Message": "why" },
                    "Tasks": [{ "Slot": 1, "State": "running", "Err": "" },
                              { "Slot": 2, "State": "preparing", "Err": "no such image: x" }] })
        };
        let ServiceState::Converging { running: 1, desired: 2, tasks, rollback: None } =
            read(&summary("updating", false, ""))
        else {
            unreachable!()
        };
        assert_eq!(tasks.iter().map(TaskLine::text).collect::<Vec<_>>(), ["running", "preparing: no such image: x"]);
        let there = |update_finished, rollback: Option<&str>| ServiceState::Converged {
            desired: 2,
            completed: 0,
            update_finished,
            rollback: rollback.map(str::to_owned),
        };
        assert_eq!(read(&summary("", true, "")), there(false, None));
        assert_eq!(read(&summary("completed", true, "")), there(true, None));
        assert_eq!(read(&summary("rollback_completed", true, "")), there(true, Some("why")));
        let paused = "it is paused: no such image: x".to_owned();
        assert_eq!(read(&summary("paused", false, "it is paused")), ServiceState::Stopped(paused));
        assert_eq!(
            read(&json!({ "Converged": true })),
            ServiceState::Converged { desired: 0, completed: 0, update_finished: false, rollback: None }
        );
    }

    #[test]
    fn progress_is_one_block_on_a_terminal_and_one_line_for_each_change_in_a_pipe() {
        let error =
            "No such image: registry.example.com/shop/frontend:2: cannot reach the registry: connection refused";
        let task = |slot, state: &str, error: &str| TaskLine { slot, state: state.to_owned(), error: error.to_owned() };
        let steps = [
            (0, vec![task(1, "preparing", ""), task(2, "preparing", "")], ""),
            (1, vec![task(1, "running", ""), task(2, "preparing", error)], ""),
            (2, Vec::new(), "Service converged"),
        ];
        let mut all = String::new();
        for (title, width) in [("80 columns", Some(80)), ("160 columns", Some(160)), ("pipe", None)] {
            let named = |name: &str| ProgressOutput::Named(name.to_owned());
            for (kind, output) in [("service", ProgressOutput::Progress), ("stack", named("shop_web"))] {
                let display = |output| Display { output, printed: BTreeSet::new(), rollback: String::new() };
                let (mut screen, mut out) = (Screen::new(), String::new());
                if kind == "stack" {
                    out += &display(named("shop_db")).show(&mut screen, width, (0, 1), &[], "");
                }
                let mut display = display(output);
                // The second answer of the node with the same state prints nothing.
                for (running, tasks, verify) in steps.iter().flat_map(|step| [step, step]) {
                    out += &display.reasons(&mut screen, width, 2, tasks, None);
                    out += &display.show(&mut screen, width, (*running, 2), tasks, verify);
                }
                out += &display.end(&mut screen, width, true);
                let out = out.replace("A\x1b[0J", ">\n").replace("\x1b[", "<lines erased: ");
                assert!(out.lines().all(|line| line.chars().count() <= width.unwrap_or(usize::MAX)), "{out}");
                all += &format!("== {kind}, {title}\n{out}\n");
            }
        }
        insta::assert_snapshot!(all);
    }

    #[test]
    fn several_services_end_with_the_worst_outcome() {
        use Outcome::{Failed, Replaced, RolledBack};
        for (outcomes, expected) in [
            (vec![], None),
            (vec![Replaced], Some(3)),
            (vec![Replaced, RolledBack], Some(2)),
            (vec![RolledBack, Failed], Some(1)),
        ] {
            let errors: Vec<_> = outcomes.iter().map(|end| ("web", NotCompleted(*end, String::new()).into())).collect();
            assert_eq!(join_errors(&errors).err().map(|error| Outcome::of(&error) as u8), expected);
        }
    }

    #[test]
    fn surplus_tasks_do_not_count_as_progress() {
        assert_eq!(overall(1, 3), "1 out of 3 tasks\n");
        assert_eq!(overall(5, 3), "3 out of 3 tasks, 2 to be removed\n");
    }

    #[test]
    fn only_tasks_without_a_node_wait_for_a_placement() {
        let task = |state: &str, error: &str| TaskLine { slot: 1, state: state.to_owned(), error: error.to_owned() };
        for (tasks, expected) in [
            (vec![task("running", ""), task("pending", "no suitable node")], Some("no suitable node")),
            (vec![task("preparing", ""), task("pending", "no suitable node")], None),
            (vec![task("pending", "")], None),
            (vec![task("running", "exit code 1")], None),
        ] {
            assert_eq!(placement_error(&tasks), expected, "{tasks:?}");
        }
    }

    #[test]
    fn an_error_is_printed_once() {
        let task = |slot, error: &str| TaskLine { slot, state: "preparing".to_owned(), error: error.to_owned() };
        let tasks = [task(1, "no such image: x"), task(2, "no such image: x"), task(3, "")];
        let mut printed = BTreeSet::new();
        assert_eq!(new_errors(&mut printed, 3, &tasks), ["1/3: no such image: x"]);
        assert_eq!(new_errors(&mut printed, 3, &tasks), Vec::<String>::new());
    }
}
