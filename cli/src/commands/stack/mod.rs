//! `skep stack`: deploys Compose files, and shows and removes what belongs to a stack.

mod deploy;
mod existing;
mod labels;
mod plan;
pub(super) mod untyped;
pub(super) mod value;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use serde_json::Value;
use skep_client::Filters;
use skep_compose::{NAMESPACE_LABEL, Sources, Stack};

use crate::commands::service;
use crate::flags::input;
use crate::ui::changes::width;
use crate::ui::output::{self, ListArgs, error_text, line, note};
use crate::ui::progress::{self, Operation};
use crate::ui::table::Table;
use crate::ui::{logs, tasks};
use untyped::{Client, Untyped, escape, filters, is_not_found};
use value::At;

/// The names that Compose files have if the user names none, in the order of precedence.
const DEFAULT_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];

/// Deploy Compose files as stacks
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create or update a stack, and wait until its services run
    #[command(visible_alias = "up")]
    Deploy(deploy::Args),
    /// Show what a deployment would change
    Diff {
        #[command(flatten)]
        source: ComposeFlags,
        /// Include the removal of services that the files do not have any more
        #[arg(long)]
        prune: bool,
        /// Stack
        stack: String,
    },
    /// Print the merged Compose file, with all variables replaced
    Config(ComposeFlags),
    /// List stacks
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// List the tasks of a stack
    Ps {
        #[command(flatten)]
        args: tasks::PsArgs,
        /// Stack
        stack: String,
    },
    /// List the services of a stack
    Services {
        #[command(flatten)]
        args: ListArgs,
        /// Stack
        stack: String,
    },
    /// Print the logs of all services of a stack
    Logs {
        #[command(flatten)]
        flags: logs::Flags,
        /// Stack
        stack: String,
    },
    /// Return all services of a stack to their previous specification
    Rollback {
        /// Stack
        stack: String,
    },
    /// Remove stacks
    #[command(visible_aliases = ["remove", "down"])]
    Rm {
        /// Stacks
        #[arg(required = true)]
        stacks: Vec<String>,
    },
}

/// Flags that select the Compose files.
#[derive(Debug, clap::Args)]
pub(crate) struct ComposeFlags {
    /// Compose file; several are merged, and - is STDIN (default: compose.yaml)
    #[arg(short = 'c', short_alias = 'f', long = "compose-file", visible_alias = "file", value_name = "FILE")]
    files: Vec<PathBuf>,
    /// File with variables (default: .env beside the Compose file)
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// Profile whose services are included
    #[arg(long = "profile", value_name = "PROFILE")]
    profiles: Vec<String>,
    /// Fail if a key of the files has no effect
    #[arg(long)]
    strict: bool,
}

/// The environment of this program, without variables that are not UTF-8.
fn variables() -> BTreeMap<String, String> {
    std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())).collect()
}

impl ComposeFlags {
    /// Reads and merges the Compose files.
    fn document(&self) -> Result<Value> {
        let mut files = self.files.clone();
        if files.is_empty() {
            let found = DEFAULT_FILES.iter().map(PathBuf::from).find(|file| file.exists());
            files.push(found.context("there is no compose.yaml here; name a file with --compose-file")?);
        }
        let mut profiles = self.profiles.clone();
        let active = std::env::var("COMPOSE_PROFILES").unwrap_or_default();
        profiles.extend(active.split(',').filter(|profile| !profile.is_empty()).map(str::to_owned));
        let env_files = self.env_files.clone();
        let read = |path: &Path| match path {
            path if path.as_os_str() == "-" => input::read_all(std::io::stdin().lock()),
            path if self.files.iter().chain(&self.env_files).any(|named| named == path) => input::read(path),
            path => input::read_referenced(path),
        };
        let sources = Sources { files, directory: None, env_files, variables: variables(), profiles, read: &read };
        let (document, missing) = skep_compose::load(&sources)?;
        for name in missing {
            note(format!("WARNING: the variable {name} is not set; it is replaced with an empty text"));
        }
        Ok(document)
    }

