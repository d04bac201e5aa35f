//! `skep stack deploy`, `diff` and `rollback`: each sends one request, and shows the plan that the managers answer
//! with.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::ValueEnum;
use skep_client::Client;
use skep_client::services::ContainerSpecExt;
use skep_common::Hinted;
use skep_compose::Converted;
use skep_model::revision::StackAction;
use skep_model::stack::{
    DeployAnswer, DeployDecision, DeployOptions, DeployRequest, Document, OnFailure, RollbackRequest,
};

use super::files::ComposeFlags;
use super::plan::{self, Detail};
use super::{git, watch};
use crate::flags::parse;
use crate::flags::verification::skip_verification;
use crate::ui::changes::width;
use crate::ui::output::{self, line};
use crate::ui::prompt;
use crate::{builder, credentials};

/// Flags of `diff`: all that decides what a deployment changes.
#[derive(Debug, clap::Args)]
pub(crate) struct DocumentFlags {
    #[command(flatten)]
    source: ComposeFlags,
    /// Remove services, networks, secrets and configs that are no longer in the Compose file
    #[arg(long)]
    prune: bool,
    /// When to look up the current digest of each image: on every deployment, or only when the image name has changed.
    /// All replicas must run the same image, so "never" is the same as "changed"
    #[arg(long, default_value = "always", value_parser = ["always", "changed", "never"], value_name = "WHEN")]
    resolve_image: String,
    /// Send registry authentication details to swarm agents
    #[arg(long)]
    with_registry_auth: bool,
    /// Name of the stack
    stack: String,
}

/// Flags that `deploy`, `rollback` and `set` share.
#[derive(Debug, clap::Args)]
pub(super) struct RevisionFlags {
    /// Show what would change, without changing anything
    #[arg(long)]
    plan: bool,
    /// Exit immediately instead of waiting for the result. The deployment continues on the managers
    #[arg(short, long, num_args = 0..=1, default_missing_value = "true", default_value_t = false,
          require_equals = true, action = clap::ArgAction::Set)]
    pub(super) detach: bool,
    /// Add a note to this revision, shown by `stack history`
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
    /// Fail unless this is still the latest revision of the stack. Use 0 for a stack without revisions
    #[arg(long, value_name = "REVISION")]
    expect_revision: Option<u64>,
    /// Fail if a service makes no progress for this long (default: 15m, or 6h for a running job)
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    timeout: Option<Duration>,
}

impl RevisionFlags {
    pub(super) fn options(&self) -> DeployOptions {
        DeployOptions {
            dry_run: self.plan,
            expected_revision: self.expect_revision,
            note: self.note.clone().unwrap_or_default(),
            timeout: self.timeout.map_or(0, |timeout| i64::try_from(timeout.as_nanos()).unwrap_or(i64::MAX)),
        }
    }
}

