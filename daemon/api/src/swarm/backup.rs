//! `/swarm/restore` and `/swarm/follow`. Only Skep has these requests.
//!
//! `/swarm/restore` takes the decrypted content of the backup files that earlier versions wrote. `recovery` has the
//! restore from a repository.

use axum::Json;
use axum::extract::Request;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use skep_model::swarm::RestoreQuery;

use crate::backends::{Addresses, NodeChoices, Restore, Restored};
use crate::protocol::body;
use crate::protocol::params::Params;
use crate::{ApiError, Swarm, convert, swarm};

/// Size limit of a backup in bytes. The client accepts as much.
const MAX_BACKUP: usize = 256 << 20;

/// Creates a swarm from the decrypted backup file of an earlier version, with this node as its only manager.
#[cfg_attr(test, utoipa::path(
    post, path = "/swarm/restore", operation_id = "SwarmRestore",
    params(RestoreQuery),
    request_body(content_type = "application/octet-stream", description = "The backup, at most 256 MiB."),
    responses((status = 200, description = "The swarm is restored.", body = Restored)),
))]
pub(crate) async fn restore(swarm: Swarm, params: Params, request: Request) -> Result<Json<Restored>, ApiError> {
    if let Err(refused) = swarm::refuse_member(&swarm).await {
        body::discard(request.into_body()).await;
        return Err(refused);
    }
    let backup = Limited::new(request.into_body(), MAX_BACKUP).collect().await.map_err(|_| {
        let text = format!("the backup is incomplete, or larger than {} MiB", MAX_BACKUP >> 20);
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    })?;
    let restored = swarm.cluster.restore(Restore { backup: backup.to_bytes(), ..restore_in(&params)? }).await?;
    swarm.follower.catch_up().await;
    Ok(Json(restored))
}

/// What the query of a request says about a restore.
pub(super) fn restore_in(params: &Params) -> Result<Restore, ApiError> {
    let query: RestoreQuery = params.read()?;
    Ok(Restore {
        nodes: NodeChoices { with: query.with, without: query.without },
        addresses: Addresses {
            listen: query.listen_addr,
            advertise: query.advertise_addr,
            data_path: query.data_path_addr,
        },
        availability: convert::cluster::availability_in(&query.availability)?,
        ..Restore::default()
    })
}

/// Stops this old manager, so that its node joins the restored swarm as a worker.
#[cfg_attr(test, utoipa::path(
    post, path = "/swarm/follow", operation_id = "SwarmFollow",
    responses((status = 200, description = "The manager stops.")),
))]
pub(crate) async fn follow(swarm: Swarm) -> Result<(), ApiError> {
    swarm.cluster.follow_successor()
}
