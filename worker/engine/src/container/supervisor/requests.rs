//! Users' requests that start, stop or remove a container.
//!
//! A request takes the container's lock, is checked against the container's state, and goes to the supervisor together
//! with the lock. The supervisor completes the request also if the client disconnects.

use std::sync::Arc;
use std::time::Duration;

use backon::BackoffBuilder as _;
use skep_lifecycle::{Phase, Refusal, Request, RequestAction};
use skep_proto::v1::LocalRestartCondition;
use tokio::sync::oneshot;

use crate::container::Containers;
use crate::container::state::{ContainerEntry, ContainerLock};
use crate::container::supervisor::RETRY;
use crate::container::{SIGKILL, refused, spec};
use crate::error::{Error, Result};
use crate::events::Action;

/// How long a forced removal waits for another change of the container.
const FORCED_LOCK_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a container that was killed may take to end: the kernel first finishes what its processes do.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// A request on its way to the supervisor.
#[derive(Debug)]
pub(crate) struct UserRequest {
    pub(crate) request: Request,
    pub(crate) options: RequestOptions,
    pub(crate) lock: ContainerLock,
    /// Receives the first error or the success, when the container is idle again.
    pub(crate) reply: oneshot::Sender<Result<()>>,
}

/// The parameters of a request.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RequestOptions {
    /// Replaces the container's stop signal.
    pub(crate) signal: Option<i32>,
    /// Replaces the container's grace period.
    pub(crate) grace: Option<Duration>,
    /// The anonymous volumes stay after the removal.
    pub(crate) keeps_volumes: bool,
}

/// `SIGINT`, `SIGQUIT` and `SIGTERM`. After other signals, such as `SIGHUP`, a program usually goes on.
const ENDING_SIGNALS: [i32; 3] = [2, 3, 15];

impl Containers {
    /// Starts a container.
    ///
    /// # Errors
    /// `Unchanged` if the container runs already, or the reason why it can't start.
    pub async fn start(&self, reference: &str) -> Result<()> {
        let entry = self.find_of_user(reference)?;
        self.request(&entry, entry.lock().await, Request::Start, RequestOptions::default()).await
    }

    /// Stops a container: `signal`, and a kill after `grace`. By default both are the container's own.
    ///
    /// # Errors
    /// `Unchanged` if it does not run.
    pub async fn stop(&self, reference: &str, signal: Option<i32>, grace: Option<Duration>) -> Result<()> {
        let entry = self.find(reference)?;
        let lock = self.lock_within(&entry, grace.unwrap_or_else(|| spec::grace(&entry.record()))).await;
        self.request(&entry, lock, Request::Stop, RequestOptions { signal, grace, ..RequestOptions::default() }).await
    }

    /// Stops a container if it runs, and starts it. A task's container is only stopped: the service's restart policy
    /// decides what follows.
    ///
    /// # Errors
    /// Those of [`Containers::start`].
    pub async fn restart(&self, reference: &str, signal: Option<i32>, grace: Option<Duration>) -> Result<()> {
        let entry = self.find(reference)?;
        if matches!(self.answer(&entry, Request::Restart)?, RequestAction::StopOnly | RequestAction::Unchanged) {
            return self.stop(reference, signal, grace).await;
        }
        let options = RequestOptions { signal, grace, ..RequestOptions::default() };
        self.request(&entry, entry.lock().await, Request::Restart, options).await
    }

    /// Sends a signal to a container's process. For a user's container, SIGKILL and the stop signal also prevent
    /// restarts. Waits for the exit only after SIGKILL.
    ///
    /// # Errors
    /// `Conflict` if the container does not run.
    pub async fn kill(&self, reference: &str, signal: i32) -> Result<()> {
        let entry = self.find(reference)?;
        let record = entry.record();
        let cannot_kill = |error: Error| Error::Conflict(format!("Cannot kill container: {reference}: {error}"));
        if self.answer(&entry, Request::Kill).map_err(cannot_kill)? == RequestAction::StopFirst {
            let lock = entry.lock().await;
            if entry.phase() == Phase::Restarting {
                return self.request(&entry, lock, Request::Kill, RequestOptions::default()).await;
            }
        }
        let stops = signal == SIGKILL || Some(signal) == self.stop_signal(&record.id).await;
        if stops {
            self.prevent_restarts(&entry);
        }
        entry.run_state.send_modify(|run_state| run_state.was_signalled |= stops || ENDING_SIGNALS.contains(&signal));
        let (mut run_state, ends) = (entry.run_state.subscribe(), entry.run_state.borrow().ends);
        let signalled = self.0.runtime.signal(&record.id, signal).await;
        let restarts = record.restart.as_ref().is_some_and(|policy| policy.condition() != LocalRestartCondition::No);
        if signal == SIGKILL && restarts && matches!(signalled, Err(skep_runtime::Error::NotRunning(_))) {
            // The container is between two runs, and this request has ended them.
            return match self.stop(reference, Some(signal), Some(Duration::ZERO)).await {
                Err(Error::Unchanged(_)) => Ok(()),
                stopped => stopped,
            };
        }
        signalled.map_err(|error| match error {
            // The process has just exited.
            skep_runtime::Error::NotRunning(_) => cannot_kill(refused(&record, Refusal::NotRunning)),
            error => Error::failed("cannot kill container", &error),
        })?;
        self.emit(&record, Action::Kill { signal });
        if signal == SIGKILL {
            let ended = run_state.wait_for(|run_state| run_state.ends > ends || run_state.phase == Phase::Removed);
            if tokio::time::timeout(KILL_TIMEOUT, ended).await.is_err() {
                let name = &record.name;
                return Err(Error::Failed(format!(
                    "container {name} was killed, but runs on: see the node's kernel log"
                )));
            }
        }
        Ok(())
    }

