//! Waits until a service has converged and shows its progress. The node computes the progress; this module polls and
//! prints it.

pub(crate) mod display;

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures::{StreamExt, stream};
use skep_client::Client;
use skep_client::services::ServiceSpecExt;
use skep_common::Hinted;
use skep_common::labels::TIME_ZONE;
use skep_model::conditions::{Condition, ConditionKind};
use skep_model::docker::ServiceUpdateStatusStateEnum as UpdateState;
use skep_model::service::{Progress, Service};

use crate::ui::bars::Bars;
use crate::ui::style::Tone;
use crate::ui::{changes, failure, human, output};
pub(crate) use display::ProgressOutput;
use display::{Display, Status};

/// Interval between two requests.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The most services that are polled at the same time: as many bars as fit on a terminal.
const PARALLEL_WAITS: usize = 20;

/// The most broken paths that a deployment names. `skep status` has all of them.
const MAX_OVERLAY_WARNINGS: usize = 3;

/// How long the node may be unreachable, for example while its daemon restarts.
pub(crate) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// A service after a change.
#[derive(Debug, Clone)]
pub(crate) struct Changed {
    pub(crate) id: String,
    /// The revision that the change made, if it made one.
    pub(crate) revision: Option<u64>,
}

/// The operation that the user waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Creation or update: a rollback is an error.
    Change,
    /// A rollback.
    Rollback,
    /// Tasks move to other nodes. Earlier rollbacks do not matter.
    Rebalance,
}

/// The outcome of a change that was not completed, with the CLI's exit status. The worst outcome comes first.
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
}

/// An outcome with its reason.
#[derive(Debug, thiserror::Error)]
#[error("{1}")]
pub(crate) struct NotCompleted(pub(crate) Outcome, pub(crate) String);

/// The user has ended the wait for the services with these ids or names.
#[derive(Debug, thiserror::Error)]
#[error("interrupted; the operation continues in background: \"skep service ps {0}\" shows its progress")]
pub(crate) struct Interrupted(String);

/// Combines the errors of several services into one with the worst outcome.
pub(crate) fn join_errors(errors: &[(&str, anyhow::Error)]) -> Result<()> {
    let Some(worst) = errors.iter().map(|(_, error)| Outcome::of(error)).min() else { return Ok(()) };
    let texts: Vec<_> = errors.iter().map(|(name, error)| format!("{name}: {}", output::error_text(error))).collect();
    bail!(NotCompleted(worst, texts.join("\n")))
}

/// Waits until the service has converged. Ctrl-C ends only the wait, not the operation.
pub(crate) async fn wait(
    client: &Client,
    changed: &Changed,
    output: ProgressOutput,
    operation: Operation,
) -> Result<()> {
    let bars = Bars::stdout();
    let mut display = Display::new(output, bars.clone(), 0);
    let result = tokio::select! {
        done = Box::pin(converge(client, changed, operation, &bars, &mut display)) => done,
        _ = tokio::signal::ctrl_c() => Err(Interrupted(changed.id.clone()).into()),
    };
    let printed = print(&bars, display.end(result.is_ok()));
    if result.is_ok() {
        warn_about_overlay(client).await;
    }
    result.and(printed)
}

