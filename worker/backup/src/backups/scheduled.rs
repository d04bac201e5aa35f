//! The node's part of scheduled backups: starts one when the scheduler asks, reports schedules that fail, and runs the
//! commands that an interrupted backup has left. `manager/domain/src/volumes/schedule/` decides when a backup is due.

use std::time::Duration;

use skep_common::labels::BackupPlan;
use skep_engine::{Error, Result};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::run::Occasion;
use super::{Backups, Work, location, now_ns};
use crate::failures::FailedSchedule;
use crate::{command, plan};

/// Maximum time between two checks for failures.
const INTERVAL: Duration = Duration::from_secs(30);
/// The same while the secrets of a schedule are missing or a backup runs, so that the status soon shows a repair or an
/// overrun.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);
/// The same while a pending command waits for its container to start.
const PENDING_INTERVAL: Duration = Duration::from_secs(1);
/// Time from a change of the volumes to the next check. Each container that starts or ends is such a change.
const CHANGE_DELAY: Duration = Duration::from_millis(200);
/// Time after the start of the daemon in which a scheduled backup waits for the container that runs its commands: after
/// a reboot, containers start one after the other.
const SETTLE_TIME: Duration = Duration::from_secs(300);
/// Maximum number of concurrent backups and restores, at which scheduled backups wait. More would need too much memory.
/// With a limit of one, a command that hangs would block all other backups.
const MAX_PARALLEL: usize = 3;

impl<T> Work<T> {
    /// Waits for the end. The result is in the history of the volume and in the log.
    async fn finish(mut self) {
        let _ = (&mut self.result).await;
    }
}

impl Backups {
    /// Starts a backup as the labels of a volume say. It continues in the background, and its result or the reason why
    /// it can't begin goes to the volume's history. `scheduled_ns`: the present time by the scheduler's clock.
    ///
    /// # Errors
    /// The volume does not exist. [`Error::Conflict`]: the backup can't begin now, and the scheduler has to ask again.
    pub async fn start_scheduled(&self, volume: &str, scheduled_ns: i64) -> Result<()> {
        let Ok(Some(plan)) = BackupPlan::parse(&self.0.engine.volumes().find(volume)?.labels) else {
            return Err(Error::Conflict(format!("volume {volume} has no valid schedule")));
        };
        if self.0.busy.lock().len() >= MAX_PARALLEL {
            return Err(Error::Conflict(format!(
                "this node is already running {MAX_PARALLEL} backups or restores, the maximum"
            )));
        }
        if self.is_settling() {
            command::container(&self.0.engine, volume, &plan).map_err(|error| Error::Conflict(error.to_string()))?;
        }
        let (occasion, target) = (Occasion::Schedule { scheduled_ns }, plan.target.clone());
        match self.start_backup(volume, plan, None, occasion) {
            Ok(work) => drop(self.0.tasks.spawn(work.finish())),
            Err(error @ Error::Conflict(_)) => return Err(error),
            Err(error) => {
                let _busy = self.start(volume)?;
                drop(self.note(volume, &target, now_ns(), occasion, Err(error)).await);
            }
        }
        Ok(())
    }

    /// Publishes the schedules that fail in `failed`, and runs pending commands, until [`Backups::shutdown`].
    pub async fn monitor(self, failed: watch::Sender<Vec<FailedSchedule>>) {
        let stop = self.0.stop.clone();
        let mut changes = self.0.engine.volumes().changes();
        while !stop.is_cancelled() {
            changes.mark_unchanged();
            self.forget_removed_volumes();
            let awaits_container = self.finish_all_interrupted();
            let this = self.clone();
            let Some(Ok(now)) = stop.run_until_cancelled(spawn_blocking(move || this.failures())).await else { return };
            let blocked: Vec<_> = now.iter().filter(|failure| failure.started_ns == 0).collect();
            for FailedSchedule { volume, error, .. } in blocked.iter().filter(|new| !failed.borrow().contains(new)) {
                tracing::error!(volume, error, "failed to start the volume's scheduled backups");
            }
            let pause = if awaits_container && self.is_settling() {
                PENDING_INTERVAL
            } else if !blocked.is_empty() || !self.0.busy.lock().is_empty() {
                REPAIR_INTERVAL
            } else {
                INTERVAL
            };
            failed.send_if_modified(|before| std::mem::replace(before, now) != *before);
            tokio::select! {
                () = stop.cancelled() => {}
                () = self.0.changed.notified() => {}
                _ = changes.changed() => tokio::time::sleep(CHANGE_DELAY).await,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    fn is_settling(&self) -> bool {
        self.0.opened.elapsed() < SETTLE_TIME
    }

    fn forget_removed_volumes(&self) {
        let volumes = self.0.engine.volumes().list();
        self.0.histories.retain(|name| volumes.iter().any(|volume| volume.name == name));
    }

    /// The schedules that have failed, will fail for lack of their secrets, or wait for a backup that does not end.
    /// Blocks.
    fn failures(&self) -> Vec<FailedSchedule> {
        let (busy, now) = (self.0.busy.lock().clone(), now_ns());
        let volumes = self.0.engine.volumes().list().into_iter();
        let failures = volumes.filter_map(|volume| {
            let obstacle = |plan: &BackupPlan| match location(plan, None) {
                Ok(_) => plan::overrun(plan, *busy.get(&volume.name)?, now),
                Err(error) => Some(error.to_string()),
            };
            FailedSchedule::of(&volume.name, &volume.labels, self.history(&volume.name).as_ref(), obstacle)
        });
        failures.collect()
    }

    /// Returns whether a pending command waits for its container.
    fn finish_all_interrupted(&self) -> bool {
        let mut awaits_container = false;
        for volume in self.0.engine.volumes().list() {
            awaits_container |= self.finish_interrupted(&volume.name);
        }
        awaits_container
    }

    /// Starts the command after a backup that an earlier daemon did not finish. Returns whether that command waits for
    /// its container.
    fn finish_interrupted(&self, volume: &str) -> bool {
        let Some(pending) = self.history(volume).and_then(|history| history.pending) else { return false };
        if command::container_of_pending(&self.0.engine, volume, &pending).is_none() {
            return true;
        }
        if let Ok(busy) = self.start(volume) {
            let this = self.clone();
            self.0.tasks.spawn(async move {
                this.run_pending(&busy.1).await;
                drop(busy);
                this.0.changed.notify_one();
            });
        }
        false
    }
}
