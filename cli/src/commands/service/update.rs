//! `skep service update`.

use anyhow::Result;
use serde_json::{Value, json};

use super::change::{Additions, network_id, remove_env, remove_matching};
use super::flags::{CONTAINER, CommonFlags};
use super::{WaitFlags, replace, rollback, update_with_retry, wait};
use crate::client::Client;
use crate::flags::parse;
use crate::ui::output::line;
use crate::ui::progress::Operation;
use crate::value::At;

/// Flags of `service update`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    waiting: WaitFlags,
    #[command(flatten)]
    shared: CommonFlags,
    /// Service command args
    #[arg(long)]
    args: Option<String>,
    /// Service image tag
    #[arg(long)]
    image: Option<String>,
    /// Force update even if no changes require it
    #[arg(long)]
    force: bool,
    /// Rollback to previous specification
    #[arg(long)]
    rollback: bool,
    #[command(flatten)]
    add: Additions,
    #[command(flatten)]
    remove: Remove,
    /// Service
    service: String,
}

/// Flags that remove entries from lists.
#[derive(Debug, clap::Args)]
struct Remove {
    #[command(flatten)]
    container: RemoveFromContainer,
    /// Remove a constraint
    #[arg(long)]
    constraint_rm: Vec<String>,
    /// Remove a label by its key
    #[arg(long)]
    label_rm: Vec<String>,
    /// Remove a network
    #[arg(long)]
    network_rm: Vec<String>,
    /// Remove a placement preference
    #[arg(long)]
    placement_pref_rm: Vec<String>,
    /// Remove a published port by its target port
    #[arg(long)]
    publish_rm: Vec<String>,
}

/// Flags that remove entries from the container's lists.
#[derive(Debug, clap::Args)]
struct RemoveFromContainer {
    /// Remove a configuration file
    #[arg(long)]
    config_rm: Vec<String>,
    /// Remove a container label by its key
    #[arg(long)]
    container_label_rm: Vec<String>,
    /// Remove a custom DNS server
    #[arg(long)]
    dns_rm: Vec<String>,
    /// Remove a DNS option
    #[arg(long)]
    dns_option_rm: Vec<String>,
    /// Remove a DNS search domain
    #[arg(long)]
    dns_search_rm: Vec<String>,
    /// Remove an environment variable
    #[arg(long)]
    env_rm: Vec<String>,
    /// Remove a previously added supplementary user group from the container
    #[arg(long)]
    group_rm: Vec<String>,
    /// Remove a custom host-to-IP mapping (host:ip)
    #[arg(long)]
    host_rm: Vec<String>,
    /// Remove a mount by its target path
    #[arg(long)]
    mount_rm: Vec<String>,
    /// Remove a secret
    #[arg(long)]
    secret_rm: Vec<String>,
    /// Remove a sysctl option
    #[arg(long)]
    sysctl_rm: Vec<String>,
    /// Remove a ulimit option
    #[arg(long)]
    ulimit_rm: Vec<String>,
}

/// Updates a service and waits until it has converged.
pub(super) async fn run(client: &Client, args: Args) -> Result<()> {
    if args.rollback {
        return rollback(client, args.waiting, None, &args.service).await;
    }
    let changed = update_with_retry(client, &args.service, async |service| {
        let spec = new_spec(client, &args, &service["Spec"]).await?;
        let sender = args.shared.sender(client, spec.text(&format!("{CONTAINER}.Image")))?;
        replace(&sender, service, &spec, args.image.is_some()).await
    });
    let changed = changed.await?;
    line(&args.service)?;
    wait(client, args.waiting, &changed, Operation::Change).await
}

/// Returns the spec with all changes.
async fn new_spec(client: &Client, args: &Args, spec: &Value) -> Result<Value> {
    let mut spec = spec.clone();
    if let Some(image) = &args.image {
        spec.set(&format!("{CONTAINER}.Image"), json!(parse::image(image)));
    }
    if let Some(arguments) = &args.args {
        spec.set(&format!("{CONTAINER}.Args"), json!(arguments.split_whitespace().collect::<Vec<_>>()));
    }
    if args.force {
        let count = spec.number("TaskTemplate.ForceUpdate");
        spec.set("TaskTemplate.ForceUpdate", json!(count + 1));
    }
    args.shared.apply(&mut spec)?;
    remove(client, &args.remove, &mut spec).await?;
    args.add.0.add(client, &mut spec).await?;
    Ok(spec)
}

async fn remove(client: &Client, removed: &Remove, spec: &mut Value) -> Result<()> {
    let container = |name: &str| format!("{CONTAINER}.{name}");
    for (path, keys) in [
        ("Labels".to_owned(), &removed.label_rm),
        (container("Labels"), &removed.container.container_label_rm),
        (container("Sysctls"), &removed.container.sysctl_rm),
    ] {
        if spec.at(&path).is_object() {
            spec.with_map(&path, |map| map.retain(|key, _| !keys.contains(key)));
        }
    }
    let named = |keys: &[String], value: &Value| value.as_str().is_some_and(|v| keys.iter().any(|k| k == v));
    for (path, keys) in [
        ("TaskTemplate.Placement.Constraints".to_owned(), &removed.constraint_rm),
        (container("Groups"), &removed.container.group_rm),
        (container("DNSConfig.Nameservers"), &removed.container.dns_rm),
        (container("DNSConfig.Options"), &removed.container.dns_option_rm),
        (container("DNSConfig.Search"), &removed.container.dns_search_rm),
    ] {
        remove_matching(spec, &path, |item| named(keys, item));
    }
    removed.container.env_rm.iter().for_each(|name| remove_env(spec, name));
    remove_matching(spec, &container("Mounts"), |mount| named(&removed.container.mount_rm, &mount["Target"]));
    remove_matching(spec, &container("Ulimits"), |ulimit| named(&removed.container.ulimit_rm, &ulimit["Name"]));
    remove_matching(spec, &container("Secrets"), |secret| named(&removed.container.secret_rm, &secret["SecretName"]));
    remove_matching(spec, &container("Configs"), |config| named(&removed.container.config_rm, &config["ConfigName"]));
    remove_matching(spec, &container("Hosts"), |host| {
        let (address, name) = host.as_str().and_then(|h| h.split_once(' ')).unwrap_or_default();
        removed.container.host_rm.iter().any(|removed| removed == name || *removed == format!("{name}:{address}"))
    });
    let is_removed = |port: &Value| {
        let target = port["TargetPort"].to_string();
        let full = format!("{target}/{}", port.text("Protocol"));
        removed.publish_rm.iter().any(|removed| *removed == target || *removed == full)
    };
    skep_compose::replace_ports(spec, is_removed, Vec::new());
    remove_matching(spec, "TaskTemplate.Placement.Preferences", |preference| {
        let spread = format!("spread={}", preference.text("Spread.SpreadDescriptor"));
        removed.placement_pref_rm.contains(&spread)
    });
    for network in &removed.network_rm {
        let id = network_id(client, network).await?;
        remove_matching(spec, "TaskTemplate.Networks", |attachment| attachment.text("Target") == id);
    }
    Ok(())
}
