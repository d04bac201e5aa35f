//! Changes of a service. The API decides whether the caller may make them.

use axum::extract::{Extension, Path, Query};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::StatusCode;
use maud::{Markup, html};
use serde::Deserialize;
use skep_client::services::ServiceSpecExt as _;
use skep_client::{Client, escape};
use skep_model::docker::ServiceSpec;
use skep_model::service::{Service, Updated};

use crate::view::API_TIMEOUT;

type Outcome = (StatusCode, String);

#[derive(Deserialize)]
pub(crate) struct Scale {
    replicas: u32,
}

pub(crate) fn forms(service: &Service) -> Markup {
    let name = service.spec.name();
    let path = |action: &str| format!("/services/{}/{action}", escape(name));
    let replicas = service.spec.mode.as_ref().and_then(|mode| mode.replicated.as_ref()?.replicas);
    html! {
        @if let Some(replicas) = replicas {
            form method="post" action=(path("scale")) {
                button { "Scale" }
                input type="number" name="replicas" min="0" required value=(replicas) aria-label="Replicas";
                code { "skep service scale " (name) "=N" }
            }
        }
        form method="post" action=(path("restart")) { button { "Restart" } code { "skep service update --force " (name) } }
        form method="post" action=(path("rollback")) { button { "Roll back" } code { "skep service rollback " (name) } }
    }
}

pub(crate) async fn scale(
    Extension(client): Extension<Client>,
    Path(name): Path<String>,
    Query(to): Query<Scale>,
) -> Outcome {
    outcome(
        update(&client, &name, |spec| {
            spec.mode.get_or_insert_default().replicated.get_or_insert_default().replicas = Some(to.replicas.into());
        })
        .boxed(),
    )
    .await
}

pub(crate) async fn restart(Extension(client): Extension<Client>, Path(name): Path<String>) -> Outcome {
    outcome(
        update(&client, &name, |spec| *spec.task_template.get_or_insert_default().force_update.get_or_insert(0) += 1)
            .boxed(),
    )
    .await
}

pub(crate) async fn roll_back(Extension(client): Extension<Client>, Path(name): Path<String>) -> Outcome {
    outcome(async { client.services().rollback(&client.services().get(&name).await?, None).await }.boxed()).await
}

async fn update(client: &Client, name: &str, change: impl FnOnce(&mut ServiceSpec)) -> skep_client::Result<Updated> {
    let service = client.services().get(name).await?;
    let mut spec = service.spec.clone();
    change(&mut spec);
    client.services().update(&service, &spec, false).await
}

async fn outcome(request: BoxFuture<'_, skep_client::Result<Updated>>) -> Outcome {
    match tokio::time::timeout(API_TIMEOUT, request).await {
        Ok(Ok(updated)) => {
            let warnings = updated.warnings.unwrap_or_default().join(" ");
            (StatusCode::OK, format!("The managers accepted the change. {warnings}"))
        }
        Ok(Err(error)) => (error.status().unwrap_or(StatusCode::BAD_GATEWAY), error.to_string()),
        Err(_) => (StatusCode::GATEWAY_TIMEOUT, "No answer in time. The change may have been made.".to_owned()),
    }
}
