//! `/images`: the node's image store. Image names contain slashes, so all requests for one image share a wildcard
//! route, and the end of the path selects the operation.

pub(crate) mod commit;
pub(crate) mod disk_usage;
pub(crate) mod registries;
mod store;
mod swarm;
mod tags;
mod transfer;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Json;
use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::TryStreamExt;
use http::{HeaderMap, StatusCode, header};
use http_body_util::BodyDataStream;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_build::Pattern;
use skep_engine::ContainerInfo;
use skep_image::{History, Image, ImageConfig, Layer, Limits, Platform, Removed, Store};
use skep_proto::time::UnixTime;
use skep_proto::v1::ImageNaming;

use super::backends::Upload;
use super::{ApiError, ApiVersion, EventKind};
use crate::protocol::filters::Filters;
use crate::protocol::params::{Params, Path};
use crate::protocol::stream::error_line;
use crate::protocol::{body, clock, pipe};
pub use store::Images;
pub use swarm::distribution;

const FILTERS: [&str; 6] = ["before", "dangling", "label", "reference", "since", "until"];

pub(crate) async fn nameless() -> ApiError {
    ApiError::bad_request("image name cannot be blank")
}

pub(crate) async fn list(State(images): State<Images>, params: Params) -> Result<Json<Vec<Value>>, ApiError> {
    let filters = params.filters(&FILTERS)?;
    let dangling = filters.flag("dangling")?;
    if let Some(pattern) = filters.get("reference").iter().find(|pattern| Pattern::parse(pattern, false).is_none()) {
        return Err(ApiError::bad_request(format!("invalid filter 'reference={pattern}': syntax error in pattern")));
    }
    let all = images.list().await?;
    let (before, since) = (created(&images, &filters, "before").await?, created(&images, &filters, "since").await?);
    let until = filters.until_ns()?;
    let containers = images.engine.containers().list();
    let mut chosen: Vec<&Image> = all
        .iter()
        .filter(|image| {
            before.is_none_or(|at| created_ns(image) < at)
                && since.is_none_or(|at| created_ns(image) > at)
                && created_ns(image) <= until
                && dangling.is_none_or(|dangling| image.references.is_empty() == dangling)
                && matches_filters(image, &filters)
        })
        .collect();
    chosen.sort_by_key(|image| std::cmp::Reverse(created_ns(image)));
    let sizes = if params.flag("shared-size") {
        Some(disk_usage::images(&images.layers().await?, |_| false).shared)
    } else {
        None
    };
    let out = |image: &Image| {
        let mut shown = image.clone();
        // Show only the references that match the filter.
        shown.references.retain(|name| filters.any("reference", |wanted| matches(wanted, name)));
        if !filters.get("reference").is_empty() {
            let shown_too =
                |digest: &String| shown.references.iter().any(|name| repository(name) == repository(digest));
            shown.digests.retain(shown_too);
        }
        summary(&shown, &containers, sizes.as_ref())
    };
    Ok(Json(chosen.into_iter().map(out).collect()))
}

/// When an image was built, Unix nanoseconds; 0 when unknown.
fn created_ns(image: &Image) -> i64 {
    unix_ns(image.created)
}

fn unix_ns(time: Option<jiff::Timestamp>) -> i64 {
    time.and_then(|time| i64::try_from(time.as_nanosecond()).ok()).unwrap_or(0)
}

/// The creation time of the image in a `before` or `since` filter; `None` if the filter is absent.
async fn created(images: &Images, filters: &Filters, filter: &str) -> Result<Option<i64>, ApiError> {
    match filters.get(filter).first() {
        Some(name) => Ok(Some(created_ns(&images.inspect(name).await?))),
        None => Ok(None),
    }
}

fn matches_filters(image: &Image, filters: &Filters) -> bool {
    let reference = |wanted: &str| image.references.iter().any(|reference| matches(wanted, reference));
    filters.any("reference", reference) && filters.labels("label", &image.config.labels)
}

/// A reference without its tag and digest.
fn repository(reference: &str) -> &str {
    skep_image::reference::Parts::of(reference).repository
}

/// A name with the parameter `tag`, if there is one.
fn with_tag(name: &str, params: &Params) -> String {
    match params.text("tag") {
        "" => name.to_owned(),
        tag => format!("{name}:{tag}"),
    }
}

