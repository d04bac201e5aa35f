//! `skep stack history` and `ls`: the revisions of stacks, who made them, what they changed, and how they ended.

use anyhow::{Context as _, Result};
use skep_client::revisions::ServiceHistories;
use skep_client::{Client, build_log, history};
use skep_model::conditions::SubjectKind;
use skep_model::revision::{DeploymentResult, RevisionDetails};
use skep_model::source::SourceDetails;
use skep_model::stack::StackDetails;

use super::plan;
use crate::ui::output::{self, ListArgs};
use crate::ui::style::Tone;
use crate::ui::table::{self, HealthColumn, Table};
use crate::ui::{changes, human};

pub(super) async fn ls(client: &Client, args: &ListArgs) -> Result<()> {
    let stacks = client.stacks().list().await?;
    let mut table = Table::new(&stacks);
    table.column("Name", "NAME", |stack| &stack.name);
    table.column("Services", "SERVICES", |stack| stack.services);
    table.column("Revision", "REVISION", |stack| stack.revisions.first().map(|newest| newest.revision));
    table.column("Result", "RESULT", state).tone(tone_of_state);
    let newest = || stacks.iter().filter_map(|stack| stack.revisions.first());
    table
        .column("Commit", "COMMIT", |stack| stack.revisions.first().map(RevisionDetails::short_commit))
        .shown_if(newest().any(|revision| !revision.commit.is_empty()))
        .low_priority();
    table
        .column("Note", "NOTE", |stack| stack.revisions.first().map(|newest| &newest.note))
        .shown_if(newest().any(|revision| !revision.note.is_empty()))
        .low_priority();
    let follows = stacks.iter().any(|stack| stack.source.is_some());
    table.column("Source", "FOLLOWS", |stack| stack.source.as_ref().map(SourceDetails::location)).shown_if(follows);
    table
        .column("LastPoll", "LAST POLL", |stack| {
            stack.source.as_ref().map(|source| last_poll(source, &stack.revisions))
        })
        .shown_if(follows);
    if let Some(health) = HealthColumn::read(client, args).await {
        health.add_to(&mut table, SubjectKind::Stack, |stack| &stack.name);
    }
    table.print(args)
}

fn last_poll(source: &SourceDetails, revisions: &[RevisionDetails]) -> String {
    let result = if source.poll_error.is_empty() { source.summary(revisions) } else { "failed".to_owned() };
    format!("{}: {result}", human::ago(&source.polled_at))
}

/// What the last deployment of a stack has left.
fn state(stack: &StackDetails) -> &'static str {
    match stack.revisions.first().map(|newest| (newest.result, newest.undoes.is_some())) {
        _ if stack.removing => "removing",
        None => "",
        Some((DeploymentResult::Deploying, true)) => "rolling back",
        Some((DeploymentResult::Deployed, true)) => "rolled back",
        Some((result, _)) => word(result),
    }
}

fn word(result: DeploymentResult) -> &'static str {
    match result {
        DeploymentResult::Deploying => "deploying",
        DeploymentResult::Deployed => "deployed",
        DeploymentResult::Failed => "failed",
        DeploymentResult::RolledBack => "rolled back",
        DeploymentResult::Replaced => "replaced",
    }
}

fn tone_of_state(state: &str) -> Tone {
    match state.trim() {
        "deployed" => Tone::Good,
        "failed" | "rolled back" | "failed, rolled back" => Tone::Bad,
        "restored" | "superseded" => Tone::Plain,
        _ => Tone::Warning,
    }
}

pub(super) async fn print(client: &Client, stack: &str, format: Option<&str>) -> Result<()> {
    let found = client.stacks().get(stack).await?;
    let revisions = &found.revisions;
    if let Some(source) = found.source.as_ref().filter(|_| matches!(format, None | Some("table"))) {
        output::line(format!("Syncs with {}; last poll {}", source.location(), last_poll(source, revisions)))?;
    }
    match format {
        None | Some("table") if revisions.is_empty() => {
            output::line(format!("Stack {stack} has no revisions until \"skep stack deploy\" deploys it"))
        }
        None | Some("table") => print_lines(revisions),
        Some(format) => table::items(revisions, format),
    }
}

fn print_lines(revisions: &[RevisionDetails]) -> Result<()> {
    let mut table = Table::new(revisions);
    table.column("Revision", "REVISION", |revision| revision.revision).essential();
    table.column("Result", "RESULT", |revision| history::outcome(revision).to_string()).essential().tone(tone_of_state);
    table.column("Description", "DESCRIPTION", history::description).essential();
    table
        .column("Commit", "COMMIT", RevisionDetails::short_commit)
        .shown_if(revisions.iter().any(|revision| !revision.commit.is_empty()));
    table.column("Author", "AUTHOR", history::author);
    table.column("Started", "STARTED", |revision| human::ago(&revision.started_at));
    table.column("Duration", "DURATION", history::duration).low_priority();
    table.print_as(None)
}

pub(super) async fn print_one(client: &Client, stack: &str, number: u64) -> Result<()> {
    let found = client.stacks().get(stack).await?;
    let revision = found.revisions.iter().find(|revision| revision.revision == number);
    let revision = revision.with_context(|| format!("stack {stack} does not have revision {number}"))?;
    let histories = ServiceHistories::read(client, &found, &super::services(client, stack).await?).await?;
    output::text(&describe(revision, &histories, changes::width()))?;
    match build_log::of_revision(client, stack, revision).await {
        Ok(lines) if lines.is_empty() => Ok(()),
        Ok(lines) => {
            output::line("\nBuild log:")?;
            lines.iter().try_for_each(|line| output::line(&line.text))
        }
        Err(error) => {
            output::note(format!("The build log is not shown: {}", output::error_text(&error.into())));
            Ok(())
        }
    }
}

/// A line with the revision, its age, author, commit and note; below it the result and what it has changed.
fn describe(revision: &RevisionDetails, histories: &ServiceHistories, width: usize) -> String {
    let RevisionDetails { rollback_note, cause, .. } = revision;
    let head = format!("{}  {}", Tone::Heading.paint(revision.revision), plan::origin(revision));
    let indented = |line: &str| format!("{}\n", changes::wrap(&format!("    {line}"), width, "    "));
    let mut text = format!("{}\n", changes::wrap(&head, width, "    "));
    if let Some(to) = revision.restores {
        let separator = if rollback_note.is_empty() { "" } else { ": " };
        text.push_str(&indented(&format!("rollback to revision {to}{separator}{rollback_note}")));
    }
    let mut result = tone_of_state(word(revision.result)).paint(word(revision.result));
    if revision.monitored_until.is_some() {
        result.push_str(", in its monitoring period");
    } else if revision.failed_late {
        result.push_str(" after it was deployed");
    }
    text.push_str(&indented(&if cause.is_empty() { result } else { format!("{result}: {cause}") }));
    for change in &revision.changes {
        text.push_str(&indented(&plan::heading(change)));
        let values = histories.values(revision.revision, change);
        text.extend(
            changes::lines(&values.differences, width.saturating_sub(4)).lines().map(|line| format!("    {line}\n")),
        );
        if values.is_incomplete {
            text.push_str(&indented("    details are no longer in the service's history"));
        }
    }
    if revision.more_changes > 0 {
        text.push_str(&indented(&format!("and {} more objects", revision.more_changes)));
    }
    text.extend(revision.problems.iter().chain(&revision.notes).map(|line| indented(&format!("! {line}"))));
    text
}
