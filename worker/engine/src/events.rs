//! Events: what happens to the containers, networks and volumes of this node.

use std::sync::Arc;

use skep_lifecycle::HealthStatus;
use skep_proto::v1::{LocalContainer, LocalNetwork, MountType};

/// What can happen to a container, as the Engine API names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// It was created.
    Create,
    /// Its process runs.
    Start,
    /// Its process is sent this signal.
    Kill {
        /// Number of the signal.
        signal: i32,
    },
    /// The kernel killed its process, or a child of it, when memory ran out.
    Oom,
    /// Its process has ended.
    Die {
        /// Exit code; 128 + signal when a signal ended it.
        exit_code: i32,
    },
    /// It was stopped as asked.
    Stop,
    /// It was stopped and started as asked.
    Restart,
    /// It has another name.
    Rename {
        /// Its name before.
        old_name: String,
    },
    /// Its processes are stopped where they are.
    Pause,
    /// They go on.
    Unpause,
    /// Its limits were changed.
    Update,
    /// Its terminal has another size.
    Resize,
    /// A client reads its output.
    Attach,
    /// A client lists its processes.
    Top,
    /// Its files are exported.
    Export,
    /// Files were copied out of it.
    CopyOut {
        /// Where they were.
        path: String,
    },
    /// Files were copied into it.
    CopyIn {
        /// The directory.
        path: String,
    },
    /// A further program was prepared for it.
    ExecCreate {
        /// Id of the program.
        exec_id: String,
        /// The program and its arguments.
        command: String,
    },
    /// A further program runs in it.
    ExecStart {
        /// Id of the program.
        exec_id: String,
        /// The program and its arguments.
        command: String,
    },
    /// A further program has ended.
    ExecDie {
        /// Id of the program.
        exec_id: String,
        /// How.
        exit_code: i32,
    },
    /// Its health check says something else.
    Health(HealthStatus),
    /// It was removed.
    Destroy,
}

impl Action {
    /// What the end of a container's process is told as, in this order.
    pub(crate) fn of_exit(exit_code: i32, oom_killed: bool) -> impl Iterator<Item = Self> {
        oom_killed.then_some(Action::Oom).into_iter().chain([Action::Die { exit_code }])
    }
}

/// Something that happened to a user's container.
#[derive(Debug, Clone, PartialEq)]
pub struct Event {
    /// Unix nanoseconds.
    pub at_ns: i64,
    /// The container.
    pub container: Arc<LocalContainer>,
    /// What happened.
    pub action: Action,
}

/// What happens to a network of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetworkAction {
    /// It was created.
    Create,
    /// It was removed.
    Destroy,
    /// A container joined it.
    Connect,
    /// A container left it.
    Disconnect,
}

/// What happens to a volume of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeAction {
    /// It was created.
    Create,
    /// It was removed.
    Destroy,
    /// A container that starts uses it.
    Mount {
        /// Id of the container.
        container: String,
        /// Path in the container.
        destination: String,
        /// Whether the container can only read it.
        read_only: bool,
    },
    /// A container that used it has ended.
    Unmount {
        /// Id of the container.
        container: String,
    },
}

/// Receives events. Called while a container changes: it has to return at once.
pub trait Observer: Send + Sync + 'static {
    /// Something happened to a container.
    fn event(&self, event: Event);
    /// Something happened to a network of this node; `container`: the one that it concerns, or empty.
    fn network(&self, _network: &LocalNetwork, _container: &str, _action: NetworkAction) {}
    /// Something happened to a volume.
    fn volume(&self, _name: &str, _action: VolumeAction) {}
}

/// Reports each volume of a container that starts or has ended.
pub(crate) fn emit_volume_events(observer: &dyn Observer, container: &LocalContainer, starts: bool) {
    let mounts = container.spec.iter().flat_map(|spec| &spec.mounts);
    // The volumes that a task's image declares have no name in its specification.
    for mount in mounts.filter(|mount| mount.r#type() == MountType::Volume && !mount.source.is_empty()) {
        let id = container.id.clone();
        let action = if starts {
            VolumeAction::Mount { container: id, destination: mount.target.clone(), read_only: mount.read_only }
        } else {
            VolumeAction::Unmount { container: id }
        };
        observer.volume(&mount.source, action);
    }
}
