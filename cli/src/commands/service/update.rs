//! `skep service update`.

use std::collections::HashMap;

use anyhow::{Context as _, Result};
use skep_client::Client;
use skep_client::services::ContainerSpecExt;
use skep_model::docker::{EndpointPortConfig, ServiceSpec, TaskSpecContainerSpec};

use super::change::Additions;
use super::flags::CommonFlags;
use super::spec::{container_mut, remove, replace_ports, set, signed, text, variable_name, words};
use super::{WaitFlags, rollback, update_with_retry, wait};
use crate::flags::parse;
use crate::flags::verification::skip_verification;
use crate::ui::output::line;
use crate::ui::progress::Operation;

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
    /// Number of job tasks to run concurrently
    #[arg(long)]
    max_concurrent: Option<u64>,
    /// Force update even if no changes require it
    #[arg(long)]
    force: bool,
    /// Update even if the new version returns HTTP errors, for example to show a maintenance page
    #[arg(long)]
    no_verify: bool,
    /// Rollback to previous specification
    #[arg(long)]
    rollback: bool,
    #[command(flatten)]
    add: Additions,
    #[command(flatten)]
    remove: Remove,
    /// Name or ID of the service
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
        let spec = new_spec(client, &args, service.spec.clone()).await?;
        let sender = args.shared.sender(client, spec.image())?;
        Ok(sender.services().update(service, &spec, args.image.is_some()).await?)
    });
    let changed = changed.await?;
    line(&args.service)?;
    wait(client, args.waiting, &changed, Operation::Change).await
}

/// Returns the spec with all changes.
async fn new_spec(client: &Client, args: &Args, mut spec: ServiceSpec) -> Result<ServiceSpec> {
    let container = container_mut(&mut spec);
    set(&mut container.image, args.image.as_deref().map(parse::image));
    set(&mut container.args, args.args.as_deref().map(words).transpose()?);
    if args.force {
        let count = spec.task_template.get_or_insert_default().force_update.get_or_insert(0);
        *count = count.wrapping_add(1);
    }
    args.shared.apply(&mut spec)?;
    if let Some(limit) = args.max_concurrent {
        let job = spec.mode.as_mut().and_then(|mode| mode.replicated_job.as_mut());
        job.context("max-concurrent can only be used with replicated-job mode")?.max_concurrent = Some(signed(limit));
    }
    args.remove.apply(client, &mut spec).await?;
    args.add.0.add(client, &mut spec).await?;
    if args.no_verify {
        skip_verification(&mut spec);
    }
    Ok(spec)
}

impl Remove {
    async fn apply(&self, client: &Client, spec: &mut ServiceSpec) -> Result<()> {
        remove_keys(&mut spec.labels, &self.label_rm);
        self.container.apply(container_mut(spec));
        let is_removed = |port: &EndpointPortConfig| {
            let target = port.target_port.unwrap_or(0).to_string();
            self.publish_rm.contains(&target)
                || port.protocol.is_some_and(|protocol| self.publish_rm.contains(&format!("{target}/{protocol}")))
        };
        replace_ports(spec, is_removed, &[]);
        let task = spec.task_template.get_or_insert_default();
        if let Some(placement) = &mut task.placement {
            remove(&mut placement.constraints, |constraint| self.constraint_rm.contains(constraint));
            remove(&mut placement.preferences, |preference| {
                self.placement_pref_rm
                    .iter()
                    .any(|text| parse::preference(text).is_ok_and(|removed| removed == *preference))
            });
        }
        for network in &self.network_rm {
            let id = client.networks().get_in_swarm(network).await?.id;
            remove(&mut task.networks, |attachment| attachment.target == id);
        }
        Ok(())
    }
}

impl RemoveFromContainer {
    fn apply(&self, container: &mut TaskSpecContainerSpec) {
        let has = |names: &[String], name: &str| names.iter().any(|given| given == name);
        remove_keys(&mut container.labels, &self.container_label_rm);
        remove_keys(&mut container.sysctls, &self.sysctl_rm);
        remove(&mut container.groups, |group| has(&self.group_rm, group));
        if let Some(dns) = &mut container.dns_config {
            remove(&mut dns.nameservers, |server| has(&self.dns_rm, server));
            remove(&mut dns.options, |option| has(&self.dns_option_rm, option));
            remove(&mut dns.search, |domain| has(&self.dns_search_rm, domain));
        }
        remove(&mut container.env, |variable| has(&self.env_rm, variable_name(variable)));
        remove(&mut container.mounts, |mount| has(&self.mount_rm, text(&mount.target)));
        remove(&mut container.ulimits, |ulimit| has(&self.ulimit_rm, text(&ulimit.name)));
        remove(&mut container.secrets, |secret| has(&self.secret_rm, text(&secret.secret_name)));
        remove(&mut container.configs, |config| has(&self.config_rm, text(&config.config_name)));
        remove(&mut container.hosts, |host| {
            let (address, name) = host.split_once(' ').unwrap_or_default();
            has(&self.host_rm, name) || has(&self.host_rm, &format!("{name}:{address}"))
        });
    }
}

fn remove_keys(map: &mut Option<HashMap<String, String>>, keys: &[String]) {
    if let Some(map) = map {
        map.retain(|key, _| !keys.contains(key));
    }
}
