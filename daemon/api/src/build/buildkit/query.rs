//! `POST /build?version=2`: BuildKit builds of clients older than buildx. The query has the options, the session or the
//! request's body provides the files, and the response includes the progress.

use std::collections::HashMap;
use std::sync::Arc;

use axum::body::HttpBody as _;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bollard_buildkit_proto::moby::buildkit::v1::{Exporter, StatusResponse};
use futures::StreamExt;
use http::StatusCode;
use prost::Message;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::active::{ActiveBuilds, BuildRegistration};
use super::export;
use super::state::Build;
use crate::ApiError;
use crate::backends::Upload;
use crate::build::builder::Builder;
use crate::build::options::{allows_host_network, list, object};
use crate::images::SharedBody;
use crate::protocol::body;
use crate::protocol::params::Params;
use crate::protocol::stream::{error_line, json_stream};

/// Prefix of `buildid` in a second request that uploads the build context.
pub(crate) const UPLOAD_PREFIX: &str = "upload-request";

/// Builds an image, or receives the build context for a build that another request has started.
pub(crate) async fn build(builder: Builder, params: &Params, request: Request) -> Result<Response, ApiError> {
    let id = params.text("buildid");
    if let Some(id) = id.strip_prefix(UPLOAD_PREFIX).and_then(|rest| rest.strip_prefix(':')) {
        return deliver_context(&builder.active, id, request).await;
    }
    let attributes = attributes(params)?;
    let exports = export::exports(exporters(params)?).map_err(|status| ApiError::unsupported(status.message()))?;
    let mut build = Build::new(id, params.text("session").to_owned(), exports);
    if params.text("remote").is_empty() && !request.body().is_end_stream() {
        let dockerfile = attributes.get("filename").map_or("Dockerfile", String::as_str).to_owned();
        let body = SharedBody::new(request);
        let received = builder.receive(body.upload(), dockerfile).await;
        // An error becomes the result of the build: dockerode closes its session only at the end of a response with
        // status 200.
        build.context = Some(body.drain_on_error(received).await.map_err(Status::from));
    } else {
        body::discard(request.into_body()).await;
    }
    build.allow_host_network = allows_host_network(params.all("allow"))?;
    let build = Arc::new(build);
    let registration = BuildRegistration::new(&builder.active, id, &build)
        .map_err(|status| ApiError::unavailable(status.message()))?;
    let messages =
        build.progress.read().ok_or_else(|| ApiError::bad_request("a build with this ID is already running"))?;
    let building = AbortOnDropHandle::new(tokio::spawn(async move {
        let built = async {
            let id = build.run(&builder, &attributes).await?.id;
            export::image(&builder, &build, &id).await?;
            Ok(id)
        };
        let built = build.cancelled.run_until_cancelled(built).await;
        drop(registration);
        built.unwrap_or_else(|| Err(Status::cancelled("the build was cancelled")))
    }));
    let quiet = params.flag("q");
    let last = async move { result(building.await.unwrap_or_else(|error| Err(failed(&error))), quiet) };
    let traces = messages.filter_map(move |message| std::future::ready((!quiet).then(|| trace(&message))));
    let lines = traces.chain(futures::stream::once(last));
    Ok(json_stream(lines.map(|line| format!("{line}\r\n"))))
}

/// `POST /build/cancel`. Succeeds also when the build has already ended.
pub(crate) async fn cancel(State(builder): State<Builder>, params: Params) -> StatusCode {
    if let Some(build) = builder.active.maps().builds.get(params.text("id")) {
        build.cancelled.cancel();
    }
    StatusCode::OK
}

/// Passes the request body to the build that waits for it. Returns when the build has read it.
async fn deliver_context(active: &ActiveBuilds, id: &str, request: Request) -> Result<Response, ApiError> {
    let waiting = active.wait("build", id, |maps| maps.uploads.remove(id)).await;
    let waiting = waiting.map_err(|status| ApiError::not_found(status.message()))?;
    let shared = SharedBody::new(request);
    let (reading, read) = oneshot::channel::<()>();
    let upload: Upload = Box::pin(shared.upload().map(move |piece| {
        let _ = &reading;
        piece
    }));
    if waiting.send(upload).is_ok() {
        // The channel closes when the build drops the upload stream.
        let _ = read.await;
    }
    body::discard(shared).await;
    Ok(StatusCode::OK.into_response())
}

