//! `skep stack deploy`.

use std::io::IsTerminal;

use anyhow::{Context, Result, bail, ensure};
use futures::future::join_all;
use http::Method;
use serde_json::{Value, json};
use skep_common::Hinted;
use skep_compose::{Condition, Difference, Object, Service, Stack};
use skep_model::service::{Created, Updated};

use super::ComposeFlags;
use super::existing::{Existing, Ids};
use super::plan::{self, Action, Change, IMAGE, UnreachableVolume};
use super::untyped::{Client, Untyped, escape, is_not_found};
use super::value::At;
use crate::commands::{build, service};
use crate::credentials;
use crate::flags::parse;
use crate::ui::changes::{short_digest, width};
use crate::ui::output::{self, line, note};
use crate::ui::progress::{self, Changed, Operation, ProgressOutput};
use crate::ui::prompt::confirmed;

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
    /// When a service gets the image that has its name now: always, or only if the name has changed
    #[arg(long, default_value = "always", value_parser = ["always", "changed", "never"], value_name = "WHEN")]
    resolve_image: String,
    /// Send registry authentication details to swarm agents
    #[arg(long)]
    with_registry_auth: bool,
    /// Stack
    stack: String,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<()> {
    let stack = args.source.stack(&args.stack)?;
    let existing = Existing::read(client, &args.stack).await?;
    for Object { name, spec } in &stack.networks {
        if let Some(wanted) =
            existing.networks.get(name).zip(spec.as_ref()).and_then(|(old, new)| plan::missing_protection(old, new))
        {
            let text = format!(
                "network {name} exists and is not {wanted}, and networks can't be changed; nothing was changed"
            );
            bail!(Hinted::new(text, "give the network another name in the file"));
        }
    }
    let mut changes = changes(client, &stack, &existing, args.prune).await?;
    let asks = !args.yes && changes.iter().any(Change::needs_consent);
    let is_shown = args.plan || asks || std::io::stdout().is_terminal();
    if is_shown && args.resolve_image == "always" {
        add_new_images(client, &stack, &existing, &mut changes).await?;
    }
    let plan = plan::text(&changes, width());
    if args.plan {
        return output::text(&plan);
    } else if asks {
        ensure!(
            std::io::stdin().is_terminal(),
            "this deployment removes something or puts a volume out of reach, and there is no terminal to ask on:\n{plan}Hint: \
             --yes deploys it without a question"
        );
        ensure!(confirmed(&plan)?, "the deployment was cancelled; nothing was changed");
    } else if is_shown {
        line(plan)?;
    } else {
        for Change { name, notes, .. } in changes.iter().filter(|change| change.kind == "network") {
            notes.iter().for_each(|text| note(format!("WARNING: network {name}: {text}")));
        }
    }
    for service in &stack.services {
        if let Some(build) = &service.build {
            let image = service.spec.text("TaskTemplate.ContainerSpec.Image");
            line(format!("Building {image}"))?;
            build::run(client, build::Args::of_service(image, build)?).await?;
        }
    }
    let own = stack.services.iter().map(|service| service.name.as_str()).collect::<Vec<_>>().join(",");
    for (kind, word, wanted, existing) in [
        ("networks", "network", &stack.networks, &existing.networks),
        ("secrets", "secret", &stack.secrets, &existing.secrets),
        ("configs", "config", &stack.configs, &existing.configs),
    ] {
        for object in wanted {
            put(client, kind, word, object, existing.get(&object.name), &own).await?;
        }
    }
    // Remove services first, because other services may take over their ports. Remove the other objects when no task
    // uses them any more.
    let removed = changes.iter().filter(|change| change.action == Action::Remove);
    let (first, last): (Vec<_>, Vec<_>) = removed.partition(|change| change.kind == "service");
    for change in first {
        remove(client, &args.stack, change).await?;
    }
    let deployed = services(client, &args, &stack, &existing).await?;
    if !args.detach {
        progress::wait_for_all(client, &deployed, Operation::Change).await?;
    }
    for change in last {
        remove(client, &args.stack, change).await?;
    }
    Ok(())
}

/// Adds a difference for each service whose image name now resolves to another digest.
pub(super) async fn add_new_images(
    client: &Client,
    stack: &Stack,
    existing: &Existing,
    changes: &mut [Change],
) -> Result<()> {
    let of_services = changes.iter_mut().filter(|change| change.kind == "service");
    let compared = of_services.map(async |change| -> Result<()> {
        let wanted = stack.services.iter().find(|service| service.name == change.name && service.build.is_none());
        let (Some(wanted), Some(old)) = (wanted, existing.services.get(&change.name)) else { return Ok(()) };
        let image = wanted.spec.text(IMAGE);
        if parse::image(old["Spec"].text(IMAGE).split('@').next().unwrap_or_default()) != parse::image(image) {
            return Ok(());
        }
        let sender =
            credentials::for_image(image).map_or_else(|_| client.clone(), |found| client.with_credentials(found));
        // A service keeps its image if the name can't be resolved.
        let Ok(found) = sender.get(&format!("/distribution/{}/json", escape(image)), &[]).await else { return Ok(()) };
        let history = client.get(&format!("/services/{}/history", escape(old.text("ID"))), &[]).await?;
        let [before, after] = [history[0].text("ImageDigest"), found.text("Descriptor.digest")]
            .map(|digest| short_digest(digest).to_owned());
        if before != after {
            change.replace_tasks(Difference { path: format!("Image {image}"), before, after });
        }
        Ok(())
    });
    join_all(compared).await.into_iter().collect()
}

