//! `skep migrate --start`: starts services that were created without running tasks.

use anyhow::{Result, bail};
use serde_json::Value;
use skep_migrate::swarm::started;

use crate::client::{Client, Untyped, escape};
use crate::ui::output::line;
use crate::value::At;

/// Label with the name of a service's stack.
const STACK_LABEL: &str = "com.docker.stack.namespace";

/// Starts the services, or those of the given stacks and services.
pub(super) async fn run(client: &Client, names: &[String]) -> Result<()> {
    let services = client.get("/services", &[]).await?;
    let services: Vec<&Value> = services.as_array().into_iter().flatten().collect();
    let is_of = |service: &Value, name: &str| {
        service.text("Spec.Name") == name || service["Spec"]["Labels"][STACK_LABEL].as_str() == Some(name)
    };
    if let Some(unknown) = names.iter().find(|name| !services.iter().any(|service| is_of(service, name))) {
        bail!("there is no stack or service {unknown}");
    }
    let mut count = 0;
    for service in services {
        if !names.is_empty() && !names.iter().any(|name| is_of(service, name)) {
            continue;
        }
        let is_named = names.iter().any(|name| name == service.text("Spec.Name"));
        let Some(spec) = started(&service["Spec"], is_named) else { continue };
        let version = service.number("Version.Index").to_string();
        let path = format!("/services/{}/update", escape(service.text("ID")));
        client.post(&path, &[("version", version.as_str()), ("registryAuthFrom", "spec")], Some(&spec)).await?;
        count += 1;
    }
    line(format!("Started {count} services."))
}
