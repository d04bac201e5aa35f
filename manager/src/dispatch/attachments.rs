//! Attaches containers that users run (`docker run`) to attachable overlay networks. Each attachment is a hidden
//! service with one task on the container's node, so that it gets an address and all nodes learn it, as for other
//! tasks.

use std::time::Duration;

use backon::{ConstantBuilder, Retryable as _};
use skep_admission::untrusted::Checked;
use skep_admission::validate;
use skep_common::Hinted;
use skep_proto::id::{NetworkId, NodeId, ServiceId};
use skep_proto::v1::control_server::Control as _;
use skep_proto::v1::{
    Annotations, AttachContainerRequest, AttachContainerResponse, CreateServiceRequest, EndpointSpec, GetRequest,
    NetworkAttachmentConfig, Placement, ResolutionMode, RestartPolicy, ServiceSpec, TaskSpec,
};
use tonic::{Request, Status};

use crate::control::{Control, InProcess};

/// How long a container waits on a full network. One that has just ended may not have released its address yet.
const WAIT_FOR_ADDRESS: ConstantBuilder =
    ConstantBuilder::new().with_delay(Duration::from_millis(250)).with_max_times(32);

/// A request with this manager's own permissions. Workers may not call the cluster's API.
fn as_manager<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(InProcess);
    request
}

/// Attaches a container of a node to a network.
pub(super) async fn attach(
    control: &Control,
    node_id: &NodeId,
    request: Checked<AttachContainerRequest>,
) -> Result<AttachContainerResponse, Status> {
    let request = request.into_inner();
    let network =
        control.get_network(as_manager(GetRequest { reference: request.network.clone() })).await?.into_inner();
    if !network.spec().attachable {
        let text = format!("network {} not manually attachable: only services can join it", request.network);
        return Err(Status::permission_denied(Hinted::new(text, "create it with --attachable")));
    }
    if request.address.is_empty() {
        let check = || std::future::ready(validate::free_address(&control.store.view().state, &network));
        check.retry(WAIT_FOR_ADDRESS).await.map_err(|why| Status::resource_exhausted(why.to_string()))?;
    }
    let id = request.service_id.clone();
    let spec = attachment_spec(node_id, network.id(), request);
    control.create_service(as_manager(CreateServiceRequest { spec: Some(spec), id })).await?;
    Ok(AttachContainerResponse { network_id: network.id })
}

fn attachment_spec(node_id: &NodeId, network_id: &NetworkId, request: AttachContainerRequest) -> ServiceSpec {
    // The name is unique, also when a container starts again.
    let name = format!("container-{}", request.service_id);
    let network = NetworkAttachmentConfig {
        target: network_id.to_string(),
        aliases: request.aliases,
        address: request.address,
        ipv6_address: request.ipv6_address,
        ..NetworkAttachmentConfig::default()
    };
    ServiceSpec {
        annotations: Some(Annotations { name, labels: request.labels }),
        task: Some(TaskSpec {
            attached_container_id: request.container_id,
            networks: vec![network],
            placement: Some(Placement::of_attachment(node_id)),
            restart: Some(RestartPolicy { delay_ns: Some(0), ..RestartPolicy::default() }),
            ..TaskSpec::default()
        }),
        endpoint: Some(EndpointSpec { mode: ResolutionMode::Dnsrr.into(), ..EndpointSpec::default() }),
        ..ServiceSpec::default()
    }
}

/// Detaches a container of a node from a network. Succeeds if it is detached already.
pub(super) async fn detach(control: &Control, node_id: &NodeId, service_id: &ServiceId) -> Result<(), Status> {
    let service = match control.get_service(as_manager(GetRequest { reference: service_id.to_string() })).await {
        Err(status) if status.code() == tonic::Code::NotFound => return Ok(()),
        service => service?.into_inner(),
    };
    if service.id() != service_id || service.attached_node() != Some(node_id) {
        return Err(Status::permission_denied(format!(
            "{service_id} is not a network attachment of a container on this node"
        )));
    }
    match control.remove_service(as_manager(GetRequest { reference: service_id.to_string() })).await {
        Err(status) if status.code() != tonic::Code::NotFound => Err(status),
        _ => Ok(()),
    }
}
