//! `skep stack deploy`.

use std::io::IsTerminal;

use anyhow::{Result, bail, ensure};
use futures::future::join_all;
use serde_json::{Value, json};
use skep_compose::{Condition, Object, Service, Stack};

use super::existing::{Existing, Ids};
use super::plan::{self, Action, Change, UnreachableVolume};
use super::{ComposeFlags, objects};
use crate::changes::width;
use crate::client::{Client, escape, is_not_found};
use crate::network::confirmed;
use crate::output::{self, error_text, line};
use crate::progress::{self, Operation, Output, Replaced};
use crate::service::Changed;
use crate::value::At;
use crate::{build, registry, service};

/// Flags of `deploy`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    source: ComposeFlags,
    /// Only show what would change
    #[arg(long)]
    plan: bool,
    /// Remove services that the files do not have any more
    #[arg(long)]
    prune: bool,
    /// Do not ask before something is removed, or a volume is out of reach
    #[arg(short, long)]
    yes: bool,
    /// Exit immediately instead of waiting for the services to converge
    #[arg(short, long, num_args = 0..=1, default_missing_value = "true", default_value_t = false,
          require_equals = true, action = clap::ArgAction::Set)]
    detach: bool,
    /// Send registry authentication details to swarm agents
    #[arg(long)]
    with_registry_auth: bool,
    /// Stack
    stack: String,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<()> {
    let stack = args.source.stack(&args.stack)?;
    let existing = Existing::read(client, &args.stack).await?;
    let changes = changes(client, &stack, &existing, args.prune).await?;
    if args.plan {
        return output::raw(plan::text(&changes, width()).as_bytes());
    }
    if !args.yes && changes.iter().any(Change::needs_consent) {
        let plan = plan::text(&changes, width());
        ensure!(
            std::io::stdin().is_terminal(),
            "this deployment removes something or puts a volume out of reach, and there is no terminal to ask on:\n{plan}Hint: \
             --yes deploys it without a question"
        );
        if !confirmed(&plan)? {
            return Ok(());
        }
    }
    for service in &stack.services {
        if let Some(build) = &service.build {
            let image = service.spec.text("TaskTemplate.ContainerSpec.Image");
            line(format!("Building {image}"))?;
            build::run(client, build::Args::of_service(image, build)?).await?;
        }
    }
    for (kind, word, wanted, existing) in [
        ("networks", "network", &stack.networks, &existing.networks),
        ("secrets", "secret", &stack.secrets, &existing.secrets),
        ("configs", "config", &stack.configs, &existing.configs),
    ] {
        for object in wanted {
            put(client, kind, word, object, existing.get(&object.name)).await?;
        }
    }
    let deployed = services(client, &args, &stack, &changes).await?;
    for change in changes.iter().filter(|change| change.action == Action::Remove) {
        remove(client, &args.stack, change).await?;
    }
    if args.detach {
        return Ok(());
    }
    let results = deployed.iter().map(async |(name, service)| {
        let result = progress::wait(client, service, Output::Errors(name.clone()), Operation::Change).await;
        let result = result.and_then(|()| line(format!("{name}: completed")));
        result.err().map(|error| (error.is::<Replaced>(), format!("{name}: {}", error_text(&error))))
    });
    let failed: Vec<(bool, String)> = join_all(results).await.into_iter().flatten().collect();
    let are_replaced = !failed.is_empty() && failed.iter().all(|(is_replaced, _)| *is_replaced);
    let failed: Vec<String> = failed.into_iter().map(|(_, text)| text).collect();
    if are_replaced { Err(Replaced(failed.join("\n")).into()) } else { output::join_errors(failed) }
}

/// The changes of a deployment, with the volumes that services could not use any more.
pub(super) async fn changes(client: &Client, stack: &Stack, existing: &Existing, prune: bool) -> Result<Vec<Change>> {
    let mut changes = plan::changes(stack, existing, prune);
    for change in changes.iter_mut().filter(|change| change.kind == "service") {
        let service = stack.services.iter().find(|service| service.name == change.name);
        let (Some(service), Action::Update(..)) = (service, &change.action) else { continue };
        // Only what decides about volumes: the ids of secrets and networks may not exist yet.
        let mut spec = json!({ "Name": service.name, "Mode": service.spec["Mode"] });
        for path in ["ContainerSpec.Image", "ContainerSpec.Mounts", "Placement"] {
            let path = format!("TaskTemplate.{path}");
            spec.set(&path, service.spec.at(&path).clone());
        }
        let path = format!("/services/{}/unreachable-volumes", escape(&change.name));
        let found = client.post(&path, &[], Some(&spec)).await?;
        let volume = |found: &Value| UnreachableVolume {
            name: found.text("Volume").to_owned(),
            node: found.text("Node").to_owned(),
        };
        change.volumes = found.as_array().into_iter().flatten().map(volume).collect();
    }
    Ok(changes)
}

