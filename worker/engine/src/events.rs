//! Events: what happens to the containers, networks and volumes of this node.

use std::sync::Arc;
use std::time::SystemTime;

use skep_lifecycle::HealthStatus;
use skep_proto::time::unix_ns;
use skep_proto::v1::{LocalContainer, LocalNetwork, MountType};

/// The action of a container event, as in the Engine API.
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
        /// The previous name.
        old_name: String,
    },
    /// Its processes were frozen.
    Pause,
    /// Its processes were thawed.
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
        /// The source path.
        path: String,
    },
    /// Files were copied into it.
    CopyIn {
        /// The directory.
        path: String,
    },
    /// An exec instance was created.
    ExecCreate {
        /// Id of the exec instance.
        exec_id: String,
        /// The program and its arguments.
        command: String,
    },
    /// An exec instance was started.
    ExecStart {
        /// Id of the exec instance.
        exec_id: String,
        /// The program and its arguments.
        command: String,
    },
    /// An exec instance has exited.
    ExecDie {
        /// Id of the exec instance.
        exec_id: String,
        /// The exit code.
        exit_code: i32,
    },
    /// Its health status has changed.
    Health(HealthStatus),
    /// It was removed.
    Destroy,
}

/// An event of a container.
#[derive(Debug, Clone, PartialEq)]
pub struct Event {
    /// Unix nanoseconds.
    pub at_ns: i64,
    /// The container.
    pub container: Arc<LocalContainer>,
    /// What happened.
    pub action: Action,
}

impl Event {
    /// An event that happens now.
    pub(crate) fn now(container: Arc<LocalContainer>, action: Action) -> Self {
        Self { at_ns: unix_ns(SystemTime::now()), container, action }
    }
}

/// The action of a network event.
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

/// The action of a volume event.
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

/// Receives events. The methods are called while a container changes, and must not block.
pub trait Observer: Send + Sync + 'static {
    /// Receives a container event.
    fn event(&self, event: Event);
    /// Receives a network event. `container`: the id of the affected container, or empty.
    fn network(&self, _network: &LocalNetwork, _container: &str, _action: NetworkAction) {}
    /// Receives a volume event.
    fn volume(&self, _name: &str, _action: VolumeAction) {}
}

/// Reports each volume of a container that starts or has ended.
pub(crate) fn emit_volume_events(observer: &dyn Observer, container: &LocalContainer, starts: bool) {
    let mounts = container.spec.iter().flat_map(|spec| &spec.mounts);
    for mount in mounts.filter(|mount| mount.r#type() == MountType::Volume) {
        let id = container.id.clone();
        let action = if starts {
            VolumeAction::Mount { container: id, destination: mount.target.clone(), read_only: mount.read_only }
        } else {
            VolumeAction::Unmount { container: id }
        };
        observer.volume(&mount.source, action);
    }
}
