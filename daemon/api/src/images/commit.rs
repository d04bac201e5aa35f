//! `/commit`: creates an image from a container.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use http::StatusCode;
use serde_json::{Value, json};
use skep_engine::Engine;
use skep_image::{Reference, Store};
use skep_proto::v1::ImageNaming;
use tokio::task::spawn_blocking;

use crate::convert::inspect;
use crate::protocol::params::Params;
use crate::{ApiError, Event, EventKind, Images};

/// Maximum size in bytes of the configuration in a commit request. It becomes part of the image's configuration, which
/// nodes read into memory.
const MAX_CONFIG: usize = 1 << 20;

pub(crate) async fn commit(
    State(images): State<Images>,
    params: Params,
    request: Request,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let invalid =
        |error: &dyn std::fmt::Display| ApiError::bad_request(format!("invalid configuration of the image: {error}"));
    let body = axum::body::to_bytes(request.into_body(), MAX_CONFIG).await.map_err(|error| invalid(&error))?;
    let config =
        if body.is_empty() { Value::Null } else { serde_json::from_slice(&body).map_err(|error| invalid(&error))? };
    let reference = super::with_tag(params.text("repo"), &params);
    let reference = (!reference.is_empty()).then(|| Reference::parse(&reference)).transpose();
    let reference = reference.map_err(ApiError::bad_request)?;
    let name = params.text("container");
    let container = images
        .engine
        .containers()
        .inspect(name)
        .map_err(|_| ApiError::not_found(format!("No such container: {name}")))?
        .record;
    let image_id = container.image_id.clone();
    let image = images.blocking(move |store| store.resolve(&image_id)).await?;
    let wanted = skep_build::Commit {
        settings: inspect::committed(inspect::config(&container, &image.config, ""), &config),
        changes: params.all("changes").flat_map(str::lines).map(str::to_owned).collect(),
        author: params.text("author").to_owned(),
        comment: params.text("comment").to_owned(),
    };
    // A container that was never started has no writable layer.
    let changes = images.engine.runtime().writable_layer(&container.id).ok();
    let workspace = Arc::new(images.blocking(Store::workspace).await?);
    let guard = workspace.cancel_on_drop();
    let (store, image_id, container_id) = (images.store(), container.image_id.clone(), container.id.clone());
    let create = move || -> Result<_, ApiError> {
        let (_, mut files, document) = workspace.image(&image_id)?;
        if let Some(changes) = changes {
            files = workspace.copy_layer(&files, &changes)?;
        }
        let document = skep_build::commit(&document, &wanted, files.diff_ids(), jiff::Timestamp::now());
        let document = document.map_err(ApiError::bad_request)?;
        let names: Vec<Reference> = reference.into_iter().collect();
        let made = workspace.create_image(&document, &files, &names)?;
        store.set_parent(&made.id, &image_id, container_id)?;
        Ok(made)
    };
    let pause = params.text("pause").is_empty() || params.flag("pause");
    // In a separate task, so that the container is resumed even if the client disconnects.
    let made = tokio::spawn(while_paused(images.engine.clone(), container.id.clone(), pause, create));
    let made = made.await.map_err(ApiError::internal)??;
    guard.disarm();
    if let Some(name) = made.references.first() {
        images.emit("tag", &made.id, name).await;
    }
    let reference = made.references.first().cloned().unwrap_or_default();
    let spec = container.spec.clone().unwrap_or_default();
    let more = [
        ("name", container.name.clone()),
        ("image", spec.image),
        ("comment", params.text("comment").to_owned()),
        ("imageID", made.id.clone()),
        ("imageRef", reference),
    ];
    let attributes = spec.labels.into_iter().chain(more.map(|(name, value)| (name.to_owned(), value)));
    images.events.publish(Event::now(EventKind::Container, "commit", &container.id, attributes));
    images.publish_names(&made.id, &made.references, ImageNaming::Made).await?;
    Ok((StatusCode::CREATED, Json(json!({ "Id": made.id }))))
}

/// Runs `work` on the blocking pool. With `pause`, the container is paused meanwhile.
async fn while_paused<T: Send + 'static>(
    engine: Engine,
    id: String,
    pause: bool,
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    // Fails if the container does not run or is paused already.
    let paused = pause && engine.containers().pause(&id, true).await.is_ok();
    let done = spawn_blocking(work).await;
    // The container may have ended just before the pause.
    if paused
        && let Err(error) = engine.containers().pause(&id, false).await
        && engine.runtime().is_paused(&id)
    {
        return Err(ApiError::internal(error));
    }
    done?
}
