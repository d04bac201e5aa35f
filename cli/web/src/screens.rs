//! The screens. Each reads from the API and renders the answers.

use axum::extract::{Extension, Path};
use maud::{Markup, html};
use skep_client::nodes::NodeExt as _;
use skep_client::services::ServiceSpecExt as _;
use skep_client::{Client, Filters};
use skep_model::access::{AuditQuery, TokenRole};

use crate::actions;
use crate::view::{Screen, health, link, screen, table};

const MAX_AUDIT_RECORDS: usize = 200;

pub(crate) async fn overview(Extension(client): Extension<Client>) -> Screen {
    screen("Overview", async {
        let (report, stacks) = tokio::try_join!(client.swarm().health(), client.stacks().list())?;
        let rows = stacks.iter().map(|stack| {
            html! { td { (link("stacks", &stack.name)) } td { (stack.services) } td { (stack.urls.join(" ")) } }
        });
        let stacks = table(&["Stack", "Services", "Addresses"], rows, "No stacks. Run `skep stack deploy`.");
        Ok(html! { (health(&report)) (stacks) })
    })
    .await
}

pub(crate) async fn stack(Extension(client): Extension<Client>, Path(name): Path<String>) -> Screen {
    screen(&name, async {
        let filters = Filters::by("label", format!("com.docker.stack.namespace={name}"));
        let (report, services) = tokio::try_join!(client.swarm().health_of(&name), client.services().list(&filters))?;
        let rows = services.iter().map(|service| html! { td { (link("services", service.spec.name())) } });
        Ok(html! { (health(&report)) (table(&["Service"], rows, "No services.")) })
    })
    .await
}

pub(crate) async fn service(Extension(client): Extension<Client>, Path(name): Path<String>) -> Screen {
    screen(&name, Box::pin(async {
        let (report, failures) = tokio::try_join!(client.swarm().health_of(&name), client.services().failures(&name))?;
        let rows = failures.iter().map(|failure| {
            html! { td { (failure.at) } td { (failure.node) } td { (failure.error) pre { (failure.output.join("\n")) } } }
        });
        let service = client.services().get(&name).await?;
        let caller = client.access().whoami().await?;
        let tasks = client.tasks().list(&Filters::by("service", &service.id).with("desired-state", "running")).await?;
        let nodes = client.nodes().list(&Filters::default()).await?;
        let tasks = tasks.iter().map(|task| {
            let node = nodes.iter().find(|node| node.id() == task.node_id).map_or("", |node| node.hostname());
            html! { td { (task.slot) } td { (node) } td { (task.status.state) } td { (task.status.err) } }
        });
        Ok(html! {
            (health(&report))
            @if caller.rights.logs { p { a href={ "/logs/" (skep_client::escape(&name)) } { "Logs" } } }
            @if caller.rights.role != TokenRole::View { (actions::forms(&service)) }
            h2 { "Tasks" } (table(&["Slot", "Node", "State", "Error"], tasks, "No tasks."))
            h2 { "Failures" } (table(&["Failed at", "Node", "Error"], rows, "No task has failed."))
        })
    }))
    .await
}

pub(crate) async fn nodes(Extension(client): Extension<Client>) -> Screen {
    screen("Nodes", async {
        let nodes = client.nodes().list(&Filters::default()).await?;
        let rows = nodes.iter().map(|node| -> Markup {
            html! { td { (node.hostname()) } td { (node.state()) } td { (node.address()) } td { (node.engine_version()) } }
        });
        Ok(table(&["Node", "State", "Address", "Version"], rows, "No nodes are visible."))
    })
    .await
}

pub(crate) async fn traffic(Extension(client): Extension<Client>) -> Screen {
    screen("Traffic", async {
        let routes = client.routes().list().await?;
        let rows = routes.iter().map(|route| {
            html! { td { (route.url) } td { (link("services", &route.service)) } td { (route.ready_tasks) } }
        });
        Ok(table(&["Address", "Service", "Ready tasks"], rows, "No host names. Give a service the label skep.http."))
    })
    .await
}

pub(crate) async fn data(Extension(client): Extension<Client>) -> Screen {
    screen("Data", async {
        let volumes = client.volumes().of_swarm().await?;
        let rows = volumes.iter().map(|volume| {
            html! {
                td { (volume.name) } td { (volume.node) }
                td { @for service in &volume.services { (link("services", service)) " " } }
            }
        });
        Ok(table(&["Volume", "Node", "Used by"], rows, "No volumes. Declare one in a stack's Compose file."))
    })
    .await
}

pub(crate) async fn activity(Extension(client): Extension<Client>) -> Screen {
    screen("Activity", async {
        let mut records = client.access().audit(&AuditQuery::default()).await?;
        records.sort_by(|a, b| b.at.cmp(&a.at));
        let rows = records.iter().take(MAX_AUDIT_RECORDS).map(|record| {
            html! {
                td { (record.at) } td { (record.actor) } td { (record.request) } td { (record.object) }
                td { (record.status) " " (record.refusal) }
            }
        });
        Ok(table(&["Time", "Who", "Request", "Object", "Result"], rows, "Nothing was changed yet."))
    })
    .await
}
