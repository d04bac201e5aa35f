//! `/swarm/import`: creates a swarm with the objects of another one. Only Skep has this request; `skep migrate` sends
//! it.
//!
//! The objects are in the format of the Engine API, each with its id. Each one is converted like a request of its own,
//! so that the same fields are supported.

use axum::extract::{Request, State};
use bollard_stubs::models;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_model::import::{ImportRequest, Imported, ImportedObject, ImportedSwarm, ObjectKind, Refused};
use skep_proto::v1;

use crate::backends::{Addresses, Import, Init};
use crate::convert::unlock_key;
use crate::protocol::body::SortedJson;
use crate::protocol::json::{self, UnknownFields};
use crate::{ApiError, Images, Swarm, convert, swarm};

/// Size limit of the body in bytes: secrets and configs of a large swarm.
const MAX_BODY: usize = 256 << 20;

/// Why a swarm can't be imported at all. The texts contain no secret.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The parser's message is left out, because it would contain parts of the body.
    #[error("the request's body has a field with a wrong type")]
    WrongType,
    /// Skep does not support the settings of the swarm.
    #[error("settings of the swarm: {0}")]
    Settings(Reason),
    /// The availability of the first manager is invalid.
    #[error(transparent)]
    Availability(convert::Error),
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        Self::bad_request(error.to_string())
    }
}

/// Why an object is not supported.
#[derive(Debug, thiserror::Error)]
pub enum Reason {
    /// It is not an object of the Engine API.
    #[error(transparent)]
    Json(#[from] json::Mismatch),
    /// It has an invalid value, or a field that Skep does not support.
    #[error(transparent)]
    Value(#[from] convert::Error),
}

/// Creates a swarm from the objects of another swarm. `skep migrate` uses this route.
#[cfg_attr(test, utoipa::path(
    post, path = "/swarm/import", operation_id = "SwarmImport",
    request_body = ImportRequest,
    responses((status = 200, description = "The swarm is created.", body = Imported)),
))]
pub(crate) async fn import(
    swarm: Swarm,
    State(images): State<Images>,
    request: Request,
) -> Result<SortedJson<Imported>, ApiError> {
    swarm::refuse_member(&swarm).await?;
    let body = Limited::new(request.into_body(), MAX_BODY).collect().await;
    let body = body.map_err(|_| {
        let text = format!("the request's body is incomplete, or larger than {} MiB", MAX_BODY >> 20);
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    })?;
    let bytes = body.to_bytes();
    // The error would contain parts of the body, and therefore secrets.
    let body = serde_json::from_slice(&bytes).map_err(|_| ApiError::bad_request("the request's body is not JSON"))?;
    let mut import = read(body)?;
    for service in &mut import.services {
        resolve_image(&images, service).await;
    }
    let refused = swarm.cluster.import(import).await?;
    swarm.follower.catch_up().await;
    Ok(SortedJson(Imported { refused }))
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
pub fn read(body: Value) -> Result<Import, Error> {
    let body: ImportRequest = serde_json::from_value(body).map_err(|_| Error::WrongType)?;
    let ImportedSwarm { id, spec, data_path_port, default_addr_pool, subnet_size, root_ca, join_tokens, .. } =
        body.swarm;
    let spec = model::<models::SwarmSpec>(spec).and_then(|spec| Ok(convert::cluster::spec_in(spec)?));
    let cluster = v1::Cluster {
        id,
        spec: Some(spec.map_err(Error::Settings)?),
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
            availability: convert::cluster::availability_in(&body.availability).map_err(Error::Availability)?,
            ..Init::default()
        },
        node_id: (!body.node_id.is_empty()).then(|| body.node_id.into()),
        cluster,
        skip_refused: body.skip_refused,
        nodes: convert_all(ObjectKind::Node, body.nodes, &mut refused, |object| {
            let spec = convert::node::spec_in(model(object.spec)?)?;
            let description = v1::NodeDescription { hostname: object.hostname, ..v1::NodeDescription::default() };
            let status = v1::NodeStatus { address: object.address, ..v1::NodeStatus::default() };
            let (description, status) = (Some(description), Some(status));
            Ok(v1::Node { id: object.id, spec: Some(spec), description, status, ..v1::Node::default() })
        }),
        networks: convert_all(ObjectKind::Network, body.networks, &mut refused, |object| {
            let spec = convert::network::request_in(model(object.spec)?)?;
            Ok(v1::Network { id: object.id, spec: Some(spec), ..v1::Network::default() })
        }),
        secrets: convert_all(ObjectKind::Secret, body.secrets, &mut refused, |object| {
            let spec = convert::secret::secret_in(model(object.spec)?)?;
            Ok(v1::Secret { id: object.id, spec: Some(spec), ..v1::Secret::default() })
        }),
        configs: convert_all(ObjectKind::Config, body.configs, &mut refused, |object| {
            let spec = convert::secret::config_in(model(object.spec)?)?;
            Ok(v1::Config { id: object.id, spec: Some(spec), ..v1::Config::default() })
        }),
        services: convert_all(ObjectKind::Service, body.services, &mut refused, service),
        refused: Vec::new(),
    };
    import.refused = refused;
    Ok(import)
}

fn service(object: ImportedObject) -> Result<v1::Service, Reason> {
    let mut spec = convert::service::sent_spec_in(model(object.spec)?)?;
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

fn model<T: DeserializeOwned>(value: Value) -> Result<T, Reason> {
    Ok(json::read(value, &UnknownFields::default())?)
}

fn convert_all<T>(
    kind: ObjectKind,
    objects: Vec<ImportedObject>,
    refused: &mut Vec<Refused>,
    convert: impl Fn(ImportedObject) -> Result<T, Reason>,
) -> Vec<T> {
    let mut converted = Vec::with_capacity(objects.len());
    for object in objects {
        let name = object.spec.get("Name").and_then(Value::as_str).filter(|name| !name.is_empty());
        let name =
            name.or(Some(object.hostname.as_str()).filter(|name| !name.is_empty())).unwrap_or(&object.id).to_owned();
        match convert(object) {
            Ok(object) => converted.push(object),
            Err(reason) => refused.push(Refused { kind, name, reason: reason.to_string() }),
        }
    }
    converted
}
