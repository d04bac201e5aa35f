//! Gives the node's binary to the tasks with the label `skep.program`.

use std::sync::Arc;

use skep_common::labels::{BINARY_PATH, PROGRAM};
use skep_engine::TaskContainer;
use skep_proto::v1::{Mount, MountType};

/// The file from which the daemon was started. After an upgrade, it has the new binary.
pub(crate) fn path() -> String {
    let path = std::env::current_exe().unwrap_or_default();
    path.to_string_lossy().trim_end_matches(" (deleted)").to_owned()
}

/// Adds the mounts. The binary is static, so it runs in any image.
pub(crate) fn provide(containers: &mut [Arc<TaskContainer>], path: &str) {
    let is_wanted = |task: &TaskContainer| task.container.spec.as_ref().is_some_and(|spec| PROGRAM.read(&spec.labels));
    for task in containers.iter_mut().filter(|task| is_wanted(task)) {
        Arc::make_mut(task).container.spec.get_or_insert_default().mounts.push(Mount {
            r#type: MountType::Bind.into(),
            source: path.to_owned(),
            target: BINARY_PATH.to_owned(),
            read_only: true,
            ..Mount::default()
        });
    }
}
