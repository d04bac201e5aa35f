//! Calls for the cluster's settings, join tokens and unlock key.

use skep_admission::validate;
use skep_common::Hinted;
use skep_proto::v1::{Action, Cluster, GetClusterRequest, Role, RootCa, UpdateClusterRequest};
use skep_state::State;
use tonic::Status;

use super::{Call, Control, errors};
use crate::ca;

/// The cluster, without the CA's private key.
pub(super) async fn get(control: &Control, _: GetClusterRequest) -> Result<Cluster, Status> {
    let view = control.current().await?;
    shown(&view.state)
}

/// Changes the settings, and rotates tokens and the unlock key.
pub(super) async fn update(control: &Control, call: &Call, request: UpdateClusterRequest) -> Result<Cluster, Status> {
    let mut next = stored(&call.view.state)?.as_ref().clone();
    next.meta.get_or_insert_default().version = request.version;
    let force_rotate = next.spec().force_rotate;
    if let Some(mut spec) = request.spec {
        // Clients that do not know the field send 0.
        if spec.force_rotate == 0 {
            spec.force_rotate = force_rotate;
        }
        let spec = validate::cluster(&next, spec).map_err(errors::invalid)?;
        let nodes = call.view.state.nodes().map(AsRef::as_ref);
        validate::data_path(&next, nodes, spec.data_path()).map_err(errors::invalid)?;
        for line in validate::cluster_warnings(&spec, next.spec.as_ref()) {
            tracing::warn!("{line}");
        }
        next.spec = Some(spec);
    }
    let auto_lock = next.spec().auto_lock;
    if !auto_lock {
        if request.rotate_unlock_key {
            let hint = "run \"docker swarm update --autolock=true\" first";
            return Err(Status::invalid_argument(Hinted::new(
                "can't rotate the unlock key: autolock is disabled",
                hint,
            )));
        }
        next.unlock_key.clear();
    } else if next.unlock_key.is_empty() || request.rotate_unlock_key {
        next.unlock_key = rand::random::<[u8; 32]>().to_vec().into();
    }
    let forced = next.spec().force_rotate != force_rotate;
    ca::rotation::change(&mut next, forced, request.root_ca.as_ref(), control.clocks.now())
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let root = next.root_ca.clone().unwrap_or_default();
    let tokens = next.join_tokens.get_or_insert_default();
    if request.rotate_worker_token {
        tokens.worker = token(&root, Role::Worker)?;
    }
    if request.rotate_manager_token {
        tokens.manager = token(&root, Role::Manager)?;
    }
    let answer = Cluster { id: next.id.clone(), ..Cluster::default() };
    control.change(call, vec![Action::put(next)], answer).await
}

fn token(root: &RootCa, role: Role) -> Result<String, Status> {
    ca::new_token(root, role).map_err(|error| Status::internal(error.to_string()))
}

fn stored(state: &State) -> Result<std::sync::Arc<Cluster>, Status> {
    state.cluster().ok_or_else(|| Status::failed_precondition("the cluster is not initialised yet"))
}

fn shown(state: &State) -> Result<Cluster, Status> {
    let mut cluster = stored(state)?.as_ref().clone();
    if let Some(root) = &mut cluster.root_ca {
        root.key_pem.clear();
    }
    if let Some(rotation) = &mut cluster.root_rotation {
        rotation.join_tokens = None;
        rotation.root_ca.get_or_insert_default().key_pem.clear();
    }
    Ok(cluster)
}
