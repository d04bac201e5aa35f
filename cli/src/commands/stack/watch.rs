//! Shows the progress of a deployment or removal until it has ended. The managers carry it out, and decide its result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use skep_client::{Client, OrNone};
use skep_common::Hinted;
use skep_model::conditions::ConditionKind::{Starting, Updating};
use skep_model::conditions::Severity;
use skep_model::revision::{DeploymentResult, RevisionDetails};
use skep_model::stack::{StackDetails, StackProgress};

use crate::ui::bars::Bars;
use crate::ui::progress::display::{Display, Status};
use crate::ui::progress::{NotCompleted, Outcome, ProgressOutput, RECONNECT_TIMEOUT, compared, warn_about_overlay};
use crate::ui::style::Tone;
use crate::ui::{changes, failure, output};

/// The first interval between two requests. It doubles, so that a short deployment ends soon and a long one costs
/// little.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(25);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a command waits for the tasks of a removed stack: longer than most stop grace periods.
const REMOVAL_TIMEOUT: Duration = Duration::from_mins(5);
/// How long a deployment without changes waits for tasks that are starting.
const START_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a command waits for the log of a failed task. Its node may hang.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
/// The last lines of that log that are shown.
const LOG_LINES: u64 = 5;
/// The most lines about errors of tasks and about dependencies that are printed.
const MAX_REMARKS: usize = 50;

/// Waits for the result of a revision, and of the rollback that may follow it. `shown`: notes that the plan has had.
pub(super) async fn deployment(client: &Client, stack: &str, revision: u64, shown: &[String]) -> Result<()> {
    let mut watcher = DeploymentWatcher::new(client, stack, shown);
    // No advice to roll back: after a failure the managers do that, and a second rollback would go one revision too
    // far.
    let interrupted = || {
        let message = format!("interrupted; the managers continue the deployment of stack {stack}");
        Hinted::new(message, format!("\"skep stack wait --revision {revision} {stack}\" shows its result"))
    };
    tokio::select! {
        result = Box::pin(watcher.run(revision)) => result,
        _ = tokio::signal::ctrl_c() => bail!(interrupted()),
    }
}