    /// The stack that the files describe.
    fn stack(&self, name: &str) -> Result<Stack> {
        let stack = Stack::new(name, self.document()?, &variables(), &input::read_referenced)?;
        if self.strict && !stack.ignored.is_empty() {
            bail!("these keys have no effect in a swarm: {}", stack.ignored.join(", "));
        }
        for key in &stack.ignored {
            note(format!("WARNING: {key} has no effect in a swarm"));
        }
        Ok(stack)
    }
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Deploy(args) => deploy::run(client, args).await,
        Command::Diff { source, prune, stack } => {
            let wanted = source.stack(&stack)?;
            let existing = existing::Existing::read(client, &stack).await?;
            let mut changes = deploy::changes(client, &wanted, &existing, prune).await?;
            deploy::add_new_images(client, &wanted, &existing, &mut changes).await?;
            output::text(&plan::text(&changes, width()))
        }
        Command::Config(source) => {
            let text = serde_saphyr::to_string(&source.document()?).context("the document can't be written")?;
            output::raw(text.as_bytes())
        }
        Command::Ls(args) => ls(client, &args).await,
        Command::Ps { args, stack } => {
            services(client, &stack).await?;
            let mut chosen = args.list.filters.clone();
            chosen.push(of_stack(&stack));
            tasks::print(client, &args, &Filters::parse(&chosen)?).await
        }
        Command::Services { mut args, stack } => {
            services(client, &stack).await?;
            args.filters.push(of_stack(&stack));
            service::ls(client, args).await
        }
        Command::Logs { flags, stack } => {
            services(client, &stack).await?;
            let services = client.services().list(&Filters::parse(&[of_stack(&stack)])?).await?;
            logs::print(client, &services.iter().map(logs::LogSource::Service).collect::<Vec<_>>(), &flags).await
        }
        Command::Rollback { stack } => rollback(client, &stack).await,
        Command::Rm { stacks } => {
            let mut failed = Vec::new();
            for stack in stacks {
                if let Err(error) = remove(client, &stack).await {
                    failed.push(error_text(&error));
                }
            }
            output::join_errors(failed)
        }
    }
}

/// Undoes the last deployment. A deployment updates all services, so the rollback of an unchanged service changes
/// nothing.
async fn rollback(client: &Client, stack: &str) -> Result<()> {
    let (mut started, mut failed) = (Vec::new(), Vec::new());
    // A service without a previous specification is new, or the managers have rolled it back.
    for found in services(client, stack).await?.iter().filter(|service| !service["PreviousSpec"].is_null()) {
        let name = found.text("Spec.Name");
        match service::start_rollback(client, None, name).await {
            Ok(changed) if has_changed(client, found).await? => {
                line(format!("Rolling back service {name}"))?;
                started.push((name.to_owned(), changed));
            }
            Ok(_) => {}
            Err(error) => failed.push(format!("{name}: {}", error_text(&error))),
        }
    }
    if started.is_empty() && failed.is_empty() {
        bail!(
            "the last deployment of stack {stack} has left no change to roll back\nHint: \"skep service history\" shows earlier \
             revisions for \"skep service rollback --to\""
        );
    }
    let result = progress::wait_for_all(client, &started, Operation::Rollback).await;
    output::join_errors(failed).and(result)
}

/// Whether a service has got another specification since it was read.
async fn has_changed(client: &Client, read: &Value) -> Result<bool> {
    Ok(client.services().get(read.text("ID")).await?.version.index != read.at("Version.Index").as_u64())
}

/// The filter for the objects of a stack.
fn of_stack(stack: &str) -> String {
    format!("label={NAMESPACE_LABEL}={stack}")
}

/// The objects of a stack. `kind`: `services`, `networks`, `secrets` or `configs`.
async fn objects(client: &Client, kind: &str, stack: &str) -> Result<Vec<Value>> {
    let found = client.get(&format!("/{kind}"), &[("filters", &filters(&[of_stack(stack)])?)]).await?;
    Ok(found.as_array().cloned().unwrap_or_default())
}

/// The services of a stack.
///
/// # Errors
/// The stack has no services.
async fn services(client: &Client, stack: &str) -> Result<Vec<Value>> {
    let found = objects(client, "services", stack).await?;
    if found.is_empty() {
        bail!("there is no stack {stack}; see: skep stack ls");
    }
    Ok(found)
}

async fn ls(client: &Client, args: &ListArgs) -> Result<()> {
    let found = client.get("/services", &[("filters", &filters(&[format!("label={NAMESPACE_LABEL}")])?)]).await?;
    let mut stacks: BTreeMap<&str, usize> = BTreeMap::new();
    for service in found.as_array().into_iter().flatten() {
        let stack = service["Spec"]["Labels"][NAMESPACE_LABEL].as_str().unwrap_or_default();
        *stacks.entry(stack).or_default() += 1;
    }
    let stacks = Vec::from_iter(stacks);
    let mut table = Table::new(&stacks);
    table.column("Name", "NAME", |(name, _)| name);
    table.column("Services", "SERVICES", |(_, services)| services);
    table.print(args)
}

/// Removes everything that belongs to a stack. Volumes stay.
async fn remove(client: &Client, stack: &str) -> Result<()> {
    let mut found = false;
    for (kind, word) in [("services", "service"), ("secrets", "secret"), ("configs", "config"), ("networks", "network")]
    {
        for object in objects(client, kind, stack).await? {
            found = true;
            let (id, name) = if kind == "networks" {
                (object.text("Id"), object.text("Name"))
            } else {
                (object.text("ID"), object.text("Spec.Name"))
            };
            line(format!("Removing {word} {name}"))?;
            match client.delete(&format!("/{kind}/{}", escape(id)), &[]).await {
                Err(error) if !is_not_found(&error) => return Err(error),
                _ => {}
            }
        }
    }
    if !found {
        bail!("there is no stack {stack}; see: skep stack ls");
    }
    Ok(())
}
