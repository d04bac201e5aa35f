//! What the engine's supervisors of tasks get from the worker: images, secrets and configs, and a place for statuses.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use skep_engine::HttpEndpoint;
use skep_lifecycle::Reboot;
use skep_proto::id::TaskId;
use skep_proto::v1::{ContainerSpec, NodeDescription, TaskStatus};
use skep_runtime::InjectedFile;
use tokio::sync::watch;
use tokio_rustls::TlsConnector;

use crate::assignments::Assignments;
use crate::images::Images;
use crate::statuses::Statuses;
use crate::translate::{self, container};

/// How long to wait for secrets and configs: after a restart of the daemon, they arrive with the first assignment.
const FILES_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct TaskAgent {
    pub(crate) images: Arc<Images>,
    pub(crate) statuses: Arc<Statuses>,
    pub(crate) assigned: watch::Receiver<Arc<Assignments>>,
    /// This node's description for managers.
    pub(crate) node: NodeDescription,
    pub(crate) is_first_since_boot: bool,
}

impl skep_engine::Agent for TaskAgent {
    fn report(&self, task_id: &TaskId, status: TaskStatus) {
        self.statuses.set(task_id, status);
    }

    fn siblings(&self, task_id: &TaskId) -> Option<(String, Vec<HttpEndpoint>)> {
        let assignments = Arc::clone(&self.assigned.borrow());
        crate::router::config::siblings(&assignments, task_id)
    }

    fn tls_connector(&self, is_http2: bool) -> Option<TlsConnector> {
        skep_router::task_connector(is_http2).ok()
    }

    fn reboot(&self) -> Option<Reboot> {
        let is_restored = self.assigned.borrow().is_restored();
        self.is_first_since_boot.then_some(if is_restored { Reboot::WithoutManager } else { Reboot::WithManager })
    }

    fn forget(&self, task_id: &TaskId) {
        self.statuses.forget(task_id);
    }

    fn image<'a>(&'a self, spec: &'a ContainerSpec) -> BoxFuture<'a, skep_engine::Result<()>> {
        Box::pin(async move {
            let mut spec = spec.clone();
            if spec.registry_auth.is_empty() {
                // The task may come from the stored assignments, which have no credentials. A manager sends them again.
                let mut assigned = self.assigned.clone();
                drop(tokio::time::timeout(FILES_TIMEOUT, assigned.wait_for(|current| current.is_confirmed())).await);
                spec.registry_auth = container::registry_auth(&assigned.borrow(), &spec).unwrap_or_default();
            }
            self.images.ensure(&spec).await.map_err(|error| skep_engine::Error::Invalid(error.explain(&spec.image)))
        })
    }

    fn image_waits_for(&self, spec: &ContainerSpec) -> Option<String> {
        self.images.waits_for(spec)
    }

    fn await_start<'a>(&'a self, task_id: &'a TaskId) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut assigned = self.assigned.clone();
            let delivered = assigned.wait_for(|current| translate::can_start(current, task_id));
            drop(tokio::time::timeout(FILES_TIMEOUT, delivered).await);
        })
    }

    fn files(&self, task_id: &TaskId) -> skep_engine::Result<Vec<InjectedFile>> {
        translate::files(&self.assigned.borrow(), task_id, &self.node)
            .map_err(|error| skep_engine::Error::Invalid(error.to_string()))
    }
}
