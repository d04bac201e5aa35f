//! Recovers containers when the daemon starts.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use skep_lifecycle::{Phase, Policy, RecoveredState, ShimState, found};
use skep_proto::time::timestamp_ns;
use skep_proto::v1::{LocalContainer, LocalNetworkMode};
use skep_runtime::{Exit, Mount, State};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::Instant;

use crate::container::lost_exit;
use crate::container::state::ContainerEntry;
use crate::engine::Engine;
use crate::network::attach;
use crate::network::node::Local;

/// How long shims may take to answer when the daemon starts.
const SHIM_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause before a shim is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Number of shims that are asked at the same time.
const MAX_PARALLEL_QUERIES: usize = 64;

impl Engine {
    /// Reads the state of each container after a restart of the daemon. Supervises running containers, and starts
    /// stopped containers if their restart policy requires it.
    pub async fn recover(&self) {
        if let Err(error) = self.0.runtime.restore_network_mounts().await {
            tracing::error!(%error, "network namespaces of running containers can't be mounted");
        }
        self.restore_lost().await;
        self.recover_task_volumes().await;
        let mut local = Local::default();
        let (mut running, mut ended) = (Vec::new(), Vec::new());
        for (entry, state) in self.states().await {
            let record = entry.record();
            match found(&entry.owner, seen(&state), record.wanted) {
                RecoveredState::NeverRan => {}
                RecoveredState::Running => {
                    self.recover_running(&entry, state, &mut local).await;
                    running.push(entry);
                }
                RecoveredState::Created | RecoveredState::HalfStarted => {
                    let stopped = self.0.runtime.stop(&record.id, Duration::ZERO).await;
                    ended.push((entry, stopped.unwrap_or_else(|error| lost_exit(&error))));
                }
                RecoveredState::Ended | RecoveredState::Lost => {
                    let exit = if let Ok(State::Exited(exit)) = state { exit } else { lost(&record) };
                    ended.push((entry, exit));
                }
            }
        }
        self.recover_node_networks(&mut local);
        self.recover_task_connections(&mut local);
        if let Err(error) = self.0.networks.renew_default(|id| local.networks.contains_key(id)) {
            tracing::warn!(%error, "the default network stays as it was");
        }
        self.0.networks.add_named_bridges(&mut local);
        // A single update, so that running containers never lose their networks.
        self.0.network.set_local(|current, _| *current = local);
        for entry in running {
            self.supervise(entry);
        }
        let mut wanted = Vec::new();
        for (entry, exit) in ended {
            if self.recover_ended(&entry, exit).await {
                wanted.push(entry);
            }
        }
        // Applies automatic removal to containers that exited, or were about to start, while no daemon ran.
        for entry in self.all() {
            let _lock = entry.lock.lock().await;
            if !entry.phase().is_active() {
                self.remove_automatically(&entry).await;
            }
        }
        self.remove_lost_steps().await;
        // Starts run in the background, so that a slow start does not delay the daemon.
        for entry in wanted {
            let engine = self.clone();
            self.0.jobs.tasks.spawn(async move {
                if let Err(error) = engine.start_again(&entry).await {
                    tracing::error!(container.id = entry.record().id, %error, "the container can't be started again");
                }
            });
        }
    }

    /// Mounts the sockets of the API again in running containers that have mounted those of an earlier daemon.
    pub async fn renew_socket_mounts(&self, sockets: &[PathBuf]) {
        let sockets: Vec<_> = sockets.iter().filter_map(|path| path.canonicalize().ok()).collect();
        for entry in self.all() {
            let id = entry.record().id.clone();
            let Ok(made) = self.0.runtime.inspect(&id).await else { continue };
            let mounts = made.spec.filesystem.mounts.into_iter().filter_map(|mount| match mount {
                Mount::Bind { source, target, read_only, .. } => {
                    let socket = source.canonicalize().ok().filter(|source| sockets.contains(source))?;
                    Some((socket, target, read_only))
                }
                _ => None,
            });
            let mounts: Vec<_> = mounts.collect();
            if mounts.is_empty() {
                continue;
            }
            let Ok(State::Running { pid, .. }) = self.0.runtime.state(&id).await else { continue };
            for (socket, target, read_only) in mounts {
                let path = target.clone();
                let renewed =
                    spawn_blocking(move || skep_runtime::renew_file_mount(pid, &socket, &path, read_only)).await;
                match renewed {
                    Ok(Ok(false)) => {}
                    Ok(Ok(true)) => {
                        tracing::info!(container.id = id, path = %target.display(), "API socket mounted again")
                    }
                    Ok(Err(error)) => {
                        let path = target.display();
                        tracing::warn!(container.id = id, %path, %error, "the container has no API socket until it restarts");
                    }
                    Err(error) => tracing::warn!(container.id = id, %error, "API socket not mounted again"),
                }
            }
        }
    }

