//! `/swarm/backup`, `/swarm/restore` and `/swarm/follow`: the whole state of the swarm, with the key of its CA and all secrets. Only Skep has these
//! requests; `skep swarm backup` encrypts what it gets.
//!
//! A caller needs the same access as for a container with root's rights. `POST` also for reading, so that a proxy that passes only
//! requests that read does not give the keys away.

use axum::extract::{Request, State};
use axum::routing::post;
use axum::{Extension, Json, Router};
use http::{StatusCode, header};
use http_body_util::{BodyExt, Limited};

use crate::facilities::{Addresses, NodeChoices, Restore, Restored};
use crate::protocol::body;
use crate::protocol::params::Params;
use crate::serve::Caller;
use crate::{ApiError, Swarm, convert, swarm};

/// Size limit of a backup in bytes. The client accepts as much.
const MAX_BACKUP: usize = 256 << 20;

pub(crate) fn routes(swarm: Swarm) -> Router {
    Router::new()
        .route("/swarm/backup", post(backup))
        .route("/swarm/restore", post(restore))
        .route("/swarm/follow", post(follow))
        .with_state(swarm)
}

async fn backup(
    State(swarm): State<Swarm>,
    Extension(Caller(user)): Extension<Caller>,
) -> Result<([(header::HeaderName, &'static str); 1], Vec<u8>), ApiError> {
    // Only a manager has the state.
    swarm.control().await?;
    let backup = swarm.cluster.backup(user).await?;
    if backup.len() > MAX_BACKUP {
        return Err(ApiError::unsupported(format!("the swarm's state is larger than {} MiB", MAX_BACKUP >> 20)));
    }
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], backup))
}

async fn restore(State(swarm): State<Swarm>, params: Params, request: Request) -> Result<Json<Restored>, ApiError> {
    if let Err(refused) = swarm::refuse_member(&swarm).await {
        body::discard(request.into_body()).await;
        return Err(refused);
    }
    let backup = Limited::new(request.into_body(), MAX_BACKUP).collect().await.map_err(|_| {
        let text = format!("the backup is incomplete, or larger than {} MiB", MAX_BACKUP >> 20);
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    })?;
    let text = |name: &str| params.text(name).to_owned();
    let all = |name: &str| params.all(name).map(str::to_owned).collect();
    let restore = Restore {
        nodes: NodeChoices { with: all("with"), without: all("without") },
        addresses: Addresses {
            listen: text("listenAddr"),
            advertise: text("advertiseAddr"),
            data_path: text("dataPathAddr"),
        },
        availability: convert::cluster::availability_in(params.text("availability"))?,
        backup: backup.to_bytes(),
    };
    let restored = swarm.cluster.restore(restore).await?;
    swarm.follower.catch_up().await;
    Ok(Json(restored))
}

async fn follow(State(swarm): State<Swarm>) -> Result<(), ApiError> {
    swarm.cluster.follow_successor()
}
