//! `POST /page`: serves the dashboard under a host name.
//!
//! The dashboard is an ordinary service, so it gets certificates, conditions and limits like any other, and what
//! faces the internet is no part of a manager. Its image is empty: the node gives it its own binary.

use axum::Json;
use axum::extract::State;
use http::HeaderMap;
use serde_json::json;
use skep_common::Hinted;
use skep_common::labels::{
    BINARY_PATH, HTTP, HTTP_PORT, HostName, PROGRAM, SOCKET, SOCKET_PATH, SOCKET_STACKS, Value as _,
};
use skep_image::{Limits, Loaded, Platform};
use skep_model::routes::{DashboardRequest, DashboardService};
use skep_proto::v1::{self, ImageNaming};

use super::image::{self, NameLookup};
use crate::protocol::body::JsonBody;
use crate::{ApiError, Images, Swarm, convert};

/// The name of the service and of its image. The names of a stack's objects have an underscore, so no token can take
/// it.
const NAME: &str = "skep-page";
const PORT: u16 = 8080;

/// Publishes the dashboard at a host name, as the service `skep-page`. An existing service is updated and restarted.
#[cfg_attr(test, utoipa::path(
    post, path = "/page", operation_id = "DashboardPublish", request_body = DashboardRequest,
    responses((status = 200, description = "The service is stored. Its progress tells when the dashboard answers.", body = DashboardService)),
))]
pub(crate) async fn publish(
    swarm: Swarm,
    State(images): State<Images>,
    JsonBody(DashboardRequest { host }): JsonBody<DashboardRequest>,
) -> Result<Json<DashboardService>, ApiError> {
    let host =
        HostName::parse(&host).map_err(|why| ApiError::bad_request(format!("invalid host name {host:?}: {why}")))?;
    let control = swarm.control().await?;
    let services = swarm.list_services().await?.into_iter();
    let Some(service) = services.filter_map(|view| view.service).find(|service| service.name() == NAME) else {
        let request =
            v1::CreateServiceRequest { spec: Some(new_spec(&swarm, &images, &host).await?), id: skep_proto::id::new() };
        let id = control.create_service(swarm.authored_call(request)).await?.into_inner().id;
        return Ok(Json(DashboardService { id, revision: 1 }));
    };
    let mut spec = service.spec().clone();
    let task = spec.task.get_or_insert_default();
    if !task.container.as_ref().is_some_and(|container| PROGRAM.read(&container.labels)) {
        let text = Hinted::new(format!("service {NAME} exists, and is not the dashboard"), "remove that service");
        return Err(ApiError::bad_request(text));
    }
    task.force_update += 1;
    spec.annotations.get_or_insert_default().labels.insert(HTTP.name.to_owned(), host.to_string());
    let (reference, version) = (service.id.clone(), service.meta().client_version());
    let request = v1::UpdateServiceRequest { reference, version, spec: Some(spec), rollback: false, revision: 0 };
    let updated = control.update_service(swarm.authored_call(request)).await?.into_inner();
    Ok(Json(DashboardService { id: service.id, revision: updated.revision + 1 }))
}

async fn new_spec(swarm: &Swarm, images: &Images, host: &HostName) -> Result<v1::ServiceSpec, ApiError> {
    let empty_archive = [0; 1024];
    let import = images.blocking(move |store| {
        store.import(&empty_archive[..], Some(NAME), (&[], None), &Platform::host(), &Limits::default())
    });
    let Loaded { id, references } = import.await?;
    images.publish_names(&id, &references, ImageNaming::Made).await?;
    let (socket, listen) = (format!("unix://{SOCKET_PATH}"), format!("0.0.0.0:{PORT}"));
    let spec = json!({
        "Name": NAME,
        // Each request of the dashboard has the token of its user. The socket itself sees a stack that does not exist.
        "Labels": {HTTP.name: host.to_string(), HTTP_PORT.name: PORT.to_string(), SOCKET.name: "view", SOCKET_STACKS.name: NAME},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": NAME,
                "Command": [BINARY_PATH, "--host", socket, "ui", "--hosted", "--listen", listen],
                "Labels": {PROGRAM.name: "true"},
                "User": "65532:65532",
                "ReadOnly": true,
                "Init": true,
                "CapabilityDrop": ["ALL"],
            },
            "Resources": {"Limits": {"MemoryBytes": 256 << 20}},
            // The task sees the tokens of all users, so it runs where they go anyway.
            "Placement": {"Constraints": ["node.role==manager"]},
        },
        "UpdateConfig": {"Order": "start-first", "FailureAction": "rollback"},
    });
    let mut spec = convert::service::spec_in(serde_json::from_value(spec).map_err(ApiError::internal)?)?;
    let lookup = NameLookup { never_pull: true, built_image: &id, ..NameLookup::default() };
    image::resolve(swarm, images, &mut spec, None, lookup, &HeaderMap::new()).await?;
    Ok(spec)
}
