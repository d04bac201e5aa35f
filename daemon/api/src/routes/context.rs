//! What the handlers of a group of routes can depend on. Each handler extracts only the parts that it needs, with
//! `State`.

use std::sync::Arc;

use axum::extract::FromRef;
use skep_backup::Backups;
use skep_engine::Engine;
use tokio_util::sync::CancellationToken;

use crate::Gate;
use crate::backends::{ImageResolver, NodeInfo, SwarmRecovery, TaskLogs};
use crate::build::builder::Builder;
use crate::containers::Containers;
use crate::swarm_handle::NodeSwarm;
use crate::{EventHub, Images, UsageHistory};

/// A context as the state of a router, which clones it several times for each request.
pub(super) struct SharedContext<T>(Arc<T>);

impl<T> From<T> for SharedContext<T> {
    fn from(context: T) -> Self {
        Self(Arc::new(context))
    }
}

impl<T> Clone for SharedContext<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// The state of the routes that need no container engine.
pub(super) struct SwarmContext {
    pub(super) swarm: NodeSwarm,
    pub(super) logs: Arc<dyn TaskLogs>,
    pub(super) resolver: Arc<dyn ImageResolver>,
}

/// The state of the routes that need the container engine.
pub(super) struct EngineContext {
    pub(super) swarm: NodeSwarm,
    pub(super) containers: Containers,
    pub(super) builder: Builder,
    pub(super) backups: Backups,
    pub(super) usage: UsageHistory,
}

/// The state of the routes for tokens, grants and the audit log.
pub(super) struct AccessContext {
    pub(super) swarm: NodeSwarm,
    pub(super) gate: Gate,
}

/// The state of the routes for the swarm's backups and for recoveries.
pub(super) struct RecoveryContext {
    pub(super) swarm: NodeSwarm,
    pub(super) recovery: Arc<dyn SwarmRecovery>,
}

/// Lets handlers extract these parts of a context.
macro_rules! parts {
    ($context:ty { $($part:ty => $($field:tt).+,)+ }) => {$(
        impl FromRef<SharedContext<$context>> for $part {
            fn from_ref(SharedContext(context): &SharedContext<$context>) -> Self {
                Self::clone(&context.$($field).+)
            }
        }
    )+};
}

parts!(SwarmContext {
    NodeSwarm => swarm,
    Arc<dyn TaskLogs> => logs,
    Arc<dyn ImageResolver> => resolver,
});

parts!(EngineContext {
    NodeSwarm => swarm,
    Arc<dyn NodeInfo> => swarm.0.node,
    CancellationToken => swarm.0.ending,
    Containers => containers,
    Engine => containers.engine,
    Builder => builder,
    Images => builder.images,
    Arc<EventHub> => builder.images.events,
    Backups => backups,
    UsageHistory => usage,
});

parts!(RecoveryContext {
    NodeSwarm => swarm,
    Arc<dyn SwarmRecovery> => recovery,
});

parts!(AccessContext {
    NodeSwarm => swarm,
    Gate => gate,
});