/// Waits for several changed services at the same time, each with its name. Returns the errors by name; fails only
/// after Ctrl-C.
pub(crate) async fn wait_for_all<'a>(
    client: &Client,
    services: &[(&'a str, Changed)],
) -> Result<Vec<(&'a str, anyhow::Error)>> {
    let bars = &Bars::stdout();
    let names: Vec<&str> = services.iter().map(|(name, _)| *name).collect();
    let name_width = names.iter().map(|name| name.len()).max().unwrap_or(0);
    let waits = services.iter().map(|(name, changed)| async move {
        let mut display = Display::new(ProgressOutput::Named((*name).to_owned()), bars.clone(), name_width);
        let result = Box::pin(converge(client, changed, Operation::Change, bars, &mut display)).await;
        result.and_then(|()| print(bars, display.note("updated"))).err().map(|error| (*name, error))
    });
    tokio::select! {
        results = stream::iter(waits).buffered(PARALLEL_WAITS).collect::<Vec<_>>() => {
            Ok(results.into_iter().flatten().collect())
        }
        _ = tokio::signal::ctrl_c() => Err(Interrupted(names.join(" ")).into()),
    }
}

async fn converge(
    client: &Client,
    changed: &Changed,
    operation: Operation,
    bars: &Bars,
    display: &mut Display,
) -> Result<()> {
    let service = client.services().get(&changed.id).await?;
    Wait::new(client, service, operation, bars, display).run(changed.revision).await
}

/// Names the nodes that can't reach each other: the new tasks run, but some of their traffic does not arrive. The
/// result of the deployment stands, also if the node does not tell its conditions.
pub(crate) async fn warn_about_overlay(client: &Client) {
    let conditions = client.swarm().health().await.map(|report| report.conditions).unwrap_or_default();
    let faults = conditions.into_iter().filter(|condition| condition.kind == ConditionKind::OverlayDown);
    for Condition { message, hint, .. } in faults.take(MAX_OVERLAY_WARNINGS) {
        output::warning(&Hinted::new(message, hint).to_string());
    }
}

/// Prints lines that stay above the bars.
fn print(bars: &Bars, lines: impl IntoIterator<Item = String>) -> Result<()> {
    lines.into_iter().try_for_each(|line| bars.line(changes::wrap(&line, changes::width(), "  ")))
}

/// What a wait remembers between two answers of the node.
struct Wait<'a> {
    client: &'a Client,
    service: Service,
    operation: Operation,
    bars: &'a Bars,
    display: &'a mut Display,
    /// The reason for a rollback. The managers report the failed task only during the rollback.
    rollback: Option<String>,
    /// Since when all tasks run. Only for the countdown.
    running_since: Option<Instant>,
}

impl<'a> Wait<'a> {
    fn new(
        client: &'a Client,
        service: Service,
        operation: Operation,
        bars: &'a Bars,
        display: &'a mut Display,
    ) -> Self {
        Self { client, service, operation, bars, display, rollback: None, running_since: None }
    }