/// Converts the query to attributes of BuildKit's Dockerfile frontend.
fn attributes(params: &Params) -> Result<HashMap<String, String>, ApiError> {
    let text =
        |name: &str, of: &str| Some((name.to_owned(), params.get(of).filter(|text| !text.is_empty())?.to_owned()));
    let flag = |name: &str, of: &str, value: &str| params.flag(of).then(|| (name.to_owned(), value.to_owned()));
    let pairs = |prefix: &str, of: &str| {
        let pairs = object(of, params.get(of))?.into_iter();
        let pairs = pairs.filter_map(|(name, value)| Some((format!("{prefix}:{name}"), value?)));
        Ok::<_, ApiError>(pairs.collect::<Vec<_>>())
    };
    let context = match params.text("remote") {
        "" | "client-session" => None,
        UPLOAD_PREFIX => Some(format!("{UPLOAD_PREFIX}:{}", params.text("buildid"))),
        address => Some(address.to_owned()),
    };
    let single = [
        text("filename", "dockerfile"),
        text("target", "target"),
        text("platform", "platform"),
        text("force-network-mode", "networkmode"),
        text("add-hosts", "extrahosts"),
        flag("no-cache", "nocache", ""),
        flag("image-resolve-mode", "pull", "pull"),
        context.map(|context| ("context".to_owned(), context)),
        Some(("cache-from".to_owned(), list::<String>("cachefrom", params.get("cachefrom"))?.join(","))),
    ];
    let lists = [pairs("build-arg", "buildargs")?, pairs("label", "labels")?];
    Ok(single.into_iter().flatten().chain(lists.into_iter().flatten()).collect())
}

/// The exporters of a build. Default: the node's image store, with the names from the query.
fn exporters(params: &Params) -> Result<Vec<Exporter>, ApiError> {
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct OutputOption {
        r#type: String,
        #[serde(default)]
        attrs: Option<HashMap<String, String>>,
    }
    let outputs = list::<OutputOption>("outputs", params.get("outputs"))?.into_iter();
    let mut exporters: Vec<Exporter> =
        outputs.map(|output| Exporter { r#type: output.r#type, attrs: output.attrs.unwrap_or_default() }).collect();
    if exporters.is_empty() {
        exporters.push(Exporter { r#type: "moby".to_owned(), attrs: HashMap::new() });
    }
    let names = params.all("t").filter(|name| !name.is_empty()).collect::<Vec<_>>().join(",");
    if !names.is_empty() {
        exporters[0].attrs.insert("name".to_owned(), names);
    }
    Ok(exporters)
}

fn trace(message: &StatusResponse) -> Value {
    json!({ "id": "moby.buildkit.trace", "aux": STANDARD.encode(message.encode_to_vec()) })
}

fn failed(error: &tokio::task::JoinError) -> Status {
    Status::internal(format!("the build ended unexpectedly: {error}"))
}

/// The last message of the response. `quiet`: only the image's id, because the client prints the text.
fn result(built: Result<String, Status>, quiet: bool) -> Value {
    match built {
        Ok(id) if quiet => json!({ "stream": format!("{id}\n") }),
        Ok(id) => json!({ "id": "moby.image.id", "aux": { "ID": id } }),
        Err(status) => error_line(status.message()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_query_has_the_options_of_the_frontend() {
        let pairs = [
            ("dockerfile", "a/Dockerfile"),
            ("nocache", "1"),
            ("t", "one"),
            ("t", "two:2"),
            ("remote", "upload-request"),
            ("buildid", "7"),
            ("buildargs", r#"{"A":"1","B":null}"#),
        ];
        let params = Params(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec());
        let attributes = attributes(&params).unwrap();
        for (name, value) in
            [("filename", "a/Dockerfile"), ("no-cache", ""), ("context", "upload-request:7"), ("build-arg:A", "1")]
        {
            assert_eq!(attributes.get(name).map(String::as_str), Some(value), "{name}");
        }
        assert!(!attributes.contains_key("build-arg:B") && !attributes.contains_key("target"));
        assert_eq!(exporters(&params).unwrap()[0].attrs["name"], "one,two:2");
    }
}
