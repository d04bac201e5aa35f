//! Recovers containers when the daemon starts.

pub(super) mod damaged;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use skep_lifecycle::{
    Command, Container, Exit, Facts, Failure, Lifecycle, Phase, Process, RecoveredState, ShimState, found,
};
use skep_proto::time::timestamp_ns;
use skep_runtime::{Mount, State};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::Instant;

use crate::container::Containers;
use crate::container::state::ContainerEntry;
use crate::container::supervisor::steps::{exit_of, lost_exit};
use crate::network::attach;
use crate::network::local::Local;

/// How long shims may take to answer when the daemon starts.
const SHIM_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause before a shim is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Number of shims that are asked at the same time.
const MAX_PARALLEL_QUERIES: usize = 64;

impl Containers {
    /// Reads the state of users' containers after a restart of the daemon, and starts their supervisors. Containers
    /// that have ended start in the background if their restart policy requires it. The agent starts the supervisors of
    /// tasks later.
    pub async fn recover(&self) {
        if let Err(error) = self.0.runtime.restore_network_mounts().await {
            tracing::error!(%error, "failed to remount the network namespaces of running containers");
        }
        self.restore_lost().await;
        self.recover_task_volumes().await;
        let mut local = Local::default();
        let mut recovered = Vec::new();
        for (entry, state) in self.states().await {
            let record = entry.record();
            let facts = self.adopt(&entry, state, record.wanted).await;
            if facts.container == Container::Running
                && entry.has_own_network()
                && let Err(error) = attach::restore(&mut local, &entry.owner, &record, &self.0.networks.local)
            {
                tracing::error!(container.id = record.id, %error, "the container's network can't be restored");
            }
            recovered.push((entry, facts));
        }
        self.0.networks.recover_node_networks(&mut local);
        self.recover_task_changes(&mut local);
        if let Err(error) = self.0.networks.local.renew_default(|id| local.networks.contains_key(id)) {
            tracing::warn!(%error, "failed to update the default network; keeping its previous settings");
        }
        self.0.networks.local.add_named_bridges(&mut local);
        // A single update, so that running containers never lose their networks.
        self.0.networks.node.set_local(|current, _| *current = local);
        self.remove_lost_steps().await;
        // All containers that are going to start are marked before the first one starts, because others may have to
        // wait for them.
        let mut lifecycles = Vec::new();
        for (entry, facts) in recovered {
            lifecycles.push((self.recovered_lifecycle(&entry, facts).await, entry));
        }
        for (lifecycle, entry) in lifecycles {
            self.resume(entry, lifecycle).await;
        }
    }

    /// The life cycle of a user's container that an earlier daemon has left. Releases the networks of one that has
    /// exited.
    async fn recovered_lifecycle(&self, entry: &ContainerEntry, mut facts: Facts) -> Lifecycle {
        match facts.exit() {
            Some(exit) => {
                if exit.started_ns == 0
                    && let Err(error) = self.change(entry, |record| record.lost_ns = exit.at_ns)
                {
                    tracing::warn!(container.id = entry.record().id, %error, "the container's exit time can't be saved");
                }
                self.detach(entry).await;
            }
            None if facts.container == Container::Running => facts.sandbox = skep_lifecycle::Sandbox::Attached,
            None => facts.container = Container::Registered,
        }
        let record = entry.record();
        let policy = record.restart.unwrap_or_default().into();
        let lifecycle = Lifecycle::of_recovered_user_container(facts, policy, !record.wanted);
        debug_assert!(
            lifecycle.facts.container != Container::Running || lifecycle.next() == Command::AwaitExit,
            "a daemon that starts leaves running containers as they are: {lifecycle:?}"
        );
        let starts = matches!(lifecycle.next(), Command::AwaitRestart(_));
        entry.run_state.send_modify(|run_state| run_state.start_pending = starts);
        lifecycle
    }

    /// Starts the supervisor of a recovered container.
    async fn resume(&self, entry: Arc<ContainerEntry>, lifecycle: Lifecycle) {
        let (record, runs) = (entry.record(), entry.phase().is_running());
        self.supervise(entry, lifecycle);
        // Completed before the API is served, because a client may create a container with the same name at once.
        if record.auto_remove
            && !runs
            && let Err(error) = self.remove(&record.id, false, true).await
        {
            tracing::error!(
                container.id = record.id, %error,
                "failed to remove an exited container that was started with --rm"
            );
        }
    }

