//! `skep service ls`.

use anyhow::Result;
use serde::Serialize;
use skep_client::services::{ContainerSpecExt, Mode, ServiceSpecExt};
use skep_client::{Client, Filters};
use skep_model::docker::EndpointPortConfigPublishModeEnum as PublishMode;
use skep_model::service::Service;

use crate::ui::human;
use crate::ui::output::ListArgs;
use crate::ui::style::Tone;
use crate::ui::table::{Column, Priority, Table};

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceRow<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    mode: &'static str,
    replicas: String,
    image: &'a str,
    ports: String,
}

const COLUMNS: [Column; 6] = [
    Column::new("ID", "ID").priority(Priority::Low),
    Column::new("Name", "NAME").priority(Priority::Essential),
    Column::new("Mode", "MODE").priority(Priority::Low),
    Column::new("Replicas", "REPLICAS").priority(Priority::Essential).tone(Tone::of_state),
    Column::new("Image", "IMAGE").shortens_to(20),
    Column::new("Ports", "PORTS").shortens_to(16),
];

pub(crate) async fn ls(client: &Client, args: ListArgs) -> Result<()> {
    let mut services = client.services().list(&Filters::parse(&args.filters)?).await?;
    services.sort_by(|a, b| a.spec.name().cmp(b.spec.name()));
    let rows: Vec<_> = services.iter().map(|service| row(service, args.no_trunc || args.quiet)).collect();
    Table::new(&COLUMNS, &rows).print(&args)
}

fn row(service: &Service, full_id: bool) -> ServiceRow<'_> {
    let ports = service.endpoint.ports.iter().filter(|port| port.config.publish_mode != Some(PublishMode::HOST));
    ServiceRow {
        id: if full_id { &service.id } else { human::short_id(&service.id) },
        name: service.spec.name(),
        mode: match service.spec.mode() {
            Mode::Replicated { .. } => "replicated",
            Mode::Global => "global",
            Mode::ReplicatedJob { .. } => "replicated job",
            Mode::GlobalJob => "global job",
        },
        replicas: replicas(service),
        image: service.spec.image_name(),
        ports: ports.flat_map(human::published_port).collect::<Vec<_>>().join(", "),
    }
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
