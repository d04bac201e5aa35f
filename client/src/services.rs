//! Services.

use skep_common::labels::{REPLICAS, SCALE_ON};
use skep_model::conditions::TaskFailure;
use skep_model::docker::{ServiceSpec, TaskSpec, TaskSpecContainerSpec};
use skep_model::service::{
    Created, JobRuns, OneOffStatus, Progress, Rebalance, RebalanceQuery, Revision, ScalingStep, Service, ServiceMoves,
    Updated,
};

use crate::{Client, Filters, Frames, LogOptions, Messages, Request, Result, escape, frames};

/// The calls for services. A `service` is a name, an id or a prefix of an id.
#[derive(Debug, Clone, Copy)]
pub struct Services<'a>(pub(crate) &'a Client);

impl<'a> Services<'a> {
    /// Lists services, with the numbers of their tasks.
    pub async fn list(self, filters: &Filters) -> Result<Vec<Service>> {
        self.0.get("/services").filters(filters).query("status", true).json().await
    }

    /// Lists all services for a table. A spec may have only its name, labels, mode and image, so it must not be sent
    /// back.
    pub async fn list_briefly(self) -> Result<Vec<Service>> {
        self.0.get("/services").query("status", true).query("brief", true).json().await
    }

    /// Reads a service.
    pub async fn get(self, service: &str) -> Result<Service> {
        self.0.get(path(service)).json().await
    }

    /// Reads a service, with the default values of the settings that its spec leaves out.
    pub async fn get_with_defaults(self, service: &str) -> Result<Service> {
        self.0.get(path(service)).query("insertDefaults", true).json().await
    }

    /// Creates a service.
    pub async fn create(self, spec: &ServiceSpec) -> Result<Created> {
        self.0.post("/services/create").body(spec).json().await
    }

    /// Replaces the spec of a service, unless the service has changed since `current` was read. With `resolve_image`,
    /// the managers look up the digest of the image even if its name is unchanged.
    pub async fn update(self, current: &Service, spec: &ServiceSpec, resolve_image: bool) -> Result<Updated> {
        self.change(current).query("resolveImage", resolve_image).body(spec).json().await
    }

    /// Returns a service to a revision, or else to its previous spec, unless it has changed since `current` was read.
    pub async fn rollback(self, current: &Service, revision: Option<u64>) -> Result<Updated> {
        let to = revision.map_or_else(|| "previous".to_owned(), |revision| revision.to_string());
        self.change(current).query("rollback", to).json().await
    }

    /// Replaces the tasks of a service, unless it has changed since `current` was read. They keep their image.
    pub async fn restart(self, current: &Service) -> Result<Updated> {
        let request = self.0.post(format!("{}/restart", path(&current.id))).version(Some(&current.version));
        request.json().await
    }

    /// Starts a task of a service for one command. The task ends when the result is dropped.
    pub async fn run(self, service: &str) -> Result<Messages<OneOffStatus>> {
        let request = self.0.post(format!("{}/run", path(service)));
        request.messages().await
    }

    fn change(self, current: &Service) -> Request<'a> {
        self.0.post(format!("{}/update", path(&current.id))).version(Some(&current.version))
    }

    /// Removes a service.
    pub async fn remove(self, service: &str) -> Result<()> {
        self.0.delete(path(service)).done().await
    }

    /// How far the tasks of a service match its spec.
    pub async fn progress(self, service: &str) -> Result<Progress> {
        self.0.get(format!("{}/progress", path(service))).json().await
    }

    /// The last specs of a service, the newest first.
    pub async fn history(self, service: &str) -> Result<Vec<Revision>> {
        self.0.get(format!("{}/history", path(service))).json().await
    }

    /// The last steps of a service's autoscaling, the newest first.
    pub async fn scaling_steps(self, service: &str) -> Result<Vec<ScalingStep>> {
        Ok(self.history(service).await?.into_iter().flat_map(|revision| revision.scaling_steps).collect())
    }

    /// The schedule of a job, and its last runs.
    pub async fn runs(self, service: &str) -> Result<JobRuns> {
        self.0.get(format!("{}/runs", path(service))).json().await
    }

    /// The last failures of a service, the newest first. A service that was removed is found by its name.
    pub async fn failures(self, service: &str) -> Result<Vec<TaskFailure>> {
        self.0.get(format!("{}/failures", path(service))).json().await
    }

    /// Spreads the tasks of a service over the nodes again.
    pub async fn rebalance(self, service: &str, query: RebalanceQuery) -> Result<Rebalance> {
        self.0.post(format!("{}/rebalance", path(service))).params(&query).json().await
    }

    /// Spreads the tasks of all services again, so that the nodes also get about equal numbers of tasks.
    pub async fn rebalance_all(self, query: RebalanceQuery) -> Result<Vec<ServiceMoves>> {
        self.0.post("/swarm/rebalance").params(&query).json().await
    }

    /// The output of the tasks of a service: one frame for each line, unless they have a terminal.
    pub async fn logs(self, service: &Service, options: &LogOptions) -> Result<Frames> {
        let bytes = self.0.get(format!("{}/logs", path(&service.id))).logs(options).stream().await?;
        Ok(frames(bytes, options.is_raw(service.spec.has_tty())))
    }
}

