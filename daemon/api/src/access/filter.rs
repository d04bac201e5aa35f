//! Removes from the answers of nodes what a limited caller may not see. Nodes know no rights, so the manager does this.
//!
//! The types name only the members that matter here. An answer that lacks them is an error, and is not passed on.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use futures::TryStreamExt as _;
use http::{StatusCode, header};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use skep_admission::access::{HIDDEN, Permit, Right, hide_variable};
use skep_engine::spec::{SERVICE_LABEL, SERVICE_STACK_LABEL};
use skep_model::history::History;
use skep_model::volume::{Volume, VolumeList};
use skep_proto::STACK_LABEL;
use skep_proto::v1::Rights;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use crate::ApiError;
use crate::backends::Authority;

/// Size limit of an answer in bytes: a list of 50,000 containers.
const MAX_DOCUMENT: usize = 128 << 20;
/// Size limit of an event in bytes: that of the request with the labels of its container.
const MAX_EVENT: usize = 8 << 20;

/// Declares a part of a JSON object. Its other members pass unchanged.
macro_rules! partial {
    ($($name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty),+ })*) => {$(
        #[derive(Serialize, Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct $name {
            $($(#[$attribute])* $field: $type,)+
            #[serde(flatten)]
            others: Map<String, Value>,
        }
    )*};
}

