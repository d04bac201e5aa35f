//! `skep stack`: sends Compose files to the managers, which deploy them, and shows what they answer.

mod deploy;
mod files;
mod follow;
mod git;
#[cfg(target_os = "linux")]
mod git_sync;
mod history;
mod plan;
mod settings;
mod watch;

use anyhow::{Result, bail, ensure};
use clap::Subcommand;
use skep_client::{Client, Filters};
use skep_common::Hinted;
use skep_compose::NAMESPACE_LABEL;
use skep_model::service::Service;

use crate::ui::output::{self, ListArgs, error_text, line};
use crate::ui::{logs, services, tasks};
use files::ComposeFlags;

/// Deploy Compose files as stacks
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create or update a stack, and wait for the result
    #[command(visible_alias = "up")]
    Deploy(deploy::DeployFlags),
    /// Build the images of a stack, and show what a deployment would change
    Diff(deploy::DocumentFlags),
    /// Print the merged Compose file, with all variables replaced
    Config(ComposeFlags),
    /// List stacks
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// List the tasks of a stack
    Ps {
        #[command(flatten)]
        args: tasks::PsArgs,
        /// Name of the stack
        stack: String,
    },
    /// List the services of a stack
    Services {
        #[command(flatten)]
        args: ListArgs,
        /// Name of the stack
        stack: String,
    },
    /// Print the logs of all services of a stack
    Logs {
        #[command(flatten)]
        flags: logs::Flags,
        /// Name of the stack
        stack: String,
    },
    /// Change or list the variables, secrets and configs of a stack
    Set(settings::SetFlags),
    /// List the revisions of a stack, with their authors and results
    History {
        /// Show the details of one revision: its changes, failure reason and build log
        #[arg(long, conflicts_with = "format")]
        revision: Option<u64>,
        /// Format output: json, or a template: '{{.Revision}} {{.Result}}'
        #[arg(long)]
        format: Option<String>,
        /// Name of the stack
        stack: String,
    },
    /// Wait for a deployment to finish, and report its result in the exit code
    Wait {
        /// Revision to wait for (default: the latest one)
        #[arg(long)]
        revision: Option<u64>,
        /// Name of the stack
        stack: String,
    },
    /// Roll back the services, networks, secrets and configs of a stack to an earlier revision
    Rollback(deploy::RollbackFlags),
    /// Deploy each new commit of a Git repository automatically
    Follow(follow::FollowFlags),
    /// Stop deploying new commits until `stack follow` resumes it
    Pause {
        /// Name of the stack
        stack: String,
    },
    /// Stop following a Git repository. The stack keeps running
    Unfollow {
        /// Name of the stack
        stack: String,
    },
    /// The process of the service that `follow` creates
    #[cfg(target_os = "linux")]
    #[command(name = "follower", hide = true)]
    GitSync { stack: String },
    /// Remove one or more stacks. Their volumes are kept
    #[command(visible_aliases = ["remove", "down"])]
    Rm {
        /// Exit without waiting until the tasks have stopped
        #[arg(short, long, num_args = 0..=1, default_missing_value = "true", default_value_t = false,
              require_equals = true, action = clap::ArgAction::Set)]
        detach: bool,
        /// Names of the stacks
        #[arg(required = true)]
        stacks: Vec<String>,
    },
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Deploy(flags) => Box::pin(deploy::deploy(client, &flags)).await,
        Command::Diff(flags) => Box::pin(deploy::diff(client, &flags)).await,
        Command::Config(source) => source.print_config(),
        Command::Ls(args) => history::ls(client, &args).await,
        Command::Ps { args, stack } => {
            services(client, &stack).await?;
            let mut chosen = args.list.filters.clone();
            chosen.push(of_stack(&stack));
            tasks::print(client, &args, &Filters::parse(&chosen)?).await
        }
        Command::Services { mut args, stack } => {
            services(client, &stack).await?;
            args.filters.push(of_stack(&stack));
            services::print(client, args).await
        }
        Command::Logs { flags, stack } => {
            let services = services(client, &stack).await?;
            logs::print(client, &services.iter().map(logs::LogSource::Service).collect::<Vec<_>>(), &flags).await
        }
        Command::Set(flags) => Box::pin(settings::set(client, &flags)).await,
        Command::History { revision: Some(revision), stack, .. } => history::print_one(client, &stack, revision).await,
        Command::History { revision: None, format, stack } => history::print(client, &stack, format.as_deref()).await,
        Command::Wait { revision, stack } => wait(client, &stack, revision).await,
        Command::Rollback(flags) => deploy::rollback(client, &flags).await,
        Command::Follow(flags) => Box::pin(follow::follow(client, flags)).await,
        Command::Pause { stack } => follow::pause(client, &stack).await,
        Command::Unfollow { stack } => follow::unfollow(client, &stack).await,
        #[cfg(target_os = "linux")]
        Command::GitSync { stack } => Box::pin(git_sync::run(client, &stack)).await,
        Command::Rm { detach, stacks } => remove(client, &stacks, detach).await,
    }
}

/// The filter for the objects of a stack.
fn of_stack(stack: &str) -> String {
    format!("label={NAMESPACE_LABEL}={stack}")
}

/// The services of a stack.
///
/// # Errors
/// There is no such stack.
async fn services(client: &Client, stack: &str) -> Result<Vec<Service>> {
    let found = client.services().list(&Filters::parse(&[of_stack(stack)])?).await?;
    if found.is_empty() {
        client.stacks().get(stack).await?;
    }
    Ok(found)
}

async fn wait(client: &Client, stack: &str, revision: Option<u64>) -> Result<()> {
    let found = client.stacks().get(stack).await?;
    if found.removing {
        watch::removal(client, stack).await?;
        bail!("stack {stack} was removed");
    }
    let Some(newest) = found.revisions.first() else {
        let message = format!("stack {stack} has no revisions: it was not deployed with \"skep stack deploy\"");
        bail!(Hinted::new(message, format!("\"skep status {stack}\" shows whether it is healthy")));
    };
    // A rollback by the managers is a part of the result of the revision that has failed.
    let revision = revision.or(newest.undoes).unwrap_or(newest.revision);
    let is_kept = found.revisions.iter().any(|kept| kept.revision == revision);
    ensure!(is_kept, "stack {stack} does not have revision {revision}");
    watch::deployment(client, stack, revision, &[]).await
}

/// Starts all removals before it waits for one, so that the end of the CLI does not leave some of them out.
async fn remove(client: &Client, stacks: &[String], detach: bool) -> Result<()> {
    let (mut started, mut failed) = (Vec::new(), Vec::new());
    for stack in stacks {
        match client.stacks().remove(stack).await {
            Ok(removal) => started.push((stack, removal)),
            Err(error) => failed.push(error_text(&error.into())),
        }
    }
    for (stack, removal) in &started {
        removal.changes.iter().try_for_each(|change| line(format!("Removing {} {}", change.kind, change.name)))?;
        if !removal.problems.is_empty() {
            let hint = format!("when nothing uses it any more, \"skep stack rm {stack}\" removes the rest");
            failed.push(Hinted::new(removal.problems.join("\n"), hint).to_string());
        }
    }
    for (stack, _) in started.iter().filter(|_| !detach) {
        if let Err(error) = watch::removal(client, stack).await {
            failed.push(error_text(&error));
            break;
        }
    }
    output::join_errors(failed)
}
