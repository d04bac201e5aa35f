//! `/swarm/import`: creates a swarm with the objects of another one. Only Skep has this request; `skep migrate` sends it.
//!
//! The objects are in the format of the Engine API, each with its id. Each one is converted like a request of its own, so that the
//! same fields are supported.

use axum::extract::{Request, State};
use axum::routing::post;
use axum::{Json, Router};
use bollard_stubs::models;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_proto::v1;

use super::unlock_key;
use crate::facilities::{Addresses, Import, Init, Refused};
use crate::protocol::json::{self, UnknownFields};
use crate::{ApiError, Images, Swarm, convert, swarm};

/// Size limit of the body in bytes: secrets and configs of a large swarm.
const MAX_BODY: usize = 256 << 20;

pub(crate) fn routes(swarm: Swarm, images: Images) -> Router {
    Router::new().route("/swarm/import", post(import)).with_state((swarm, images))
}

/// The body of the request.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Body {
    listen_addr: String,
    advertise_addr: String,
    data_path_addr: String,
    availability: String,
    skip_refused: bool,
    #[serde(rename = "NodeID")]
    node_id: String,
    swarm: Properties,
    nodes: Vec<Object>,
    networks: Vec<Object>,
    secrets: Vec<Object>,
    configs: Vec<Object>,
    services: Vec<Object>,
}

/// The properties of the swarm.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Properties {
    #[serde(rename = "ID")]
    id: String,
    spec: Value,
    data_path_port: u32,
    default_addr_pool: Vec<String>,
    subnet_size: u32,
    unlock_key: String,
    #[serde(rename = "RootCA")]
    root_ca: RootCa,
    join_tokens: JoinTokens,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RootCa {
    certificate: String,
    key: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct JoinTokens {
    worker: String,
    manager: String,
}

/// An object. Each kind has only some of these fields.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Object {
    #[serde(rename = "ID")]
    id: String,
    spec: Value,
    hostname: String,
    address: String,
    ports: Vec<Value>,
    registry_auth: String,
    volume_nodes: std::collections::BTreeMap<String, String>,
}

async fn import(State((swarm, images)): State<(Swarm, Images)>, request: Request) -> Result<Json<Value>, ApiError> {
    swarm::refuse_member(&swarm).await?;
    let body = Limited::new(request.into_body(), MAX_BODY).collect().await;
    let body = body.map_err(|_| {
        let text = format!("the request's body is incomplete, or larger than {} MiB", MAX_BODY >> 20);
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    })?;
    let bytes = body.to_bytes();
    // The error would contain parts of the body, and therefore secrets.
    let body = serde_json::from_slice(&bytes).map_err(|_| ApiError::bad_request("the request's body is not JSON"))?;
    let mut import = read(body).map_err(ApiError::bad_request)?;
    for service in &mut import.services {
        resolve_image(&images, service).await;
    }
    let refused = swarm.cluster.import(import).await?;
    swarm.follower.catch_up().await;
    Ok(Json(json!({ "Refused": refused })))
}

/// Notes the digest of an image that only this node has, so that other nodes can copy it from here.
async fn resolve_image(images: &Images, service: &mut v1::Service) {
    let container = service.spec.as_mut().and_then(|spec| spec.task.as_mut()?.container.as_mut());
    let Some(container) = container else { return };
    if skep_proto::image::digest(container).is_none()
        && let Some(digest) = images.digest_here(&container.image).await
    {
        container.image_digest = digest;
    }
}

