//! `skep migrate --start`: starts services that were created without running tasks.

use anyhow::{Result, bail};
use skep_client::services::ServiceSpecExt as _;
use skep_client::{Client, Filters};
use skep_compose::NAMESPACE_LABEL;
use skep_migrate::swarm::started;
use skep_model::service::Service;

use crate::ui::output::line;

/// Starts the services, or those of the given stacks and services.
pub(super) async fn run(client: &Client, names: &[String]) -> Result<()> {
    let services = client.services().list(&Filters::default()).await?;
    let is_of =
        |Service { spec, .. }: &Service, name: &str| spec.name() == name || spec.label(NAMESPACE_LABEL) == Some(name);
    if let Some(unknown) = names.iter().find(|name| !services.iter().any(|service| is_of(service, name))) {
        bail!("there is no stack or service {unknown}");
    }
    let mut count = 0;
    for service in &services {
        if !names.is_empty() && !names.iter().any(|name| is_of(service, name)) {
            continue;
        }
        let is_named = names.iter().any(|name| name == service.spec.name());
        let Some(spec) = started(&service.spec, is_named) else { continue };
        client.services().update(service, &spec, false).await?;
        count += 1;
    }
    line(format!("Started {count} services."))
}