/// Waits until the tasks of a removed stack have stopped.
pub(super) async fn removal(client: &Client, stack: &str) -> Result<()> {
    let gone = async {
        while read(client, stack).await?.is_some_and(|found| found.removing) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    let continues = |why: &str| {
        let message = format!("{why}; the managers continue to remove stack {stack}");
        Hinted::new(message, "\"skep task ls\" shows the tasks that are still running")
    };
    tokio::select! {
        result = Box::pin(gone) => result,
        () = tokio::time::sleep(REMOVAL_TIMEOUT) => bail!(continues("timed out waiting for tasks to stop")),
        _ = tokio::signal::ctrl_c() => bail!(continues("interrupted")),
    }
}

/// The error for a stack whose services do not all work. `state`: a clause about the stack.
pub(super) fn with_problems(stack: &str, state: &str, problems: &[String]) -> anyhow::Error {
    let message = format!("{state}, but:\n  {}", problems.join("\n  "));
    Hinted::new(message, format!("\"skep status {stack}\" shows the current state")).into()
}

/// Prints the addresses of a healthy stack, and the nodes that can't reach each other. The result stands, also if the
/// node does not tell them.
pub(super) async fn print_urls(client: &Client, stack: &str) -> Result<()> {
    warn_about_overlay(client).await;
    client.stacks().get(stack).await.unwrap_or_default().urls.iter().try_for_each(output::line)
}

/// The critical conditions of a stack, such as a full disk under its database. Empty also if the node does not tell
/// them.
async fn critical_conditions(client: &Client, stack: &str) -> Vec<String> {
    let conditions = client.swarm().health().await.map(|report| report.conditions).unwrap_or_default();
    let critical = conditions
        .into_iter()
        .filter(|condition| condition.object.stack == stack && condition.severity == Severity::Critical);
    critical.map(|condition| condition.message).take(MAX_REMARKS).collect()
}

/// Waits for a limited time while services of a stack start or are updated.
pub(super) async fn starting_tasks(client: &Client, stack: &str) {
    let started = Instant::now();
    while started.elapsed() < START_TIMEOUT {
        let conditions = client.swarm().health().await.map(|report| report.conditions).unwrap_or_default();
        if !conditions
            .iter()
            .any(|condition| condition.object.stack == stack && matches!(condition.kind, Starting | Updating))
        {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Asks for a stack until the node answers. `None`: it does not exist.
pub(super) async fn read(client: &Client, stack: &str) -> Result<Option<StackDetails>> {
    let started = Instant::now();
    loop {
        match client.stacks().get(stack).await.or_none() {
            Err(error) if error.is_temporary() && started.elapsed() > RECONNECT_TIMEOUT => {
                let hint =
                    format!("the managers continue; \"skep stack wait {stack}\" on any of them shows the result");
                let unknown = Hinted::new(format!("can't tell whether the change of stack {stack} succeeded"), hint);
                return Err(anyhow::Error::new(error).context(unknown));
            }
            Err(error) if error.is_temporary() => tokio::time::sleep(POLL_INTERVAL).await,
            found => return Ok(found?),
        }
    }
}

/// What a wait remembers between two answers of the node.
struct DeploymentWatcher<'a> {
    client: &'a Client,
    stack: &'a str,
    shown_notes: &'a [String],
    bars: Bars,
    services: BTreeMap<String, Display>,
    /// The lines about errors and dependencies that were printed.
    remarks: BTreeSet<String>,
}

impl<'a> DeploymentWatcher<'a> {
    fn new(client: &'a Client, stack: &'a str, shown_notes: &'a [String]) -> Self {
        Self { client, stack, shown_notes, bars: Bars::stdout(), services: BTreeMap::new(), remarks: BTreeSet::new() }
    }

    async fn run(&mut self, revision: u64) -> Result<()> {
        let stack = self.stack;
        let (own, rollback) = self.until_end(revision).await?;
        let subject = format!("revision {revision} of stack {stack}");
        match own.result {
            DeploymentResult::Deployed if own.problems.is_empty() => {
                let restores = own.restores.map(|to| format!(" (rollback to revision {to})")).unwrap_or_default();
                // The result may be old, and does not depend on what has happened since.
                critical_conditions(self.client, stack).await.iter().for_each(|text| output::warning(text));
                let deployed = Tone::Good.paint("deployed");
                self.print(&format!("Revision {revision} of stack {stack} is {deployed}{restores}"))?;
                return print_urls(self.client, stack).await;
            }
            DeploymentResult::Deployed => {
                return Err(with_problems(stack, &format!("{subject} is deployed"), &own.problems));
            }
            DeploymentResult::Replaced => {
                let hint = format!("\"skep stack history {stack}\" shows the revisions");
                let message = Hinted::new(format!("{subject} was not completed: {}", own.cause), hint);
                bail!(NotCompleted(Outcome::Replaced, message.into()));
            }
            DeploymentResult::Deploying | DeploymentResult::Failed | DeploymentResult::RolledBack => {}
        }
        // Now, because the rollback may remove the task.
        let cause = self.explain(&own).await;
        let Some(rollback) = rollback else {
            let problems: String = own.problems.iter().map(|problem| format!("\n{problem}")).collect();
            let hint = format!("the stack was not rolled back; deploy a fix, or see \"skep stack history {stack}\"");
            bail!(Hinted::new(format!("{subject} failed: {cause}{problems}"), hint));
        };
        let to = rollback.restores.unwrap_or_default();
        self.print(&format!("Revision {revision} {}; rolling back to revision {to}", Tone::Bad.paint("failed")))?;
        let (rollback, _) = self.until_end(rollback.revision).await?;
        if rollback.result != DeploymentResult::Deployed {
            let message = format!(
                "{subject} failed: {cause}\nthe rollback to revision {to} was not completed: {}",
                rollback.cause
            );
            bail!(Hinted::new(message, format!("\"skep status {stack}\" shows which services are healthy")));
        }
        let problems: String =
            rollback.problems.iter().map(|problem| format!("\nafter the rollback: {problem}")).collect();
        let message = format!("{subject} failed and was rolled back to revision {to}: {cause}{problems}");
        bail!(NotCompleted(Outcome::RolledBack, message))
    }

    /// Shows the progress of a revision. Returns it when its deployment has ended, with the rollback that undoes it.
    async fn until_end(&mut self, revision: u64) -> Result<(RevisionDetails, Option<RevisionDetails>)> {
        let mut interval = FIRST_POLL_INTERVAL;
        loop {
            let found = read(self.client, self.stack).await?.unwrap_or_default();
            let Some(own) = found.revisions.iter().find(|own| own.revision == revision) else {
                let message =
                    format!("stack {} was removed, or does not have revision {revision} any more", self.stack);
                bail!(NotCompleted(Outcome::Replaced, message));
            };
            if own.result != DeploymentResult::Deploying {
                self.services.clear();
                own.notes.iter().filter(|note| !self.shown_notes.contains(note)).for_each(|note| output::warning(note));
                let rollback = found.revisions.iter().find(|later| later.undoes == Some(revision));
                return Ok((own.clone(), rollback.cloned()));
            }
            let name_width = found.progress.iter().map(|progress| progress.service.len()).max().unwrap_or(0);
            found.progress.iter().try_for_each(|progress| self.show(progress, name_width))?;
            tokio::time::sleep(interval).await;
            interval = POLL_INTERVAL.min(2 * interval);
        }
    }

    /// Draws the bar of a service; in a pipe, prints a line if it has changed.
    fn show(&mut self, progress: &StackProgress, name_width: usize) -> Result<()> {
        let StackProgress { service, waits_for, wanted, running, error, routes_compared } = progress;
        if !waits_for.is_empty() {
            return self.remark(format!("{service}: waiting for {}", waits_for.join(", ")));
        }
        if !error.is_empty() {
            self.remark(format!("{service}: {}", Tone::Bad.paint(error.trim_start_matches("task: "))))?;
        }
        if *routes_compared > 0 {
            self.remark(format!("{service}: {}", compared(*routes_compared)))?;
        }
        let new = || Display::new(ProgressOutput::Named(service.clone()), self.bars.clone(), name_width);
        let display = self.services.entry(service.clone()).or_insert_with(new);
        let lines = display.show(Status { running: *running, desired: *wanted, tasks: &[], verify: None });
        lines.iter().try_for_each(|line| self.print(line))
    }

    /// Prints a line once.
    fn remark(&mut self, line: String) -> Result<()> {
        if self.remarks.len() < MAX_REMARKS && self.remarks.insert(line.clone()) { self.print(&line) } else { Ok(()) }
    }

    /// The cause of a failure, with the end of the failed task's log.
    async fn explain(&self, failed: &RevisionDetails) -> String {
        let mut log = failed.failed_task_log.clone();
        if log.is_empty() && !failed.failed_task_id.is_empty() {
            let read = async {
                let task = self.client.tasks().get(&failed.failed_task_id).await.ok()?;
                Some(failure::log_of(self.client, &task, LOG_LINES).await)
            };
            let text = tokio::time::timeout(LOG_TIMEOUT, read).await.ok().flatten().unwrap_or_default();
            log = text.lines().map(str::to_owned).collect();
        }
        log.iter().fold(failed.cause.clone(), |text, line| format!("{text}\n    {line}"))
    }

    fn print(&self, text: &str) -> Result<()> {
        self.bars.line(changes::wrap(text, changes::width(), "  "))
    }
}
