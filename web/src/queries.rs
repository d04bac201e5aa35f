//! The selections of objects that screens, logs and actions share.

use std::sync::LazyLock;

use skep_client::services::ServiceSpecExt as _;
use skep_client::{Client, Filters};
use skep_model::service::Service;

use crate::error::Result;

pub(crate) const STACK_LABEL: &str = "com.docker.stack.namespace";

/// Selects all objects of a list.
pub(crate) static ALL: LazyLock<Filters> = LazyLock::new(Filters::default);

/// Selects the tasks that should run.
pub(crate) static WANTED: LazyLock<Filters> = LazyLock::new(|| Filters::by("desired-state", "running"));

pub(crate) async fn services_of_stack(client: &Client, stack: &str) -> Result<Vec<Service>> {
    let mut services = client.services().list(&Filters::by("label", format!("{STACK_LABEL}={stack}"))).await?;
    services.sort_by(|a, b| a.spec.name().cmp(b.spec.name()));
    Ok(services)
}
