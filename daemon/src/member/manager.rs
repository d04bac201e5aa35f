//! Starts the manager of a member with its gRPC server, joins the Raft group, and undoes a join that fails.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use skep_manager::Manager;
use skep_manager::backup::Backup;
use skep_manager::control::InProcess;
use skep_proto::v1::Action;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Request;

use crate::config::Config;
use crate::data_dir::swarm_record::{self, SwarmRecord};
use crate::identity::{self, Dialer, Holder, Serving};

/// The error of a change of role that was cancelled.
pub(super) const STOPPED: &str = "this node is stopping or leaving the swarm";
/// How long a manager whose join has failed tries to tell the other managers.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(5);

/// Context of a join error: the join was undone, so no `node rm` is needed.
#[derive(Debug, thiserror::Error)]
#[error("the join was undone, so the swarm does not list this node")]
pub(crate) struct Withdrawn;

/// How a manager starts.
pub(crate) enum ManagerStart {
    /// As the first manager of a new cluster with these objects.
    Bootstrap(Vec<Action>),
    /// As a new node that joins the Raft group.
    Join,
    /// As a promoted worker that joins the Raft group.
    Promote,
    /// With the Raft log on its disk.
    Resume,
    /// With a new Raft id and an empty log, because its log was lost. `admission_loop` joins the Raft group.
    Rejoin,
    /// With the state on its disk, as the only manager of a new cluster.
    ForceNewCluster,
    /// With the state of a backup, as the only manager of a new cluster.
    Restore(Box<Backup>),
}

/// A manager and its gRPC server.
#[derive(Clone)]
pub(super) struct RunningManager {
    pub(super) manager: Arc<Manager>,
    stop: CancellationToken,
    /// Ends the server without a grace period.
    pub(super) abort: CancellationToken,
    server: TaskTracker,
}

impl RunningManager {
    pub(super) async fn shutdown(&self) {
        self.manager.shutdown().await;
        self.stop.cancel();
        self.server.close();
        self.server.wait().await;
    }
}

/// Binds the port for other nodes.
pub(crate) async fn listen(address: SocketAddr) -> Result<TcpListener> {
    crate::servers::bind(address).await.with_context(|| {
        format!(
            "can't listen on {address}; if another manager or Docker's swarm uses this port, choose another one with \
             --listen-addr"
        )
    })
}

pub(super) async fn start_manager(
    config: &Config,
    identity: &Holder,
    membership: &SwarmRecord,
    listener: Option<TcpListener>,
    manager_start: ManagerStart,
    stop: &CancellationToken,
) -> Result<RunningManager> {
    let listener = match listener {
        Some(listener) => listener,
        None => listen(membership.addresses.listen).await?,
    };
    // A manager that resumes first asks the others about its log. If all boot together, they would wait at each other's
    // open ports, so the port was only checked.
    let address = listener.local_addr()?;
    let listener = (!matches!(manager_start, ManagerStart::Resume)).then_some(listener);
    let manager_config = skep_manager::Config {
        dir: config.data_dir.join("raft"),
        node_id: identity.current().subject.node_id.clone(),
        raft_id: membership.raft_id,
        has_log: matches!(manager_start, ManagerStart::Resume),
        address: membership.manager_address().to_string(),
        former_raft_ids: membership.former_raft_ids.clone(),
        key: swarm_record::data_key(&config.data_dir, identity.seal())?,
    };
    let dialer = Arc::new(Dialer::new(identity.clone()));
    let started = match &manager_start {
        ManagerStart::ForceNewCluster => Manager::force_new_cluster(manager_config, dialer).await,
        ManagerStart::Restore(backup) => Manager::restore(manager_config, dialer, Backup::clone(backup)).await,
        _ => Manager::start(manager_config, dialer).await,
    };
    let manager = started?;
    let listener = if let Some(listener) = listener { Ok(listener) } else { listen(address).await };
    if listener.is_err() {
        manager.shutdown().await;
    }
    let listener = listener?;
    let clocks = manager.clocks().clone();
    identity.clock().set_source(move || clocks.certificate_time());
    let (stop_server, server) = (CancellationToken::new(), TaskTracker::new());
    let serving = Serving { listener, routes: manager.routes(), holder: identity.clone(), peer_check: None };
    let serve = identity::serve(serving, stop_server.clone());
    let abort = CancellationToken::new();
    let serve = abort.clone().run_until_cancelled_owned(Box::pin(serve));
    server.spawn(async move {
        if let Some(Err(error)) = serve.await {
            tracing::error!(error = %error, "the gRPC server of the manager failed");
        }
    });
    let running = RunningManager { manager: Arc::new(manager), stop: stop_server, abort, server };
    let (joins, is_promoted) =
        (matches!(manager_start, ManagerStart::Join), matches!(manager_start, ManagerStart::Promote));
    let joined = stop.run_until_cancelled(join_group(&running.manager, membership, manager_start)).await;
    if joined.is_none() && is_promoted {
        // The other managers may have added it to the group already.
        let _ = tokio::time::timeout(WITHDRAW_TIMEOUT, running.manager.leave(&membership.managers)).await;
    }
    let Err(mut error) = joined.context(STOPPED).flatten() else {
        identity.set_detour(membership.detour());
        return Ok(running);
    };
    if (joins || is_promoted) && !stop.is_cancelled() && !running.manager.cancel_join() {
        // `admission_loop` completes the join. Without this manager, the others might have no quorum.
        tracing::warn!(
            error = format!("{error:#}"),
            "the join did not finish, but this manager is already in the Raft group; retrying"
        );
        return Ok(running);
    }
    if joins {
        error = withdraw(&running.manager, &membership.managers, error).await;
    }
    running.shutdown().await;
    Err(error)
}

/// Undoes a failed join. Adds [`Withdrawn`] to the error if this succeeds.
async fn withdraw(manager: &Manager, managers: &[String], error: anyhow::Error) -> anyhow::Error {
    match tokio::time::timeout(WITHDRAW_TIMEOUT, manager.withdraw(managers)).await {
        Ok(Ok(())) => error.context(Withdrawn),
        Ok(Err(failure)) => {
            tracing::warn!(error = %failure, "failed to undo a failed join; the swarm may still list this node");
            error
        }
        Err(_) => error,
    }
}

async fn join_group(manager: &Manager, membership: &SwarmRecord, manager_start: ManagerStart) -> Result<()> {
    match manager_start {
        ManagerStart::Bootstrap(objects) => manager.bootstrap(objects).await?,
        ManagerStart::Join | ManagerStart::Promote => manager.join(&membership.managers).await?,
        // `admission_loop` joins the group if this manager is not in it.
        ManagerStart::Resume | ManagerStart::Rejoin | ManagerStart::ForceNewCluster | ManagerStart::Restore(_) => {}
    }
    Ok(())
}

/// A request of this daemon to its own manager.
pub(crate) fn in_process<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(InProcess);
    request
}