/// Whether a reference matches a pattern. `*` does not match a slash. A pattern without a tag matches all tags.
fn matches(pattern: &str, reference: &str) -> bool {
    let name = repository(reference);
    Pattern::parse(pattern, false).is_some_and(|glob| glob.matches(reference) || glob.matches(name))
}

/// An image as in `GET /images/json`. `shared`: by image id, the size of its shared layers; `None`: not computed.
pub(super) fn summary(image: &Image, containers: &[ContainerInfo], shared: Option<&BTreeMap<String, u64>>) -> Value {
    let shared = shared.map(|sizes| sizes.get(&image.id).copied().unwrap_or(0));
    json!({
        "Id": image.id, "ParentId": image.parent, "RepoTags": image.references, "RepoDigests": image.digests,
        "Created": UnixTime::from_ns(created_ns(image)).as_secs(), "Size": image.size, "VirtualSize": image.size,
        "SharedSize": shared.map_or(json!(-1), |size| json!(size)), "Labels": image.config.labels,
        "Containers": containers.iter().filter(|c| c.record.image_id == image.id).count(),
    })
}

// ---- streamed archives --------------------------------------------------------------------------------------

/// A request body that is given to the image store. If the store stops reading because of an error, the rest can still
/// be read, so that a client that is still writing gets the error instead of a broken pipe.
#[derive(Clone)]
pub(super) struct SharedBody(Arc<Mutex<Body>>);

impl hyper::body::Body for SharedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<hyper::body::Frame<Bytes>, axum::Error>>> {
        let mut body = self.0.lock();
        Pin::new(&mut *body).poll_frame(cx)
    }
}

impl SharedBody {
    pub(super) fn new(request: Request) -> Self {
        Self(Arc::new(Mutex::new(request.into_body())))
    }

    pub(super) fn upload(&self) -> Upload {
        Box::pin(BodyDataStream::new(self.clone()).map_err(std::io::Error::other))
    }

    /// Returns the store's result. After an error, first reads the rest of the body.
    pub(super) async fn drain_on_error<T>(self, result: Result<T, ApiError>) -> Result<T, ApiError> {
        if result.is_err() {
            body::discard(self).await;
        }
        result
    }
}

pub(crate) async fn load(State(images): State<Images>, request: Request) -> Result<Response, ApiError> {
    let body = SharedBody::new(request);
    let result = images.load(body.upload()).await;
    let loaded = match body.drain_on_error(result).await {
        Ok(loaded) => loaded,
        // Clients expect the error in the stream.
        Err(error) => return Ok(json_lines([error_line(&error.message)])),
    };
    let lines = loaded.iter().map(|name| {
        let word = if name.starts_with("sha256:") { "Loaded image ID" } else { "Loaded image" };
        json!({ "stream": format!("{word}: {name}\n") })
    });
    Ok(json_lines(lines))
}

/// `POST /images/create`: `docker import`, or `docker pull` if `fromImage` is given.
pub(crate) async fn create(
    State(images): State<Images>,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    if let Some(name) = params.get("fromImage") {
        return registries::pull(&images, name, &params, request.headers()).await;
    }
    match params.text("fromSrc") {
        "-" => {}
        "" => return Err(ApiError::bad_request("the parameter 'fromSrc' or 'fromImage' is required")),
        other => {
            let text = format!("Skep fetches nothing from {other}; give \"-\" and send the archive in the body");
            return Err(ApiError::unsupported(text));
        }
    }
    let reference = with_tag(params.text("repo"), &params);
    let body = SharedBody::new(request);
    let root = pipe::reader(body.upload());
    let imported = images.unpacking(move |store| {
        let reference = Some(reference.as_str()).filter(|reference| !reference.is_empty());
        let comment = params.get("message").filter(|message| !message.is_empty());
        let changes: Vec<String> = params.all("changes").map(str::to_owned).collect();
        let platform = match params.text("platform") {
            "" => Platform::host(),
            text => Platform::parse(text)?,
        };
        store.import(root, reference, (&changes, comment), &platform, &Limits::default())
    });
    let skep_image::Loaded { id, references } = body.drain_on_error(imported.await).await?;
    images.emit("import", &id, &id).await;
    images.publish_names(&id, &references, ImageNaming::Made).await?;
    Ok(json_lines([json!({ "status": id })]))
}

