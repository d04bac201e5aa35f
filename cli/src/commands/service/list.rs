//! `skep service ls`.

use anyhow::Result;
use itertools::Itertools as _;
use skep_client::services::{ContainerSpecExt, Mode, ServiceSpecExt};
use skep_client::{Client, Filters};
use skep_model::docker::EndpointPortConfigPublishModeEnum as PublishMode;
use skep_model::service::Service;

use crate::ui::human;
use crate::ui::output::ListArgs;
use crate::ui::style::Tone;
use crate::ui::table::Table;

pub(crate) async fn ls(client: &Client, args: ListArgs) -> Result<()> {
    let mut services = client.services().list(&Filters::parse(&args.filters)?).await?;
    services.sort_by(|a, b| a.spec.name().cmp(b.spec.name()));
    let mut table = Table::new(&services);
    table.column("ID", "ID", |service| if args.quiet { &service.id } else { args.id(&service.id) }).low_priority();
    table.column("Name", "NAME", |service| service.spec.name()).essential();
    table.column("Mode", "MODE", mode).low_priority();
    table.column("Replicas", "REPLICAS", replicas).essential().tone(Tone::of_state);
    table.column("Image", "IMAGE", |service| service.spec.image_name()).shortens_to(20);
    table.column("Ports", "PORTS", ports).shortens_to(16);
    table.print(&args)
}

fn mode(service: &Service) -> &'static str {
    match service.spec.mode() {
        Mode::Replicated { .. } => "replicated",
        Mode::Global => "global",
        Mode::ReplicatedJob { .. } => "replicated job",
        Mode::GlobalJob => "global job",
    }
}

fn ports(service: &Service) -> String {
    let ports = service.endpoint.ports.iter().filter(|port| port.config.publish_mode != Some(PublishMode::HOST));
    ports.flat_map(human::published_port).join(", ")
}

fn replicas(service: &Service) -> String {
    let status = service.service_status.clone().unwrap_or_default();
    let [running, desired, completed] =
        [status.running_tasks, status.desired_tasks, status.completed_tasks].map(Option::unwrap_or_default);
    let mut text = match service.spec.mode() {
        Mode::Replicated { .. } | Mode::Global => format!("{running}/{desired}"),
        Mode::ReplicatedJob { total_completions: total, .. } => {
            format!("{running}/{desired} ({completed}/{total} completed)")
        }
        Mode::GlobalJob => format!("{running}/{desired} ({completed}/{desired} completed)"),
    };
    let placement = service.spec.task_template.as_ref().and_then(|task| task.placement.as_ref());
    if let Some(max @ 1..) = placement.and_then(|placement| placement.max_replicas) {
        text.push_str(&format!(" (max {max} per node)"));
    }
    text
}