    /// Removes a container with its log and writable layer. `force`: kills a running container first. `volumes`: also
    /// removes its anonymous volumes. A task's container that runs is only killed, because the managers need its exit
    /// status.
    ///
    /// # Errors
    /// `Conflict` if it runs and `force` is false.
    pub async fn remove(&self, reference: &str, force: bool, volumes: bool) -> Result<()> {
        let entry = self.find(reference)?;
        let lock = if force { self.lock_within(&entry, FORCED_LOCK_TIMEOUT).await } else { entry.lock().await };
        let request = Request::Remove { force };
        if entry.owner.is_task() && self.answer(&entry, request)? == RequestAction::Proceed {
            // The task stays until the managers remove it, and its supervisor emits the event then.
            return self.discard(&entry, true).await;
        }
        // The end of a run with automatic removal always removes the anonymous volumes, and so does the removal of a
        // task.
        let is_automatic = entry.owner.is_task() || (entry.record().auto_remove && entry.phase().is_running());
        let keeps_volumes = !volumes && !is_automatic;
        let options = RequestOptions { signal: None, grace: Some(Duration::ZERO), keeps_volumes };
        self.request(&entry, lock, request, options).await
    }

    /// Checks a request, passes it to the container's supervisor, and waits until the container is idle again.
    async fn request(
        &self,
        entry: &ContainerEntry,
        lock: ContainerLock,
        request: Request,
        options: RequestOptions,
    ) -> Result<()> {
        let cancels_restart = request != Request::Start && entry.run_state.borrow().awaits_restart();
        if self.answer(entry, request)? == RequestAction::Unchanged && !cancels_restart {
            return Err(Error::Unchanged(entry.record().id.clone()));
        }
        if cancels_restart || request != Request::Start && entry.phase().is_active() {
            // Stored first, so that the next daemon does not restart the container either.
            if request == Request::Restart {
                // A start needs the disk, so a container that was stopped without it would stay down.
                self.change(entry, |record| record.wanted = false)?;
            } else {
                self.prevent_restarts(entry);
            }
        }
        if cancels_restart {
            // There is no process whose end the supervisor could report.
            entry.run_state.send_modify(|run_state| {
                (run_state.phase, run_state.start_pending) = (Phase::Exited, false);
                run_state.error.clear();
            });
            if matches!(request, Request::Stop | Request::Restart) {
                self.emit(&entry.record(), Action::Stop);
            }
        }
        entry.request(lock, request, options).await
    }

    /// Records that a container is no longer wanted. If the disk refuses that, its record is marked now and saved
    /// later: the container may be the one that fills the disk, so it must be possible to end it.
    pub(super) fn prevent_restarts(&self, entry: &ContainerEntry) {
        if let Err(error) = self.change(entry, |record| record.wanted = false) {
            let mut record = Arc::unwrap_or_clone(entry.record());
            tracing::warn!(container.id = record.id, %error, "failed to save the container's stopped state; retrying");
            if let Err(error) = self.0.records.mark(&record.id) {
                tracing::warn!(container.id = record.id, %error, "failed to mark the container as stopped");
            }
            let retries = self.clone().save_end(record.id.clone());
            record.wanted = false;
            entry.set_record(record);
            self.0.jobs.tasks.spawn(retries);
        }
    }

    /// Tries to save the record of a stopped container until that succeeds, and for the last time when the daemon
    /// stops.
    async fn save_end(self, id: String) {
        for pause in RETRY.build() {
            let is_last = self.0.jobs.stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none();
            let Some(entry) = self.containers().get(&id).cloned() else { return };
            let _lock = entry.lock().await;
            let record = entry.record();
            // A start has saved the record itself.
            if record.wanted || entry.phase() == Phase::Removed || self.0.records.save(&id, &record).is_ok() {
                return;
            }
            if is_last {
                if !self.0.records.is_marked(&id) {
                    tracing::error!(
                        container.id = id,
                        "failed to save the container's stopped state; it may start again when the daemon restarts"
                    );
                }
                return;
            }
        }
    }

    /// Takes the container's lock. Another request may hold it while it waits for the container to stop. After
    /// `timeout` the container is killed, so that this request can go on.
    async fn lock_within(&self, entry: &ContainerEntry, timeout: Duration) -> ContainerLock {
        if let Ok(lock) = tokio::time::timeout(timeout, entry.lock()).await {
            return lock;
        }
        let id = entry.record().id.clone();
        if let Err(error) = self.0.runtime.signal(&id, SIGKILL).await {
            tracing::debug!(container.id = id, %error, "there is nothing to kill");
        }
        entry.lock().await
    }

    /// The signal that asks a container's process to end; `None` when the container can't be read.
    pub(crate) async fn stop_signal(&self, id: &str) -> Option<i32> {
        self.0.runtime.inspect(id).await.ok().map(|record| record.stop_signal)
    }
}