pub(crate) async fn save(State(images): State<Images>, params: Params) -> Result<Response, ApiError> {
    let names: Vec<String> = params.all("names").flat_map(|names| names.split(',')).map(str::to_owned).collect();
    if names.is_empty() {
        return Err(ApiError::bad_request("the parameter 'names' is missing: list the images to save"));
    }
    archive(&images, names).await
}

async fn archive(images: &Images, names: Vec<String>) -> Result<Response, ApiError> {
    let archive = images.save(names).await?;
    Ok(([(header::CONTENT_TYPE, "application/x-tar")], Body::from_stream(archive)).into_response())
}

fn json_lines(lines: impl IntoIterator<Item = Value>) -> Response {
    let text: String = lines.into_iter().map(|line| format!("{line}\r\n")).collect();
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

// ---- one image ----------------------------------------------------------------------------------------------

/// Before this version, an image also names the container that it was created from.
const CONTAINER_UNTIL: ApiVersion = ApiVersion(1, 45);

pub(crate) async fn about(
    State(images): State<Images>,
    Extension(version): Extension<ApiVersion>,
    Path(path): Path,
) -> Result<Response, ApiError> {
    let (name, action) = path.rsplit_once('/').unwrap_or((&path, ""));
    match action {
        "json" => {
            let found = images.inspect(name).await?;
            let mut image = inspect(&found);
            if version < CONTAINER_UNTIL {
                (image["Container"], image["ContainerConfig"]) = (json!(found.container), image["Config"].clone());
                image["ContainerConfig"]["Image"] = json!(found.parent);
            }
            Ok(Json(image).into_response())
        }
        "history" => {
            let image = images.inspect(name).await?;
            let layers = images.layers().await?.remove(&image.id).unwrap_or_default();
            Ok(Json(history(&image, &layers)).into_response())
        }
        "get" => archive(&images, vec![name.to_owned()]).await,
        _ => Err(ApiError::not_found("page not found")),
    }
}

pub(crate) async fn change(
    State(images): State<Images>,
    Path(path): Path,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (name, action) = path.rsplit_once('/').unwrap_or((&path, ""));
    match action {
        "tag" => {
            let (repository, tag) = (params.text("repo"), params.text("tag"));
            if repository.is_empty() {
                return Err(ApiError::bad_request("the parameter 'repo' is required"));
            }
            if repository == "sha256" {
                let text = "refusing to create an ambiguous tag using digest algorithm as name";
                return Err(ApiError::bad_request(text));
            }
            let tag = if tag.is_empty() { "latest" } else { tag };
            images.tag(name, &format!("{repository}:{tag}")).await?;
            Ok(StatusCode::CREATED.into_response())
        }
        "push" => registries::push(&images, name, &params, &headers).await,
        _ => Err(ApiError::not_found("page not found")),
    }
}

pub(crate) async fn remove(
    State(images): State<Images>,
    Path(name): Path,
    params: Params,
) -> Result<Json<Vec<Value>>, ApiError> {
    let removed = images.remove(&name, params.flag("force")).await?;
    Ok(Json(removed.iter().map(removed_out).collect()))
}

fn removed_out(removed: &Removed) -> Value {
    match removed {
        Removed::Untagged(reference) => json!({ "Untagged": reference }),
        Removed::Deleted(id) => json!({ "Deleted": id }),
    }
}

/// Removes unnamed images; with `dangling=false`, all images that no container uses. Keeps those that the swarm needs.
pub(crate) async fn prune(State(images): State<Images>, params: Params) -> Result<Json<Value>, ApiError> {
    let filters = params.filters(&["dangling", "label", "label!", "until"])?;
    let all = filters.flag("dangling")? == Some(false);
    let until = filters.until_ns()?;
    let containers = images.engine.containers().list();
    let layers = images.layers().await?;
    let is_unwanted = |image: &Image| {
        (all || image.references.is_empty())
            && filters.prunes(&image.config.labels)
            && created_ns(image) <= until
            && !containers.iter().any(|container| container.record.image_id == image.id)
    };
    let unwanted: Vec<String> = images.list().await?.into_iter().filter(is_unwanted).map(|image| image.id).collect();
    let mut candidates = images.blocking(Store::last_used).await?;
    candidates.retain(|image| unwanted.contains(&image.id));
    let needed = images.used_by_swarm(&candidates).await?;
    let mut all_removed = Vec::new();
    for image in candidates.iter().filter(|image| !needed.contains(&image.id)) {
        // If a container uses the image by now, the store refuses to remove it.
        all_removed.extend(images.remove(&image.id, true).await.unwrap_or_default());
    }
    let partial = images.blocking(Store::remove_interrupted_downloads).await?;
    let reclaimed = disk_usage::reclaimed(&layers, &all_removed) + partial;
    images.events.pruned(EventKind::Image, reclaimed);
    let deleted: Option<Vec<Value>> = (!all_removed.is_empty()).then(|| all_removed.iter().map(removed_out).collect());
    Ok(Json(json!({ "ImagesDeleted": deleted, "SpaceReclaimed": reclaimed })))
}

fn inspect(image: &Image) -> Value {
    use crate::convert::inspect::{list, set};
    let config = &image.config;
    let command = |items: &Option<Vec<String>>| list(items.as_deref().unwrap_or_default());
    let mut described = json!({
        "Id": image.id, "RepoTags": image.references, "RepoDigests": image.digests, "Parent": image.parent,
        "Comment": image.history.last().map(|h| h.comment.clone()).unwrap_or_default(),
        "Created": clock::rfc3339(created_ns(image)), "Author": image.author, "DockerVersion": "",
        "Architecture": image.architecture, "Os": image.os, "Size": image.size, "VirtualSize": image.size,
        "Config": {
            "Hostname": "", "Domainname": "", "User": config.user, "AttachStdin": false, "AttachStdout": false,
            "AttachStderr": false, "ExposedPorts": set(&config.exposed_ports), "Tty": false, "OpenStdin": false,
            "StdinOnce": false, "Env": config.env, "Cmd": command(&config.cmd), "Image": "",
            "Volumes": set(&config.volumes), "WorkingDir": config.working_dir,
            "Entrypoint": command(&config.entrypoint), "OnBuild": list(&config.on_build), "Labels": config.labels,
            "StopSignal": config.stop_signal.as_deref().unwrap_or_default(), "Shell": list(&config.shell), "Healthcheck": healthcheck(config),
        },
        "GraphDriver": { "Name": "overlay2", "Data": null },
        "RootFS": { "Type": "layers", "Layers": image.layers },
        "Metadata": { "LastTagTime": clock::rfc3339(0) },
    });
    if config.args_escaped {
        described["Config"]["ArgsEscaped"] = json!(true);
    }
    described
}

/// The health check, without members that are not set, as in Docker.
fn healthcheck(config: &ImageConfig) -> Value {
    let mut check = json!(config.healthcheck);
    if let Some(fields) = check.as_object_mut() {
        fields.retain(|_, value| value.as_u64() != Some(0));
    }
    check
}

/// The history, newest step first, as clients expect.
fn history(image: &Image, layers: &[Layer]) -> Vec<Value> {
    let newest = image.history.len().saturating_sub(1);
    let mut sizes = layers.iter().map(|layer| layer.size);
    let size = |step: &History| if step.empty_layer { 0 } else { sizes.next().unwrap_or(0) };
    let sizes: Vec<u64> = image.history.iter().map(size).collect();
    let steps = image.history.iter().zip(sizes).enumerate().rev();
    steps
        .map(|(index, (step, size))| {
            let top = index == newest;
            json!({
                "Id": if top { image.id.as_str() } else { "<missing>" },
                "Created": UnixTime::from_ns(unix_ns(step.created)).as_secs(),
                "CreatedBy": step.created_by, "Tags": if top { json!(image.references) } else { Value::Null },
                "Size": size, "Comment": step.comment,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_references() {
        for (pattern, reference, expected) in [
            ("busybox", "busybox:latest", true),
            ("busybox:latest", "busybox:latest", true),
            ("busybox:1*", "busybox:1.36", true),
            ("busybox:1*", "busybox:latest", false),
            ("busy*", "busybox:latest", true),
            ("*", "registry:5000/a/b:1", false),
            ("*/*/*", "registry:5000/a/b:1", true),
            ("registry:5000/a/b", "registry:5000/a/b:1", true),
            ("b", "busybox:latest", false),
        ] {
            assert_eq!(matches(pattern, reference), expected, "{pattern} {reference}");
        }
    }
}