/// The changes of a deployment, with the volumes that services could not use any more.
pub(super) async fn changes(client: &Client, stack: &Stack, existing: &Existing, prune: bool) -> Result<Vec<Change>> {
    super::labels::check(stack, existing)?;
    let mut changes = plan::changes(stack, existing, prune);
    for change in changes.iter_mut().filter(|change| change.kind == "service") {
        let service = stack.services.iter().find(|service| service.name == change.name);
        let (Some(service), Action::Update(..)) = (service, &change.action) else { continue };
        // Sends only the fields that affect volumes: the ids of secrets and networks may not exist yet.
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

/// Creates a network, secret or config. Secrets and configs get their new content. `services`: the names of the
/// services that get the new content later, together with their other changes.
async fn put(
    client: &Client,
    kind: &str,
    word: &str,
    object: &Object,
    existing: Option<&Value>,
    services: &str,
) -> Result<()> {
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
            client
                .post(
                    &format!("{path}/update"),
                    &[("version", &version.to_string()), ("exceptServices", services)],
                    Some(spec),
                )
                .await?;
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
async fn services(client: &Client, args: &Args, stack: &Stack, existing: &Existing) -> Result<Vec<(String, Changed)>> {
    let ids = Ids::read(client, stack).await?;
    let mut deployed: Vec<(String, Changed)> = Vec::new();
    for service in &stack.services {
        let result = async {
            wait_for_needs(client, args, service, &deployed).await?;
            put_service(client, args, service, &ids, existing.services.get(&service.name)).await
        };
        match result.await {
            Ok(changed) => deployed.push((service.name.clone(), changed)),
            Err(error) => {
                // Update the remaining services with their unchanged specifications. Otherwise `stack rollback` would
                // undo their previous deployment.
                let rest = stack.services.iter().skip(deployed.len()).filter(|_| !deployed.is_empty());
                for old in rest.filter_map(|service| existing.services.get(&service.name)) {
                    // Ignored: the first error is reported.
                    let version = old.at("Version.Index").as_u64();
                    let _ = replace(client, old.text("ID"), version, &old["Spec"], false).await;
                }
                return Err(error.context(format!("the deployment has stopped at service {}", service.name)));
            }
        }
    }
    Ok(deployed)
}

/// Waits for the conditions of `depends_on`.
async fn wait_for_needs(client: &Client, args: &Args, service: &Service, deployed: &[(String, Changed)]) -> Result<()> {
    for (other, condition) in &service.needs {
        let Some((_, changed)) = deployed.iter().find(|(name, _)| name == other) else { continue };
        let operation = match condition {
            Condition::Started if args.detach => continue,
            Condition::Started => Operation::Start,
            Condition::Healthy => Operation::Health,
            Condition::Completed => Operation::Completion,
        };
        line(format!("{} waits for {other}", service.name))?;
        let result = progress::wait(client, changed, ProgressOutput::Named(other.clone()), operation).await;
        result.with_context(|| format!("it depends on {other}"))?;
    }
    Ok(())
}

/// Creates or updates a service.
async fn put_service(
    client: &Client,
    args: &Args,
    service: &Service,
    ids: &Ids,
    old: Option<&Value>,
) -> Result<Changed> {
    let (name, mut spec) = (&service.name, service.spec.clone());
    ids.complete(&mut spec);
    let sender = if args.with_registry_auth {
        client.with_credentials(credentials::for_image(spec.text(IMAGE))?)
    } else {
        client.clone()
    };
    let Some(old) = old else {
        line(format!("Creating service {name}"))?;
        let created: Created = sender.request(Method::POST, "/services/create").body(&spec).json().await?;
        service::warn(created.warnings);
        return Ok(Changed { id: created.id, revision: Some(1) });
    };
    let resolve = args.resolve_image == "always" || service.build.is_some();
    let changed = service::update_with_retry(&sender, name, async |old| {
        let mut spec = spec.clone();
        // Keep the `ForceUpdate` counter: another value would replace the tasks.
        let count = old.spec.task_template.as_ref().and_then(|task| task.force_update);
        spec.set("TaskTemplate.ForceUpdate", count.into());
        replace(&sender, &old.id, old.version.index, &spec, resolve).await
    });
    let changed = changed.await?;
    if super::has_changed(client, old).await? {
        line(format!("Updating service {name}"))?;
    }
    Ok(changed)
}

/// Sends a specification as JSON, so that the node sees every field of it.
async fn replace(client: &Client, id: &str, version: Option<u64>, spec: &Value, resolve: bool) -> Result<Updated> {
    let request = client.request(Method::POST, format!("/services/{}/update", escape(id)));
    Ok(request.query_each("version", version).query("resolveImage", resolve).body(spec).json().await?)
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