    /// Recovers a running container: its state, its health check, and its networks.
    async fn recover_running(
        &self,
        entry: &ContainerEntry,
        state: Result<State, skep_runtime::Error>,
        local: &mut Local,
    ) {
        let record = entry.record();
        let (pid, started) = match state {
            Ok(State::Running { pid, started_at }) => (pid, started_at),
            Ok(State::Missing | State::Created | State::Exited(_)) => (0, None),
            Err(error) => {
                tracing::warn!(container.id = record.id, %error, "the container's shim does not answer; the container is treated as running");
                (0, None)
            }
        };
        let started_ns = started.map_or(record.created_ns, timestamp_ns);
        entry.life.send_modify(|life| life.phase = Phase::Running { pid, started_ns });
        if let Ok(made) = self.0.runtime.inspect(&record.id).await {
            self.check_health(&record, &made.spec.labels);
        }
        if record.network_mode() == LocalNetworkMode::Bridge
            && let Err(error) = attach::restore(local, &record, &self.0.networks)
        {
            tracing::error!(container.id = record.id, %error, "the container's network can't be restored");
        }
    }

    /// Records the end of a container that ended while no daemon ran. Returns whether its restart policy starts it again.
    async fn recover_ended(&self, entry: &ContainerEntry, exit: Exit) -> bool {
        entry.life.send_modify(|life| (life.phase, life.exit) = (Phase::Exited, Some(exit.clone())));
        if exit.started_at.is_none()
            && let Err(error) = self.change(entry, |record| record.lost_ns = timestamp_ns(exit.finished_at))
        {
            tracing::warn!(container.id = entry.record().id, %error, "the container's exit time can't be saved");
        }
        let record = entry.record();
        self.detach(&record.id).await;
        Policy::from(record.restart.unwrap_or_default()).starts_with_daemon(exit.code, !record.wanted)
    }

    /// The state of each container. A shim that does not answer is asked again until the deadline.
    async fn states(&self) -> Vec<(Arc<ContainerEntry>, Result<State, skep_runtime::Error>)> {
        let (mut asked, mut states) = (JoinSet::new(), Vec::new());
        for entry in self.all() {
            if asked.len() >= MAX_PARALLEL_QUERIES {
                states.extend(asked.join_next().await.and_then(std::result::Result::ok));
            }
            let runtime = Arc::clone(&self.0.runtime);
            asked.spawn(async move {
                let id = entry.record().id.clone();
                let until = Instant::now() + SHIM_TIMEOUT;
                loop {
                    // A shim without CPU time must not block the start of the daemon.
                    let left = until.saturating_duration_since(Instant::now());
                    let state = tokio::time::timeout(left, runtime.state(&id)).await;
                    match state.unwrap_or_else(|_| Err(skep_runtime::Error::Stuck(id.clone()))) {
                        Err(_) if Instant::now() < until => tokio::time::sleep(RETRY_DELAY).await,
                        state => return (entry, state),
                    }
                }
            });
        }
        while let Some(state) = asked.join_next().await {
            states.extend(state);
        }
        states
    }
}

fn seen(state: &Result<State, skep_runtime::Error>) -> ShimState {
    match state {
        Ok(State::Missing) => ShimState::Missing,
        Ok(State::Created) => ShimState::Created,
        Ok(State::Running { .. }) => ShimState::Running,
        Ok(State::Exited(exit)) => ShimState::Exited { was_started: exit.started_at.is_some() || exit.error.is_some() },
        Err(_) => ShimState::Silent,
    }
}

/// The exit status of a lost container. Keeps the time at which an earlier daemon noticed the loss.
fn lost(record: &LocalContainer) -> Exit {
    let exit = lost_exit(&skep_runtime::Error::NotFound(record.id.clone()));
    let noticed = Timestamp::from_nanosecond(record.lost_ns.into()).ok().filter(|_| record.lost_ns != 0);
    Exit { finished_at: noticed.unwrap_or(exit.finished_at), ..exit }
}
