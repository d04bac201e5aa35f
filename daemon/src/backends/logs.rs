//! Logs of tasks: from anywhere in the cluster when this node is a manager.

use std::sync::Arc;

use futures::future::BoxFuture;
use skep_manager::logs::LogTasks;
use skep_proto::id::{OwnedServiceId, OwnedTaskId};
use skep_proto::v1::{LogBatch, LogOptions};
use tokio_stream::StreamExt;

use crate::node::Node;
use skep_api::ApiError;
use skep_api::backends::{BoxStream, TaskLogs};

/// Provides the logs of tasks to the API.
pub(crate) struct LogsBackend(pub(crate) Arc<Node>);

impl TaskLogs for LogsBackend {
    fn task_logs(
        &self,
        task_ids: Vec<OwnedTaskId>,
        service_id: Option<OwnedServiceId>,
        options: LogOptions,
    ) -> BoxFuture<'_, Result<BoxStream<Result<LogBatch, ApiError>>, ApiError>> {
        Box::pin(async move {
            let manager = self.0.manager().ok_or_else(|| ApiError::unavailable("this node is not a swarm manager"))?;
            let failure = |status: tonic::Status| ApiError::unavailable(status.message());
            let tasks = LogTasks { task_ids, service_id };
            let batches = manager.task_logs(tasks, options).map_err(failure)?;
            Ok(Box::pin(batches.map(move |batch| batch.map_err(failure))) as _)
        })
    }
}
