//! The list of services, for `skep service ls` and `skep stack services`.

use anyhow::Result;
use itertools::Itertools as _;
use skep_client::services::{ContainerSpecExt, Mode, ServiceSpecExt};
use skep_client::{Client, Filters};
use skep_model::conditions::SubjectKind;
use skep_model::docker::EndpointPortConfigPublishModeEnum as PublishMode;
use skep_model::service::{Port, Service};

use crate::ui::human;
use crate::ui::output::ListArgs;
use crate::ui::style::Tone;
use crate::ui::table::{HealthColumn, Table};

pub(crate) async fn print(client: &Client, args: ListArgs) -> Result<()> {
    let mut services = client.services().list(&Filters::parse(&args.filters)?).await?;
    services.sort_by(|a, b| a.spec.name().cmp(b.spec.name()));
    let with_host_mode = args.is_for_terminal();
    let health = HealthColumn::read(client, &args).await;
    let mut table = Table::new(&services);
    table.column("ID", "ID", |service| if args.quiet { &service.id } else { args.id(&service.id) }).low_priority();
    table.column("Name", "NAME", |service| service.spec.name()).essential().shortens_to(24).keeps_end();
    table.column("Mode", "MODE", mode).low_priority();
    table.column("Replicas", "REPLICAS", replicas).essential().tone(Tone::of_state);
    if let Some(health) = health {
        health.add_to(&mut table, SubjectKind::Service, |service| &service.id);
    }
    table.column("Image", "IMAGE", |service| service.spec.image_name()).shortens_to(20).keeps_end();
    table.column("Ports", "PORTS", |service| ports(&service.endpoint.ports, with_host_mode)).shortens_to(16);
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

/// Docker leaves out the ports in host mode, which are open only on the nodes that have a task.
fn ports(ports: &[Port], with_host_mode: bool) -> String {
    let texts = ports.iter().flat_map(|port @ Port { config, .. }| match config.publish_mode {
        Some(PublishMode::HOST) if !with_host_mode => Vec::new(),
        // Each task has a port of its own, which `service ps` shows.
        Some(PublishMode::HOST) if config.published_port.unwrap_or(0) == 0 => {
            let protocol = config.protocol.as_ref().map_or("", AsRef::as_ref);
            vec![format!("{}/{protocol} (host)", config.target_port.unwrap_or(0))]
        }
        Some(PublishMode::HOST) => human::published_port(port).into_iter().map(|text| text + " (host)").collect(),
        _ => human::published_port(port),
    });
    texts.format(", ").to_string()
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
        Mode::GlobalJob => format!("{running}/{desired} ({completed}/{} completed)", desired + completed),
    };
    let placement = service.spec.task_template.as_ref().and_then(|task| task.placement.as_ref());
    if let Some(max @ 1..) = placement.and_then(|placement| placement.max_replicas) {
        text.push_str(&format!(" (max {max} per node)"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::parse;

    #[test]
    fn ports_in_host_mode_are_shown_only_on_a_terminal() -> Result<()> {
        let flags = ["8080:80", "published=53,target=53,protocol=udp,mode=host", "target=81,mode=host"];
        let parsed = parse::each(&flags.map(str::to_owned), parse::publish)?.concat();
        let all: Vec<_> = parsed.into_iter().map(|port| Port { config: port.config, host_ips: Vec::new() }).collect();
        assert_eq!(ports(&all, false), "*:8080->80/tcp");
        assert_eq!(ports(&all, true), "*:8080->80/tcp, *:53->53/udp (host), 81/tcp (host)");
        Ok(())
    }
}
