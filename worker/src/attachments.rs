//! Attachments of users' containers to networks of the swarm: requests them from the managers, and reports their
//! status.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use skep_common::labels;
use skep_engine::{Engine, Error, SwarmAddresses, SwarmNetworks};
use skep_proto::id::{OwnedTaskId, ServiceId};
use skep_proto::time::unix_ns;
use skep_proto::v1::dispatcher_client::DispatcherClient;
use skep_proto::v1::{
    AttachContainerRequest, DetachContainerRequest, LocalContainer, SwarmAttachment, Task, TaskAssignment, TaskState,
    TaskStatus,
};
use tokio::sync::watch;
use tonic::Code;
use tonic::transport::Channel;

use crate::Connector;
use crate::assignments::Assignments;
use crate::statuses::Statuses;

/// How long a manager may take to answer, including an election.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to wait for a session with a manager.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

/// The managers' side of [`SwarmNetworks`].
pub(crate) struct Managers {
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) connected: watch::Receiver<Option<String>>,
}

impl std::fmt::Debug for Managers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Managers").finish_non_exhaustive()
    }
}

impl Managers {
    /// A client for the manager with the current session.
    fn client(&self) -> Result<DispatcherClient<Channel>, Box<dyn std::error::Error + Send + Sync>> {
        let address = self.connected.borrow().clone().ok_or("this node is not connected to a manager; try again")?;
        self.connector.channel(&address).map(DispatcherClient::new)
    }
}

impl SwarmNetworks for Managers {
    fn session(&self) -> BoxFuture<'static, ()> {
        let mut connected = self.connected.clone();
        Box::pin(async move { drop(connected.wait_for(Option::is_some).await) })
    }

    fn join<'a>(
        &'a self,
        container: &LocalContainer,
        attachment: &SwarmAttachment,
    ) -> BoxFuture<'a, Result<String, Error>> {
        let request = AttachContainerRequest {
            service_id: attachment.service_id.clone(),
            container_id: container.id.clone(),
            network: attachment.network.clone(),
            aliases: attachment.aliases.clone(),
            address: attachment.wanted_address.clone(),
            ipv6_address: attachment.wanted_ipv6_address.clone(),
            labels: container.spec.as_ref().map(|spec| labels::of_attachment(&spec.labels)).unwrap_or_default(),
        };
        Box::pin(async move {
            // Shortly after its start, a node has no session yet.
            let _ = tokio::time::timeout(SESSION_TIMEOUT, self.session()).await;
            let network = request.network.clone();
            let text = |why: &str| format!("could not attach to network {network}: {why}");
            let mut client = self.client().map_err(|why| Error::Unavailable(text(&why.to_string())))?;
            let answer = tokio::time::timeout(ANSWER_TIMEOUT, client.attach_container(request)).await;
            let answer = answer.map_err(|_| Error::Unavailable(text("the manager is unreachable")))?;
            let answer = answer.map(tonic::Response::into_inner).map_err(|status| match status.code() {
                Code::NotFound | Code::InvalidArgument | Code::PermissionDenied => {
                    Error::Conflict(text(status.message()))
                }
                // Also an address that the container's last run has not released yet.
                _ => Error::Unavailable(text(status.message())),
            })?;
            Ok(answer.network_id)
        })
    }

    fn leave(&self, service_id: &ServiceId) -> BoxFuture<'static, ()> {
        let (client, request) = (self.client(), DetachContainerRequest { service_id: service_id.to_string() });
        Box::pin(async move {
            let Ok(mut client) = client else { return };
            let answer = tokio::time::timeout(ANSWER_TIMEOUT, client.detach_container(request)).await;
            if let Ok(Err(status)) = answer {
                tracing::warn!(
                    error = status.message(),
                    "failed to release a container's address on a swarm network; the managers will release it later"
                );
            }
        })
    }
}

/// The container to which an attachment task belongs; `None`: the task is not an attachment.
pub(crate) fn container_of(assigned: &TaskAssignment) -> Option<&str> {
    let spec = assigned.spec.as_ref()?;
    Some(spec.attached_container_id.as_str()).filter(|id| !id.is_empty())
}

/// The assigned attachment tasks, each with its container.
fn assigned(assignments: &Assignments) -> impl Iterator<Item = (&Task, &str)> {
    assignments.tasks().filter_map(|assigned| Some((assigned.task.as_ref()?, container_of(assigned)?)))
}

fn is_wanted(task: &Task) -> bool {
    task.desired_state() <= TaskState::Running
}

/// The addresses of users' containers on the swarm's networks.
pub(crate) fn attachments(assignments: &Assignments) -> SwarmAddresses {
    let mut attachments = SwarmAddresses::new();
    for (task, _) in assigned(assignments).filter(|(task, _)| is_wanted(task)) {
        let addresses =
            task.networks.iter().filter_map(|on| Some((on.network_id().to_owned(), on.address.parse().ok()?)));
        attachments.entry(task.service_id().to_owned()).or_default().extend(addresses);
    }
    attachments
}

/// Reports attachments that a container uses as running tasks, and releases the others. `reported`: ids of the
/// attachment tasks at the last call.
pub(crate) fn report(
    assignments: &Assignments,
    statuses: &Statuses,
    engine: &Engine,
    reported: &mut BTreeSet<OwnedTaskId>,
) {
    let now = assigned(assignments).map(|(task, _)| task.id().to_owned()).collect();
    let before = std::mem::replace(reported, now);
    before.difference(reported).for_each(|gone| statuses.forget(gone));
    for (task, _) in assigned(assignments) {
        let used = engine.containers().uses_attachment(task.service_id());
        let state = if is_wanted(task) && used { TaskState::Running } else { TaskState::Shutdown };
        let status = TaskStatus { at_ns: unix_ns(SystemTime::now()), state: state.into(), ..TaskStatus::default() };
        statuses.set(task.id(), status);
        if is_wanted(task) && !used {
            engine.containers().release_attachment(task.service_id());
        }
    }
}