    async fn run(mut self, revision: Option<u64>) -> Result<()> {
        let mut has_compared = false;
        loop {
            let progress = self.poll().await?;
            let (name, newest) = (self.service.spec.name(), progress.revision);
            if revision.is_some_and(|own| own < newest) {
                let message = format!("service {name} was changed again before this change was completed");
                let hint = format!("\"skep service history {name}\" shows who made it");
                bail!(NotCompleted(Outcome::Replaced, Hinted::new(message, hint).to_string()));
            }
            if let Some(next_run) = progress.next_run.as_ref().filter(|_| progress.converged && progress.wanted == 0) {
                let zone = self.service.spec.label(TIME_ZONE.name).unwrap_or("UTC");
                let text = format!("The next run starts at {} ({zone})", human::time_in_zone(next_run, zone));
                return print(self.bars, self.display.note(&text));
            }
            if let Some(routes) = progress.routes_compared.filter(|_| !std::mem::replace(&mut has_compared, true)) {
                print(self.bars, self.display.note(&compared(routes)))?;
            }
            if let Some(why) = stop_reason(&progress) {
                bail!(failure::explain(self.client, &self.service.id, why).await);
            }
            if !progress.unplaced.is_empty() && !progress.monitoring {
                return self.incomplete(&progress).await;
            }
            let all_run = progress.converged || (progress.monitoring && progress.unplaced.is_empty());
            let step = if all_run { self.converged(&progress).await } else { self.converging(&progress) };
            if step?.is_break() {
                return progress.urls.iter().try_for_each(|url| print(self.bars, self.display.note(url)));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks for the progress until the node answers.
    async fn poll(&mut self) -> Result<Progress> {
        let mut unreachable_since = None;
        loop {
            match self.client.services().progress(&self.service.id).await {
                Err(error) if error.is_temporary() => {
                    if unreachable_since.get_or_insert_with(Instant::now).elapsed() > RECONNECT_TIMEOUT {
                        let name = self.service.spec.name();
                        let unknown = format!("the result of updating service {name} is unknown");
                        return Err(anyhow::Error::new(error).context(unknown));
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                progress => return Ok(progress?),
            }
        }
    }

    /// Fails with the names of the tasks without a node.
    async fn incomplete(&self, progress: &Progress) -> Result<()> {
        let tasks = unplaced_text(self.service.spec.name(), progress);
        let is_rolled_back =
            matches!(update_state(progress), Some(UpdateState::ROLLBACK_COMPLETED | UpdateState::ROLLBACK_PAUSED));
        if is_rolled_back && self.is_undone(progress).await {
            let why = format!("service rolled back: {}", self.rollback.as_deref().unwrap_or("its update failed"));
            let why = failure::explain(self.client, &self.service.id, why).await;
            bail!(NotCompleted(Outcome::RolledBack, format!("{why}\n{tasks}")));
        }
        bail!(tasks)
    }

    fn converging(&mut self, progress: &Progress) -> Result<ControlFlow<()>> {
        let Progress { running, wanted: desired, ref tasks, .. } = *progress;
        self.running_since = None;
        if matches!(update_state(progress), Some(UpdateState::UPDATING | UpdateState::ROLLBACK_STARTED)) {
            self.rollback = rollback_reason(progress).map(str::to_owned).or(self.rollback.take());
        }
        let status = Status { running, desired, tasks, verify: None };
        print(self.bars, self.display.reasons(status, self.rollback.as_deref()))?;
        print(self.bars, self.display.show(status))?;
        Ok(ControlFlow::Continue(()))
    }

    /// Whether a rollback has undone the user's change. Scaling keeps the status of a rollback that began before it.
    async fn is_undone(&self, progress: &Progress) -> bool {
        if self.operation != Operation::Change {
            return false;
        }
        let revisions = self.client.services().history(&self.service.id).await.unwrap_or_default();
        revisions.first().is_none_or(|newest| newest.revision != progress.revision)
    }

    /// Why the revision before the current one has failed. A rollback that replaces no task can end between two polls.
    async fn cause_in_history(&self) -> Option<String> {
        let revisions = self.client.services().history(&self.service.id).await.ok()?;
        revisions
            .into_iter()
            .nth(1)?
            .result
            .filter(|result| result.state == Some(UpdateState::ROLLBACK_STARTED))?
            .message
    }

    async fn converged(&mut self, progress: &Progress) -> Result<ControlFlow<()>> {
        if let Some(end) = rollback_reason(progress)
            && self.is_undone(progress).await
        {
            let cause = match self.rollback.take() {
                Some(cause) => Some(cause),
                None => self.cause_in_history().await,
            };
            let why = format!("service rolled back: {}", cause.as_deref().unwrap_or(end));
            bail!(NotCompleted(Outcome::RolledBack, failure::explain(self.client, &self.service.id, why).await));
        }
        let has_ended = progress.completed > 0 && progress.completed == progress.wanted;
        let is_updated =
            matches!(update_state(progress), Some(UpdateState::COMPLETED | UpdateState::ROLLBACK_COMPLETED));
        let monitor = Duration::from_nanos(u64::try_from(progress.monitor).unwrap_or(0));
        let stable = self.running_since.get_or_insert_with(Instant::now).elapsed();
        let (verify, step) = if progress.monitoring && progress.tasks.iter().any(|task| !task.err.is_empty()) {
            ("A task reports an error; waiting for it to recover...".to_owned(), ControlFlow::Continue(()))
        } else if has_ended && !is_updated {
            // Completed tasks need no monitoring.
            (completion(progress.completed), ControlFlow::Break(()))
        } else if progress.converged {
            (Tone::Good.paint("Service converged"), ControlFlow::Break(()))
        } else {
            // The countdown is an estimate: the managers decide. A pipe gets one line instead.
            let left = if self.bars.is_hidden() { monitor } else { monitor.saturating_sub(stable) };
            let seconds = left.as_millis().div_ceil(1000).max(1);
            (format!("Waiting {seconds} seconds to verify that tasks are stable..."), ControlFlow::Continue(()))
        };
        let status = Status { running: progress.wanted, desired: progress.wanted, tasks: &[], verify: Some(&verify) };
        print(self.bars, self.display.reasons(Status { tasks: &progress.tasks, ..status }, None))?;
        print(self.bars, self.display.show(status))?;
        Ok(step)
    }
}

fn update_state(progress: &Progress) -> Option<UpdateState> {
    progress.update_status.as_ref()?.state
}

/// Why the service is or was rolled back.
fn rollback_reason(progress: &Progress) -> Option<&str> {
    let status = progress.update_status.as_ref()?;
    matches!(status.state?, UpdateState::ROLLBACK_STARTED | UpdateState::ROLLBACK_COMPLETED)
        .then(|| status.message.as_deref().unwrap_or_default())
}

/// Why the update or rollback is paused.
fn stop_reason(Progress { stopped, tasks, .. }: &Progress) -> Option<String> {
    if stopped.is_empty() {
        return None;
    }
    let cause = tasks.iter().find(|task| !stopped.contains(&task.err));
    Some(cause.map_or_else(|| stopped.clone(), |task| format!("{stopped}: {}", task.err)))
}

/// Names the tasks without a node.
fn unplaced_text(service: &str, Progress { running, wanted, unplaced, .. }: &Progress) -> String {
    let lines: String = unplaced.iter().map(|task| format!("\n  {}: {}", task.name, task.reason)).collect();
    let wanted = (*wanted).max(running + unplaced.len() as u64);
    let text = format!("service {service} is incomplete: {running}/{wanted} tasks are up to date and running{lines}");
    let hint =
        "the tasks start as soon as a node is suitable; add a node, or change replicas, constraints or reservations";
    Hinted::new(text, hint).to_string()
}

/// What the verification of a new version has covered.
pub(crate) fn compared(routes: u32) -> String {
    format!("{routes} {} compared", if routes == 1 { "route" } else { "routes" })
}

fn completion(tasks: u64) -> String {
    match tasks {
        1 => "The task completed; its restart policy does not restart it".to_owned(),
        tasks => format!("All {tasks} tasks completed; their restart policy does not restart them"),
    }
}

#[cfg(test)]
mod tests {
    use skep_model::docker::ServiceUpdateStatus;
    use skep_model::docker::TaskState::{self, PREPARING, RUNNING};
    use skep_model::service::TaskProgress;

    use super::*;

    fn task(state: TaskState, error: &str) -> TaskProgress {
        TaskProgress { slot: 1, state, err: error.to_owned() }
    }

    #[test]
    fn a_paused_update_names_the_error_of_a_task_once() {
        for (stopped, expected) in [
            ("", None),
            ("it is paused", Some("it is paused: no such image: x")),
            ("paused after no such image: x", Some("paused after no such image: x")),
        ] {
            let tasks = vec![task(RUNNING, ""), task(PREPARING, "no such image: x")];
            let progress = Progress { stopped: stopped.to_owned(), tasks, ..Progress::default() };
            assert_eq!(stop_reason(&progress).as_deref(), expected);
        }
    }

    #[test]
    fn only_a_rollback_has_a_reason() {
        for (state, expected) in [
            (None, None),
            (Some(UpdateState::UPDATING), None),
            (Some(UpdateState::COMPLETED), None),
            (Some(UpdateState::ROLLBACK_STARTED), Some("why")),
            (Some(UpdateState::ROLLBACK_COMPLETED), Some("why")),
        ] {
            let status = ServiceUpdateStatus { state, message: Some("why".to_owned()), ..Default::default() };
            assert_eq!(rollback_reason(&Progress { update_status: Some(status), ..Progress::default() }), expected);
        }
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
}