/// Converts the body of the request. Objects that Skep does not support are in [`Import::refused`].
///
/// # Errors
/// The body is invalid. The text contains no secret.
pub fn read(body: Value) -> Result<Import, String> {
    let body: Body = serde_json::from_value(body).map_err(|error| match error.classify() {
        serde_json::error::Category::Data => "the request's body has a field with a wrong type".to_owned(),
        _ => "the request's body is not JSON".to_owned(),
    })?;
    let Properties { id, spec, data_path_port, default_addr_pool, subnet_size, root_ca, join_tokens, .. } = body.swarm;
    let spec = model::<models::SwarmSpec>(spec).and_then(|spec| Ok(convert::cluster::spec_in(spec)?));
    let cluster = v1::Cluster {
        id,
        spec: Some(spec.map_err(|why| format!("settings of the swarm: {why}"))?),
        root_ca: Some(v1::RootCa {
            certificate_pem: root_ca.certificate,
            key_pem: root_ca.key,
            ..v1::RootCa::default()
        }),
        join_tokens: Some(v1::JoinTokens { worker: join_tokens.worker, manager: join_tokens.manager }),
        data_path_port,
        default_address_pools: default_addr_pool,
        subnet_size,
        unlock_key: unlock_key::parse(&body.swarm.unlock_key).map(|key| key.to_vec()).unwrap_or_default().into(),
        ..v1::Cluster::default()
    };
    let mut refused = Vec::new();
    let mut import = Import {
        init: Init {
            addresses: Addresses {
                listen: body.listen_addr,
                advertise: body.advertise_addr,
                data_path: body.data_path_addr,
            },
            availability: convert::cluster::availability_in(&body.availability).map_err(|error| error.to_string())?,
            ..Init::default()
        },
        node_id: body.node_id,
        cluster,
        skip_refused: body.skip_refused,
        nodes: convert_all("node", body.nodes, &mut refused, |object| {
            let spec = convert::node::spec_in(model(object.spec)?)?;
            let description = v1::NodeDescription { hostname: object.hostname, ..v1::NodeDescription::default() };
            let status = v1::NodeStatus { address: object.address, ..v1::NodeStatus::default() };
            let (description, status) = (Some(description), Some(status));
            Ok(v1::Node { id: object.id, spec: Some(spec), description, status, ..v1::Node::default() })
        }),
        networks: convert_all("network", body.networks, &mut refused, |object| {
            let spec = convert::network::request_in(model(object.spec)?)?;
            Ok(v1::Network { id: object.id, spec: Some(spec), ..v1::Network::default() })
        }),
        secrets: convert_all("secret", body.secrets, &mut refused, |object| {
            let spec = convert::secret::secret_in(model(object.spec)?)?;
            Ok(v1::Secret { id: object.id, spec: Some(spec), ..v1::Secret::default() })
        }),
        configs: convert_all("config", body.configs, &mut refused, |object| {
            let spec = convert::secret::config_in(model(object.spec)?)?;
            Ok(v1::Config { id: object.id, spec: Some(spec), ..v1::Config::default() })
        }),
        services: convert_all("service", body.services, &mut refused, service),
        refused: Vec::new(),
    };
    import.refused = refused;
    Ok(import)
}

fn service(object: Object) -> Result<v1::Service, Reason> {
    let mut spec = convert::service::spec_in(model(object.spec)?)?;
    if let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) {
        container.registry_auth = object.registry_auth;
    }
    let ports = object.ports.into_iter().map(|port| Ok(convert::endpoint::port_in(model(port)?)?));
    let ports = ports.collect::<Result<Vec<_>, Reason>>()?;
    let endpoint = v1::Endpoint { spec: spec.endpoint.clone(), ports, virtual_ips: Vec::new() };
    Ok(v1::Service {
        id: object.id,
        endpoint: (!endpoint.ports.is_empty()).then_some(endpoint),
        spec: Some(spec),
        volume_nodes: object.volume_nodes,
        ..v1::Service::default()
    })
}

/// Why an object is not supported.
struct Reason(String);

impl std::fmt::Display for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<convert::Error> for Reason {
    fn from(error: convert::Error) -> Self {
        Self(error.to_string())
    }
}

fn model<T: DeserializeOwned>(value: Value) -> Result<T, Reason> {
    json::read(value, &UnknownFields::default()).map_err(Reason)
}

fn convert_all<T>(
    kind: &'static str,
    objects: Vec<Object>,
    refused: &mut Vec<Refused>,
    convert: impl Fn(Object) -> Result<T, Reason>,
) -> Vec<T> {
    let mut converted = Vec::with_capacity(objects.len());
    for object in objects {
        let name = object.spec.get("Name").and_then(Value::as_str).filter(|name| !name.is_empty());
        let name =
            name.or(Some(object.hostname.as_str()).filter(|name| !name.is_empty())).unwrap_or(&object.id).to_owned();
        match convert(object) {
            Ok(object) => converted.push(object),
            Err(Reason(reason)) => refused.push(Refused { kind, name, reason }),
        }
    }
    converted
}
