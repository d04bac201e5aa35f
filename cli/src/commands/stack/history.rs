//! `skep stack history` and `ls`: the revisions of stacks, who made them, what they changed, and how they ended.

use anyhow::Result;
use skep_client::Client;
use skep_model::conditions::SubjectKind;
use skep_model::stack::{DeploymentResult, RevisionDetails, StackDetails};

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
    if let Some(health) = HealthColumn::read(client, args).await {
        health.add_to(&mut table, SubjectKind::Stack, |stack| &stack.name);
    }
    table.print(args)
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
        "failed" | "rolled back" => Tone::Bad,
        _ => Tone::Warning,
    }
}

pub(super) async fn print(client: &Client, stack: &str, format: Option<&str>) -> Result<()> {
    let revisions = client.stacks().get(stack).await?.revisions;
    match format {
        None | Some("table") if revisions.is_empty() => {
            output::line(format!("Stack {stack} has no revisions until \"skep stack deploy\" deploys it"))
        }
        None | Some("table") => revisions.iter().try_for_each(|it| output::text(&describe(it, changes::width()))),
        Some(format) => table::items(&revisions, format),
    }
}

/// A line with the revision, its age, author and note; below it the result and what it has changed.
fn describe(revision: &RevisionDetails, width: usize) -> String {
    let RevisionDetails { author, note, cause, .. } = revision;
    let by = if author.is_empty() { String::new() } else { format!(" by {author}") };
    let restores = revision.restores.map(|to| format!("  rollback to revision {to}")).unwrap_or_default();
    let number = Tone::Heading.paint(revision.revision);
    let head = format!("{number}  {}{by}{restores}  {note}", human::ago(&revision.started_at));
    let indented = |line: &str| format!("{}\n", changes::wrap(&format!("    {line}"), width, "    "));
    let mut text = format!("{}\n", changes::wrap(head.trim_end(), width, "    "));
    let result = tone_of_state(word(revision.result)).paint(word(revision.result));
    text.push_str(&indented(&if cause.is_empty() { result } else { format!("{result}: {cause}") }));
    for change in &revision.changes {
        text.push_str(&indented(&plan::heading(change)));
        text.extend(plan::reasons(change, width).lines().map(indented));
    }
    if revision.more_changes > 0 {
        text.push_str(&indented(&format!("and {} more objects", revision.more_changes)));
    }
    text.extend(revision.problems.iter().chain(&revision.notes).map(|line| indented(&format!("! {line}"))));
    text
}