partial! {
    ListedContainer { id: String }
    CreatedProcess { id: String }
    InspectedContainer { config: InspectedConfig, host_config: InspectedHost, state: InspectedState }
    InspectedConfig { env: Option<Vec<String>> }
    InspectedHost { log_config: InspectedLog, mounts: Option<Value> }
    InspectedLog { config: Option<BTreeMap<String, String>> }
    InspectedState { #[serde(skip_serializing_if = "Option::is_none")] health: Option<InspectedHealth> }
    InspectedHealth { log: Vec<Value> }
    SentEvent {
        r#type: String,
        action: String,
        actor: SentActor,
        #[serde(rename = "status", skip_serializing_if = "Option::is_none")] status: Option<String>
    }
    SentActor { attributes: BTreeMap<String, String> }
}

/// Changes the JSON body of a response.
async fn edit<T: Serialize + DeserializeOwned>(
    response: Response,
    change: impl FnOnce(&mut T),
) -> Result<Response, ApiError> {
    let (mut parts, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, MAX_DOCUMENT).await.map_err(ApiError::internal)?;
    // The error of the parser may quote the answer.
    let mut document = serde_json::from_slice(&bytes)
        .map_err(|_| ApiError::internal("the node sent a response in an unexpected format"))?;
    change(&mut document);
    parts.headers.remove(header::CONTENT_LENGTH);
    Ok(Response::from_parts(parts, serde_json::to_vec(&document).map_err(ApiError::internal)?.into()))
}

/// A new process. Nothing is hidden; `note` gets its id.
pub(super) async fn process(response: Response, note: impl FnOnce(&str)) -> Result<Response, ApiError> {
    edit(response, |created: &mut CreatedProcess| note(&created.id)).await
}

/// A list of containers, or of their usage. The managers' tasks decide, because labels can claim anything.
pub(super) async fn containers(permit: &Permit, limit: usize, response: Response) -> Result<Response, ApiError> {
    if permit.sees(None) {
        return Ok(response);
    }
    let ids = permit.container_ids();
    edit(response, |list: &mut Vec<ListedContainer>| {
        list.retain(|container| ids.contains(&container.id));
        list.truncate(limit);
    })
    .await
}

/// The metrics of services. Those of whole nodes are visible, as the nodes are.
pub(super) async fn history(permit: &Permit, response: Response) -> Result<Response, ApiError> {
    edit(response, |history: &mut History| history.services.retain(|service| permit.sees_service_named(&service.name)))
        .await
}

/// The details of a container of `stack`.
pub(super) async fn container(
    permit: &Permit,
    stack: Option<String>,
    response: Response,
) -> Result<Response, ApiError> {
    edit(response, |container: &mut InspectedContainer| {
        if !permit.sees_values(stack.as_deref()) {
            container.config.env.iter_mut().flatten().for_each(hide_variable);
            hide_options(&mut container.host_config.log_config.config);
            // They have the options of volumes. `Mounts` of the container itself has the rest.
            container.host_config.mounts = None;
        }
        container.state.health.iter_mut().filter(|_| !permit.has(Right::Logs)).for_each(|health| health.log.clear());
    })
    .await
}

pub(super) async fn volumes(permit: &Permit, response: Response) -> Result<Response, ApiError> {
    edit(response, |list: &mut VolumeList| list.volumes.retain_mut(|volume| show_volume(permit, volume))).await
}

pub(super) async fn volume(permit: &Permit, name: &str, mut response: Response) -> Result<Response, ApiError> {
    let mut is_visible = response.status() != StatusCode::NOT_FOUND;
    if response.status().is_success() {
        response = edit(response, |volume| is_visible = show_volume(permit, volume)).await?;
    }
    if is_visible { Ok(response) } else { Err(ApiError::not_found(format!("get {name}: no such volume"))) }
}

/// Hides the options of a volume. Returns whether the caller sees the rest.
fn show_volume(permit: &Permit, volume: &mut Volume) -> bool {
    hide_options(&mut volume.options);
    let label = volume.labels.as_ref().and_then(|labels| labels.get(STACK_LABEL));
    permit.sees_volume(volume.name.rsplit('/').next().unwrap_or_default(), label.map(String::as_str))
}

fn hide_options(options: &mut Option<BTreeMap<String, String>>) {
    options.iter_mut().flatten().for_each(|(_, value)| HIDDEN.clone_into(value));
}

/// A stream of events. Each is judged by the state at its time.
pub(super) fn events(authority: Arc<dyn Authority>, rights: Rights, response: Response) -> Response {
    response.map(|body| {
        let bytes = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
        let lines = FramedRead::new(bytes, LinesCodec::new_with_max_length(MAX_EVENT));
        Body::from_stream(lines.try_filter_map(move |line| {
            std::future::ready(Ok(authority.permit(&rights).and_then(|permit| event(&permit, &line))))
        }))
    })
}

fn event(permit: &Permit, line: &str) -> Option<String> {
    let mut event: SentEvent = serde_json::from_str(line).ok()?;
    let attribute = |name| event.actor.attributes.get(name).map(String::as_str);
    let is_visible = match event.r#type.as_str() {
        "node" => true,
        "service" | "secret" | "config" | "network" => permit.sees(attribute(STACK_LABEL)),
        "container" => {
            permit.sees_containers_of(attribute(SERVICE_LABEL).unwrap_or_default(), attribute(SERVICE_STACK_LABEL))
        }
        _ => permit.sees(None),
    };
    // The commands of other users may have passwords.
    for action in [&mut event.action].into_iter().chain(&mut event.status).filter(|action| action.starts_with("exec_"))
    {
        action.truncate(action.find(':').unwrap_or(action.len()));
    }
    serde_json::to_string(&event).ok().filter(|_| is_visible).map(|line| line + "\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_token_gets_the_last_events_of_the_removed_services_of_its_stacks() {
        let rights = Rights { stacks: vec!["shop".to_owned()], ..Rights::default() };
        let permit = Permit::new(&skep_state::State::default(), &rights);
        for (attributes, is_visible) in [
            (json!({ SERVICE_LABEL: "gone", SERVICE_STACK_LABEL: "shop" }), true),
            (json!({ SERVICE_LABEL: "gone", SERVICE_STACK_LABEL: "bank", STACK_LABEL: "shop" }), false),
            (json!({ SERVICE_LABEL: "gone", STACK_LABEL: "shop" }), false),
            (json!({ SERVICE_STACK_LABEL: "shop" }), false),
        ] {
            let destroy = json!({ "Type": "container", "Action": "destroy", "Actor": { "Attributes": attributes } });
            assert_eq!(event(&permit, &destroy.to_string()).is_some(), is_visible, "{destroy}");
        }
    }
}
