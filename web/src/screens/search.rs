//! `/search`: the objects whose names, ports, images or addresses contain a text, for the dialog that each screen has.

use axum::Extension;
use maud::{Markup, html};
use serde::Deserialize;
use skep_client::nodes::NodeExt as _;
use skep_client::services::{ContainerSpecExt as _, ServiceSpecExt as _};
use skep_client::{Client, Filters};

use super::data::file_name;
use super::services::port;
use crate::error::{Result, required};
use crate::extract::Query;
use crate::queries::{ALL, WANTED};
use crate::view::link::{Place, node_name, task_name};

const MAX_RESULTS: usize = 12;
const ID_LENGTH: usize = 6;

#[derive(Debug, Deserialize)]
pub(crate) struct Search {
    text: String,
}

pub(crate) async fn results(Extension(client): Extension<Client>, Query(search): Query<Search>) -> Result<Markup> {
    let (text, of_swarm) = (search.text.trim().to_lowercase(), Filters::by("scope", "swarm"));
    // The list of tasks is long, so it is only read for what can be the name or the id of one.
    let may_be_task = text.contains('.') || text.len() >= ID_LENGTH;
    let (stacks, services, nodes, routes, volumes, secrets, configs, networks, tasks) = required(async {
        tokio::try_join!(
            client.stacks().list(),
            client.services().list_briefly(),
            client.nodes().list(&ALL),
            client.routes().list(),
            client.volumes().of_swarm(),
            client.secrets().list(&ALL),
            client.configs().list(&ALL),
            client.networks().list(&of_swarm),
            async { if may_be_task { client.tasks().list(&WANTED).await } else { Ok(Vec::new()) } },
        )
    })
    .await?;
    let mut found = Vec::new();
    let mut offer = |kind: &'static str, name: &str, id: &str, place: Place<'_>| {
        let by_id = (text.len() >= ID_LENGTH && id.starts_with(&text)).then_some(0);
        let position = name.to_lowercase().find(&text).or(by_id);
        found.extend(position.map(|position| (position > 0, kind, name.to_owned(), place.url())));
    };
    stacks.iter().for_each(|stack| offer("stack", &stack.name, "", Place::Stack(&stack.name)));
    services
        .iter()
        .for_each(|service| offer("service", service.spec.name(), &service.id, Place::Service(service.spec.name())));
    nodes.iter().for_each(|node| offer("node", node_name(node), node.id(), Place::Node(node.id())));
    routes.iter().for_each(|route| offer("host name", &route.host, "", Place::Host(&route.host)));
    volumes.iter().for_each(|volume| offer("volume", &volume.name, "", Place::Volume(&volume.name)));
    secrets.iter().map(file_name).for_each(|name| offer("secret", name, "", Place::Secret(name)));
    configs.iter().map(file_name).for_each(|name| offer("config", name, "", Place::Config(name)));
    networks
        .iter()
        .filter_map(|network| network.name.as_deref())
        .for_each(|name| offer("network", name, "", Place::Network(name)));
    for task in &tasks {
        let Some(service) =
            services.iter().find(|service| service.id == task.service_id).map(|service| service.spec.name())
        else {
            continue;
        };
        offer("task", &task_name(task, service), &task.id, Place::Task { service, id: &task.id });
    }
    // Other properties rank below names, and an empty text matches only names.
    let mut offer_by = |kind: &'static str, property: &str, name: &str, place: Place<'_>| {
        if !text.is_empty() && property.to_lowercase().contains(&text) && !name.to_lowercase().contains(&text) {
            found.push((true, kind, format!("{property} of {name}"), place.url()));
        }
    };
    for (service, name) in services.iter().map(|service| (service, service.spec.name())) {
        service
            .endpoint
            .ports
            .iter()
            .for_each(|published| offer_by("port", &port(published), name, Place::Service(name)));
        offer_by("image", service.spec.image_name(), name, Place::Service(name));
    }
    for node in &nodes {
        let address = node.status.as_ref().and_then(|status| status.addr.as_deref()).unwrap_or_default();
        offer_by("address", address, node_name(node), Place::Node(node.id()));
    }
    found.dedup();
    found.sort_by_key(|(is_inner, _, name, _)| (name.to_lowercase() != text, *is_inner));
    Ok(html! {
        @for (_, kind, name, url) in found.iter().take(MAX_RESULTS) { a href=(url) { (name) span.faint { (kind) } } }
        @if found.is_empty() { p.faint { "No object has this name." } }
    })
}
