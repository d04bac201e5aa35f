//! `/services/{id}/run`: keeps a one-off task while the request is open. The walk is in [`skep_domain::one_off`].

use std::time::Duration;

use axum::response::Response;
use futures::StreamExt as _;
use http::StatusCode;
use serde_json::json;
use skep_domain::one_off::LEASE;
use skep_model::service::OneOffStatus;
use skep_proto::id::task_container_id;
use skep_proto::v1::{self, TaskState};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;

use crate::protocol::caller::Caller;
use crate::protocol::params::Path;
use crate::protocol::stream::json_stream;
use crate::{ApiError, Swarm};

/// The polling interval while the task starts.
const STARTING_INTERVAL: Duration = Duration::from_millis(100);
/// The polling interval while it runs. Each poll writes a line, which shows whether the client is still there.
const RUNNING_INTERVAL: Duration = Duration::from_secs(1);
/// Several renewals may fail before the lease expires.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(LEASE.as_secs() / 6);

/// Starts a one-off task, in which the client then runs a command with `exec`.
///
/// The task has the image, variables, files, mounts and networks of the service, and gets no traffic. It is removed
/// when the client closes the connection.
#[cfg_attr(test, utoipa::path(
    post, path = "/services/{id}/run", operation_id = "ServiceRun",
    responses((status = 200, description = "One JSON text on each line, until the task ends.", body = OneOffStatus)),
))]
pub(crate) async fn run(swarm: Swarm, Path(reference): Path) -> Result<Response, ApiError> {
    let request = v1::CreateOneOffRequest { reference, id: skep_proto::id::new() };
    let job = swarm.control().await?.create_one_off(swarm.deciding_call(request, StatusCode::OK)).await?.into_inner();
    let (client, lines) = mpsc::channel(1);
    let ending = swarm.ending.clone();
    // The task has to end also after the caller has lost its rights.
    let holder = Holder { swarm: Swarm { caller: Caller::administrator(""), ..swarm }, id: job.id, client };
    // Ends with the request. The lease covers a daemon that stops before that.
    tokio::spawn(holder.run());
    let lines = ReceiverStream::new(lines).map(|status| format!("{}\n", json!(status)));
    Ok(json_stream(lines.take_until(ending.cancelled_owned())))
}

/// Holds a one-off task for a client.
struct Holder {
    swarm: Swarm,
    /// The id of the task's job.
    id: String,
    client: mpsc::Sender<OneOffStatus>,
}

impl Holder {
    async fn run(self) {
        let error = tokio::select! {
            () = self.client.closed() => None,
            error = self.report() => Some(error),
            error = self.renew() => Some(error),
        };
        let remove = async { Ok::<_, ApiError>(self.swarm.control().await?.remove_service(self.request()).await?) };
        if let Err(error) = remove.await
            && error.status != StatusCode::NOT_FOUND
        {
            tracing::warn!(service.id = self.id, %error, "failed to remove a one-off task; it will time out");
        }
        if let Some(error) = error {
            // The client may have gone meanwhile.
            drop(self.client.send(OneOffStatus { error, ..OneOffStatus::default() }).await);
        }
    }

    fn request(&self) -> tonic::Request<v1::GetRequest> {
        self.swarm.call(v1::GetRequest { reference: self.id.clone() })
    }

    /// Tells the client the status of the task until that has ended. Returns why it has.
    async fn report(&self) -> String {
        let (mut status, mut has_seen_task) = (OneOffStatus::default(), false);
        loop {
            let request = v1::ListTasksRequest { service_id: self.id.clone(), ..v1::ListTasksRequest::default() };
            // The command goes on while the managers elect a leader.
            if let Ok(tasks) = self.swarm.list_tasks(request).await {
                match tasks.into_iter().find_map(|view| view.task) {
                    Some(task) => (status, has_seen_task) = (status_of(&task), true),
                    None if has_seen_task => return ENDED.to_owned(),
                    None => {}
                }
            }
            if !status.error.is_empty() {
                return status.error;
            }
            // A client that does not read misses nothing: the next line says the same.
            drop(self.client.try_send(status.clone()));
            sleep(if status.container.is_empty() { STARTING_INTERVAL } else { RUNNING_INTERVAL }).await;
        }
    }

    /// Renews the lease until the job is gone, or this node is no manager any more. Returns the error for the client.
    async fn renew(&self) -> String {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            let control = match self.swarm.control().await {
                Ok(control) => control,
                Err(error) => return error.message,
            };
            match control.renew_one_off(self.request()).await {
                Ok(_) => {}
                Err(status) if status.code() == tonic::Code::NotFound => return ENDED.to_owned(),
                Err(status) => {
                    tracing::warn!(service.id = self.id, %status, "the keepalive of a one-off task failed; retrying")
                }
            }
        }
    }
}

const ENDED: &str =
    "the task was stopped: its service was removed, its node was drained or lost, or its volume was moved";

fn status_of(task: &v1::Task) -> OneOffStatus {
    // A task that no node can run ends the request at once, because a user waits for it.
    let has_ended = !task.in_service() || task.observed().is_terminal() || task.is_blocked();
    let mut status = OneOffStatus::default();
    match task.error() {
        "" if has_ended => ENDED.clone_into(&mut status.error),
        error if has_ended => error.clone_into(&mut status.error),
        _ if task.observed() == TaskState::Running => {
            status.container = format!("{}/{}", task.node_id, task_container_id(task.id()));
        }
        reason => reason.clone_into(&mut status.waiting),
    }
    status
}
