//! Requests that use registries: pull, push, login, search and the digest of an image name.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use futures::StreamExt;
use http::{HeaderMap, StatusCode};
use serde_json::{Value, json};
use skep_registry::{Credentials, Update};

use crate::admission;
use crate::backends::BoxStream;
use crate::protocol::body::JsonBody;
use crate::protocol::caller::Caller;
use crate::protocol::params::{Params, Path};
use crate::protocol::registry_auth::{auth, credentials};
use crate::protocol::stream::{error_line, json_stream};
use crate::{ApiError, Images};

/// Default number of search results.
const DEFAULT_SEARCH_LIMIT: u64 = 25;

/// `docker pull`. Without a tag, all tags are pulled; clients add `latest` themselves.
pub(crate) async fn pull(
    images: &Images,
    name: &str,
    params: &Params,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let name = match params.text("tag") {
        "" => name.to_owned(),
        digest if digest.starts_with("sha256:") => format!("{name}@{digest}"),
        tag => format!("{name}:{tag}"),
    };
    let pulled = images.pull(&name, params.text("platform"), credentials(headers)?).await;
    let pulled = pulled.map_err(|error| match error.status {
        // Not 401: clients would then prompt for credentials, and scripts would hang.
        StatusCode::UNAUTHORIZED => ApiError::internal(error.message),
        _ => error,
    });
    Ok(messages(pulled?))
}

/// `docker push`.
pub(crate) async fn push(
    images: &Images,
    name: &str,
    params: &Params,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    Ok(messages(images.push(super::with_tag(name, params), credentials(headers)?).await?))
}

/// Streams progress as JSON lines, in the form that clients show. An error is the last line.
fn messages(updates: BoxStream<Result<Update, ApiError>>) -> Response {
    json_stream(updates.map(|update| {
        let message = update.map_or_else(|error| error_line(&error.message), |update| message(&update));
        format!("{message}\r\n")
    }))
}

fn message(update: &Update) -> Value {
    if let Some(pushed) = &update.pushed {
        let aux = json!({ "Tag": pushed.tag, "Digest": pushed.digest, "Size": pushed.size });
        return json!({ "progressDetail": {}, "aux": aux });
    }
    let mut message = json!({ "status": update.status });
    if !update.id.is_empty() {
        message["id"] = json!(update.id);
        message["progressDetail"] = match update.amount {
            Some((current, total)) => json!({ "current": current, "total": total }),
            None => json!({}),
        };
    }
    message
}

/// `GET /distribution/{name}/json`: the digest of an image name. Clients use it to pin a service's image.
pub(crate) async fn distribution(
    State(images): State<Images>,
    axum::Extension(caller): axum::Extension<Caller>,
    Path(name): Path,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    let name = name.strip_suffix("/json").ok_or_else(|| ApiError::not_found("page not found"))?;
    let images = images.limited_by(caller.permit());
    if let Some(permit) = caller.permit() {
        admission::image_of_any_stack(permit, &images, name, auth(&headers)).await?;
    }
    let (found, _) = images.distribution(name, &credentials(&headers)?).await?;
    let descriptor = &found.descriptor;
    Ok(Json(json!({
        "Descriptor": {
            "mediaType": descriptor.media_type, "digest": descriptor.digest.as_str(), "size": descriptor.size,
        },
        "Platforms": found.platforms,
    })))
}

/// `docker login`. The client stores the credentials if the registry accepts them.
pub(crate) async fn login(
    State(mut images): State<Images>,
    axum::Extension(caller): axum::Extension<Caller>,
    JsonBody(credentials): JsonBody<Credentials>,
) -> Result<Json<Value>, ApiError> {
    // A token reaches the servers that it reaches with the name of an image, and no others.
    let registry = credentials.registry();
    if let Some(permit) = caller.permit().filter(|permit| !permit.has_registry_grant(registry)) {
        images = images.limited_by(Some(permit));
        admission::registry(permit, &images, registry).await?;
    }
    images.registries.login(&credentials).await?;
    Ok(Json(json!({ "Status": "Login Succeeded", "IdentityToken": "" })))
}

pub(crate) async fn search(
    State(images): State<Images>,
    params: Params,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    let filters = params.filters(&["is-automated", "is-official", "stars"])?;
    let (official, automated) = (filters.flag("is-official")?, filters.flag("is-automated")?);
    let stars: u64 = match filters.get("stars").first() {
        Some(text) => text.parse().map_err(|_| ApiError::bad_request(format!("invalid filter 'stars={text}'")))?,
        None => 0,
    };
    let limit = match params.text("limit") {
        "" | "0" => DEFAULT_SEARCH_LIMIT,
        _ => params.number("limit")?,
    };
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut hits = images.registries.search(params.text("term"), limit, &credentials(&headers)?).await?;
    hits.retain(|hit| {
        hit.star_count >= stars
            && official.is_none_or(|wanted| hit.is_official == wanted)
            && automated.is_none_or(|wanted| hit.is_automated == wanted)
    });
    Ok(Json(json!(hits)))
}