    /// Takes over a container from an earlier daemon: sets its phase, and resumes its health check. `state`: the
    /// runtime's answer. `was_started`: the container was started, and not stopped since. The caller adds the sandbox
    /// to the result.
    pub(crate) async fn adopt(
        &self,
        entry: &ContainerEntry,
        state: Result<State, skep_runtime::Error>,
        was_started: bool,
    ) -> Facts {
        let (record, runtime) = (entry.record(), &self.0.runtime);
        let (mut facts, runs) = (Facts::default(), matches!(seen(&state), ShimState::Running | ShimState::Silent));
        facts.restarts.count = record.restarts;
        facts.container = match (found(&entry.owner, seen(&state), was_started), state) {
            (RecoveredState::NeverRan, _) => Container::Absent,
            (RecoveredState::Created, _) => Container::Created,
            (RecoveredState::HalfStarted, _) => {
                let stopped = runtime.stop(&record.id, Duration::ZERO).await;
                Container::Exited(stopped.map_or_else(|error| lost_exit(&error), exit_of))
            }
            (RecoveredState::Running, Ok(State::Running { pid, started_at })) => {
                facts.process = Process { pid, started_ns: started_at.map_or(record.created_ns, timestamp_ns) };
                Container::Running
            }
            (RecoveredState::Running, _) => {
                tracing::warn!(
                    container.id = record.id,
                    "the container's shim process does not respond; assuming that the container is running"
                );
                facts.process.started_ns = record.created_ns;
                Container::Running
            }
            (RecoveredState::Ended, Ok(State::Exited(exit))) => Container::Exited(exit_of(exit)),
            (RecoveredState::Ended | RecoveredState::Lost, _) if entry.owner.is_task() => {
                let message =
                    "the container was lost: the node was restarted, or another program removed the container"
                        .to_owned();
                facts.failure = Some(Failure { message, ..Failure::default() });
                Container::Absent
            }
            (RecoveredState::Ended | RecoveredState::Lost, _) => {
                let exit = lost_exit(&skep_runtime::Error::NotFound(record.id.clone()));
                // An earlier daemon may have noticed the loss.
                Container::Exited(Exit { at_ns: if record.lost_ns == 0 { exit.at_ns } else { record.lost_ns }, ..exit })
            }
        };
        debug_assert!(
            !runs || facts.container == Container::Running,
            "a container that has outlived a daemon is given up"
        );
        if matches!(facts.container, Container::Created | Container::Running)
            && let Ok(stored) = runtime.inspect(&record.id).await
        {
            entry.set_health_check(&stored.labels);
        }
        if let Some(exit) = facts.exit() {
            self.release_after_exit(entry);
            entry
                .run_state
                .send_modify(|run_state| (run_state.phase, run_state.exit) = (Phase::Exited, Some(exit.clone())));
        } else if facts.container == Container::Running {
            // The check still runs if only the agent was restarted.
            if self.0.checks.health(&record.id).is_none() {
                self.check_health(entry);
            }
            entry.started(facts.process);
        }
        facts
    }

    /// Mounts the sockets of the API again in running containers that have mounted those of an earlier daemon.
    pub async fn renew_socket_mounts(&self, sockets: &[PathBuf]) {
        self.renew_socket_mounts_of(self.all().iter().map(|entry| entry.record().id.clone()).collect(), sockets).await;
    }

    /// The same for the containers with these ids, which may be those of tasks that have no supervisor yet.
    pub async fn renew_socket_mounts_of(&self, ids: Vec<String>, sockets: &[PathBuf]) {
        let sockets: Vec<_> = sockets.iter().filter_map(|path| path.canonicalize().ok()).collect();
        for id in ids {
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
                        tracing::warn!(
                            container.id = id, %path, %error,
                            "failed to remount the API socket in the container; restart the container to restore it"
                        );
                    }
                    Err(error) => tracing::warn!(
                        container.id = id, %error,
                        "failed to remount the API socket in the container"
                    ),
                }
            }
        }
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