fn path(service: &str) -> String {
    format!("/services/{}", escape(service))
}

/// How many tasks a service has, and whether they end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A number of tasks keeps running.
    Replicated {
        /// 0 stops all tasks, and keeps the service.
        replicas: i64,
    },
    /// One task on each node keeps running.
    Global,
    /// Tasks run until a number of them has completed.
    ReplicatedJob {
        /// The number of tasks that run at the same time.
        max_concurrent: i64,
        /// The number of tasks that have to complete.
        total_completions: i64,
    },
    /// One task on each node runs until it has completed.
    GlobalJob,
}

impl Mode {
    /// Whether the tasks end when their work is done.
    pub fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }
}

/// Reads the optional members of a service's spec.
pub trait ServiceSpecExt {
    /// The name; empty if the managers are to choose one.
    fn name(&self) -> &str;
    /// The value of a label.
    fn label(&self, name: &str) -> Option<&str>;
    /// A spec without a mode has one replica.
    fn mode(&self) -> Mode;
    /// Removes the labels of autoscaling, so that a number of replicas has an effect. Returns the range that the
    /// service had.
    fn end_autoscaling(&mut self) -> Option<String>;
}

impl ServiceSpecExt for ServiceSpec {
    fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    fn label(&self, name: &str) -> Option<&str> {
        self.labels.as_ref()?.get(name).map(String::as_str)
    }

    fn end_autoscaling(&mut self) -> Option<String> {
        let labels = self.labels.as_mut()?;
        labels.remove(SCALE_ON.name);
        labels.remove(REPLICAS.name)
    }

    fn mode(&self) -> Mode {
        let mode = self.mode.clone().unwrap_or_default();
        if let Some(job) = mode.replicated_job {
            let max_concurrent = job.max_concurrent.unwrap_or(1);
            Mode::ReplicatedJob { max_concurrent, total_completions: job.total_completions.unwrap_or(max_concurrent) }
        } else if mode.global.is_some() {
            Mode::Global
        } else if mode.global_job.is_some() {
            Mode::GlobalJob
        } else {
            Mode::Replicated { replicas: mode.replicated.and_then(|replicated| replicated.replicas).unwrap_or(1) }
        }
    }
}

/// Reads the container's part in the spec of a service or task.
pub trait ContainerSpecExt {
    /// The spec of the container.
    fn container(&self) -> Option<&TaskSpecContainerSpec>;

    /// The reference of the image, with its digest if the managers have resolved it.
    fn image(&self) -> &str {
        self.container().and_then(|container| container.image.as_deref()).unwrap_or_default()
    }

    /// The reference of the image without a digest.
    fn image_name(&self) -> &str {
        self.image().split('@').next().unwrap_or_default()
    }

    /// Whether the container has a terminal.
    fn has_tty(&self) -> bool {
        self.container().is_some_and(|container| container.tty == Some(true))
    }
}

impl ContainerSpecExt for TaskSpec {
    fn container(&self) -> Option<&TaskSpecContainerSpec> {
        self.container_spec.as_ref()
    }
}

impl ContainerSpecExt for ServiceSpec {
    fn container(&self) -> Option<&TaskSpecContainerSpec> {
        self.task_template.container()
    }
}

impl<T: ContainerSpecExt> ContainerSpecExt for Option<T> {
    fn container(&self) -> Option<&TaskSpecContainerSpec> {
        self.as_ref()?.container()
    }
}