/// Flags of `deploy`.
#[derive(Debug, clap::Args)]
pub(crate) struct DeployFlags {
    #[command(flatten)]
    document: DocumentFlags,
    #[command(flatten)]
    revision: RevisionFlags,
    /// Do not prompt for confirmation before removing anything
    #[arg(short, long)]
    yes: bool,
    /// What to do if the deployment fails (default: x-skep.on_failure in the Compose file, or rollback)
    #[arg(long, value_name = "ACTION")]
    on_failure: Option<AfterFailure>,
    /// What to do if a service fails within five minutes after the deployment (default: x-skep.on_late_failure in the
    /// Compose file, or keep)
    #[arg(long, value_name = "ACTION")]
    on_late_failure: Option<AfterFailure>,
    /// Deploy even if the new version returns HTTP errors, for example to show a maintenance page
    #[arg(long)]
    no_verify: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum AfterFailure {
    /// The whole stack returns to the last good revision
    Rollback,
    /// The stack stays as it is
    Keep,
}

impl From<AfterFailure> for OnFailure {
    fn from(flag: AfterFailure) -> Self {
        match flag {
            AfterFailure::Rollback => Self::Rollback,
            AfterFailure::Keep => Self::Keep,
        }
    }
}

/// Flags of `rollback`.
#[derive(Debug, clap::Args)]
pub(crate) struct RollbackFlags {
    /// Revision to roll back to (default: the last successful revision before the current one)
    #[arg(long, value_name = "REVISION")]
    to: Option<u64>,
    /// Do not prompt for confirmation, even if a service would lose access to its data
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    revision: RevisionFlags,
    /// Name of the stack
    stack: String,
}

impl DocumentFlags {
    /// Reads the files, and builds their images: the plan then shows changed code as another image.
    async fn request(&self, client: &Client) -> Result<DeployRequest> {
        let (converted, directory) = self.source.read(&self.stack)?;
        let commit = git::commit(&directory).await.unwrap_or_default();
        let commit_details = if commit.is_empty() { Default::default() } else { git::details(&directory).await };
        let mut document = build(client, &self.stack, converted, self.resolve_image != "always").await?;
        for service in document.services.iter_mut().filter(|_| self.with_registry_auth) {
            service.registry_auth = credentials::for_image(service.spec.image())?;
        }
        Ok(DeployRequest { document, prune: self.prune, commit, commit_details, ..DeployRequest::default() })
    }
}

/// Builds the images of a document. `keep_images`: the other services keep their digests unless a name has changed.
pub(super) async fn build(client: &Client, stack: &str, converted: Converted, keep_images: bool) -> Result<Document> {
    let Converted { mut document, builds, .. } = converted;
    for build in &builds {
        line(format!("Building {}", build.image))?;
        let id = builder::run(client, builder::Args::of_service(stack, build)).await?;
        for service in document.services.iter_mut().filter(|service| service.spec.image() == build.image) {
            // Several services may build different images under one name.
            if service.built_image.is_empty() || service.spec.name.as_ref() == Some(&build.service) {
                service.built_image.clone_from(&id);
            }
        }
    }
    for service in &mut document.services {
        service.keep_image = keep_images && service.built_image.is_empty();
    }
    Ok(document)
}

pub(super) async fn diff(client: &Client, flags: &DocumentFlags) -> Result<()> {
    let mut request = flags.request(client).await?;
    request.options.dry_run = true;
    let answer = client.stacks().deploy(&flags.stack, &request).await?;
    output::text(&plan::text(&answer, Detail::Values, width()))
}

pub(super) async fn deploy(client: &Client, flags: &DeployFlags) -> Result<()> {
    let (stack, mut request) = (&flags.document.stack, flags.document.request(client).await?);
    (request.confirmed, request.options) = (flags.yes, flags.revision.options());
    let document = &mut request.document;
    document.on_failure = flags.on_failure.map_or(document.on_failure, OnFailure::from);
    document.on_late_failure = flags.on_late_failure.map(OnFailure::from).or(document.on_late_failure);
    if flags.no_verify {
        document.services.iter_mut().for_each(|service| skip_verification(&mut service.spec));
    }
    let mut answer = client.stacks().deploy(stack, &request).await.map_err(|error| unanswered(stack, error))?;
    if answer.decision == DeployDecision::Unchanged && !answer.problems.is_empty() && !flags.revision.detach {
        // Its tasks may only be starting.
        watch::starting_tasks(client, stack).await;
        request.options.expected_revision = Some(answer.revision);
        answer = client.stacks().deploy(stack, &request).await.map_err(|error| unanswered(stack, error))?;
    }
    let mut shown = None;
    if answer.decision == DeployDecision::Unconfirmed {
        confirm(&answer)?;
        (request.confirmed, request.options.expected_revision) = (true, Some(answer.revision));
        shown = Some(answer.changes);
        answer = client.stacks().deploy(stack, &request).await.map_err(|error| unanswered(stack, error))?;
    }
    if shown.as_ref() != Some(&answer.changes) {
        show(&answer)?;
    }
    follow(client, stack, &answer, flags.revision.detach).await
}

pub(super) async fn rollback(
    client: &Client,
    RollbackFlags { to, yes, revision, stack }: &RollbackFlags,
) -> Result<()> {
    let mut request = RollbackRequest { to: *to, confirmed: *yes, options: revision.options() };
    let mut answer = client.stacks().rollback(stack, &request).await.map_err(|error| unanswered(stack, error))?;
    if answer.decision == DeployDecision::Unconfirmed {
        confirm(&answer)?;
        (request.confirmed, request.options.expected_revision) = (true, Some(answer.revision));
        answer = client.stacks().rollback(stack, &request).await.map_err(|error| unanswered(stack, error))?;
    } else {
        show(&answer)?;
    }
    follow(client, stack, &answer, revision.detach).await
}

/// Shows a plan that needs consent, and fails unless the user gives it.
fn confirm(answer: &DeployAnswer) -> Result<()> {
    if !prompt::is_interactive() {
        let plan = plan::text(answer, Detail::Objects, width());
        let message = format!(
            "confirmation required, but there is no terminal: this deployment removes objects or puts data at risk:\n{plan}"
        );
        bail!(Hinted::new(message.trim_end(), "use --yes to deploy without confirmation"));
    }
    show(answer)?;
    let removed = answer.changes.iter().filter(|change| change.action == StackAction::Remove);
    let removed: Vec<String> = removed.map(|change| format!("{} {}", change.kind, change.name)).collect();
    let warning = match removed.is_empty() {
        true => "WARNING! A service will lose access to its data, or share it with another stack.".to_owned(),
        false => format!("WARNING! This will remove {}.", removed.join(", ")),
    };
    ensure!(prompt::confirmed(&warning)?, "the deployment was cancelled; nothing was changed");
    Ok(())
}

/// Says that a request without an answer may have been carried out.
pub(super) fn unanswered(stack: &str, error: skep_client::Error) -> anyhow::Error {
    use skep_client::Error::{Closed, NoResponse};
    if !matches!(error, NoResponse { .. } | Closed(_)) {
        return error.into();
    }
    let hint = format!("\"skep stack history {stack}\" shows the result; it is safe to repeat the command");
    anyhow::Error::new(error)
        .context(Hinted::new("result unknown: the managers did not report whether they accepted the change", hint))
}

pub(super) fn show(answer: &DeployAnswer) -> Result<()> {
    // Variables often contain passwords, and the output of scripts is often kept.
    let has_values = answer.decision == DeployDecision::Planned || std::io::stdout().is_terminal();
    output::text(&plan::text(answer, if has_values { Detail::Values } else { Detail::Objects }, width()))
}

/// Says what the managers have decided, and waits for the result.
pub(super) async fn follow(client: &Client, stack: &str, answer: &DeployAnswer, detach: bool) -> Result<()> {
    let revision = answer.revision;
    match answer.decision {
        DeployDecision::Planned | DeployDecision::Unconfirmed => return Ok(()),
        DeployDecision::Unchanged => {
            let problems = &answer.problems;
            ensure!(problems.is_empty(), watch::with_problems(stack, &format!("stack {stack} is unchanged"), problems));
            line(format!("Stack {stack} is unchanged (revision {revision})"))?;
            return watch::print_urls(client, stack).await;
        }
        DeployDecision::InProgress => line(format!("Revision {revision} of stack {stack} is already being deployed"))?,
        DeployDecision::Started => line(format!("Deploying revision {revision} of stack {stack}"))?,
    }
    if detach {
        return line(format!("\"skep stack wait {stack}\" shows the result"));
    }
    watch::deployment(client, stack, revision, &answer.notes).await
}
