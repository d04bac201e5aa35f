//! The connections that nodes relay from the sockets of tasks, while this node is a manager.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use skep_manager::control::TaskConnection;
use skep_proto::id::OwnedTaskId;

use crate::node::Node;

/// A manager that stops is still the node's manager for a moment.
const STOP_PAUSE: Duration = Duration::from_millis(250);

/// Accepts them for [`skep_api::serve`]. The address of a connection is its task.
pub(crate) struct TaskListener(pub(crate) Arc<Node>);

impl axum::serve::Listener for TaskListener {
    type Io = TaskConnection;
    type Addr = OwnedTaskId;

    async fn accept(&mut self) -> (TaskConnection, OwnedTaskId) {
        loop {
            self.0.until_manager().await;
            if let Some(manager) = self.0.manager()
                && let Some(accepted) = manager.control().accept_task_connection().await
            {
                return accepted;
            }
            tokio::time::sleep(STOP_PAUSE).await;
        }
    }

    fn local_addr(&self) -> io::Result<OwnedTaskId> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