/// Creates a network, secret or config. Secrets and configs get their new content.
async fn put(client: &Client, kind: &str, word: &str, object: &Object, existing: Option<&Value>) -> Result<()> {
    let Object { name, spec } = object;
    let path = format!("/{kind}/{}", escape(name));
    let Some(spec) = spec else {
        let query: &[(&str, &str)] = if kind == "networks" { &[("scope", "swarm")] } else { &[] };
        return match client.get(&path, query).await {
            Err(error) if is_not_found(&error) => {
                bail!("{word} {name} is external and does not exist\nHint: create it first")
            }
            found => found.map(drop),
        };
    };
    match existing {
        None => {
            line(format!("Creating {word} {name}"))?;
            client.post(&format!("/{kind}/create"), &[], Some(spec)).await?;
        }
        Some(existing) if kind != "networks" => {
            let version = existing.number("Version.Index");
            client.post(&format!("{path}/update"), &[("version", &version.to_string())], Some(spec)).await?;
            // Only the cluster can compare the content of a secret.
            if client.get(&path, &[]).await?.number("Version.Index") != version {
                line(format!("Updating {word} {name}"))?;
            }
        }
        Some(_) => {}
    }
    Ok(())
}

/// Creates and updates the services. Returns their names, and what to wait for.
async fn services(client: &Client, args: &Args, stack: &Stack, changes: &[Change]) -> Result<Vec<(String, Changed)>> {
    let ids = Ids::read(client, stack).await?;
    let mut deployed: Vec<(String, Changed)> = Vec::new();
    for Service { name, spec, needs, .. } in &stack.services {
        let is_kept = changes.iter().any(|change| change.name == *name && change.action == Action::Keep);
        for (other, _) in needs.iter().filter(|(_, condition)| !is_kept && *condition != Condition::Started) {
            if let Some((_, service)) = deployed.iter().find(|(name, _)| name == other) {
                line(format!("{name} waits for {other}"))?;
                progress::wait(client, service, Output::Errors(other.clone()), Operation::Change).await?;
            }
        }
        let mut spec = spec.clone();
        ids.complete(&mut spec);
        let sender = if args.with_registry_auth {
            client.with_credentials(registry::credentials(spec.text("TaskTemplate.ContainerSpec.Image"))?)
        } else {
            client.clone()
        };
        // The services were read before secrets and configs changed, which may have updated them.
        let existing = objects(client, "services", &args.stack).await?;
        let changed = if existing.iter().any(|service| service.text("Spec.Name") == name) {
            if !is_kept {
                line(format!("Updating service {name}"))?;
            }
            service::update_with_retry(&sender, name, async |old: &Value| {
                let mut spec = spec.clone();
                // Without it, the tasks would be replaced.
                spec.set("TaskTemplate.ForceUpdate", old.at("Spec.TaskTemplate.ForceUpdate").clone());
                service::replace(&sender, old, &spec).await
            })
            .await?
        } else {
            line(format!("Creating service {name}"))?;
            let answer = sender.post("/services/create", &[], Some(&spec)).await?;
            service::warn(&answer);
            Changed { id: answer.text("ID").to_owned(), revision: 1 }
        };
        deployed.push((name.clone(), changed));
    }
    Ok(deployed)
}

/// Removes an object that the stack does not have any more.
async fn remove(client: &Client, stack: &str, Change { kind, name, .. }: &Change) -> Result<()> {
    line(format!("Removing {kind} {name}"))?;
    let path = format!("/{kind}s/{}", escape(name));
    match client.delete(&path, &[]).await {
        Err(error) if !is_not_found(&error) => Err(error.context(format!("stack {stack}"))),
        _ => Ok(()),
    }
}
