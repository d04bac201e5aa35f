//! Starts the backups that are due, and the commands that an interrupted backup has left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_common::labels::BackupPlan;
use skep_engine::Error;
use skep_proto::time::NS_PER_SECOND;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::run::Occasion;
use super::{Backups, Work, location, now_ns};
use crate::failures::FailedSchedule;
use crate::{command, plan};

/// Maximum time between two checks of the schedules.
const INTERVAL: Duration = Duration::from_secs(30);
/// The same while the secrets of a schedule are missing or a backup runs, so that the status soon shows a repair or an
/// overrun.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);
/// Time that the application of a volume gets to start before the commands of a new schedule run in it. The volume may
/// just have moved here, or a deployment may have replaced its task.
const START_TIME_NS: i64 = 60 * NS_PER_SECOND;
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
    /// Backs up volumes when their schedules say so, until [`Backups::shutdown`]. Publishes the schedules that fail in
    /// `failed`.
    pub async fn follow_schedules(self, failed: watch::Sender<Vec<FailedSchedule>>) {
        let stop = self.0.stop.clone();
        let (mut refused, mut first_seen) = (BTreeSet::new(), BTreeMap::new());
        let mut changes = self.0.engine.volumes().changes();
        while !stop.is_cancelled() {
            changes.mark_unchanged();
            let mut pause = self.run_due(&mut refused, &mut first_seen).await;
            let this = self.clone();
            let Some(Ok(now)) = stop.run_until_cancelled(spawn_blocking(move || this.failures())).await else { return };
            if now.iter().any(|failure| failure.started_ns == 0) || !self.0.busy.lock().is_empty() {
                pause = pause.min(REPAIR_INTERVAL);
            }
            failed.send_if_modified(|before| std::mem::replace(before, now) != *before);
            tokio::select! {
                () = stop.cancelled() => {}
                () = self.0.changed.notified() => {}
                _ = changes.changed() => tokio::time::sleep(CHANGE_DELAY).await,
                () = tokio::time::sleep(pause) => {}
            }
        }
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

    /// Starts the backups that are due. Returns the time until the next check. `refused`: volumes whose labels are not
    /// valid. `first_seen`: when this daemon has found the schedule of each volume, in Unix nanoseconds.
    async fn run_due(&self, refused: &mut BTreeSet<String>, first_seen: &mut BTreeMap<String, i64>) -> Duration {
        let volumes = self.0.engine.volumes().list();
        let present: BTreeSet<&String> = volumes.iter().map(|volume| &volume.name).collect();
        first_seen.retain(|name, _| present.contains(name));
        self.0.histories.retain(|name| volumes.iter().any(|volume| volume.name == name));
        let mut pause = INTERVAL;
        let is_settling = self.0.opened.elapsed() < SETTLE_TIME;
        for volume in volumes {
            if self.finish_interrupted(&volume.name) && is_settling {
                pause = Duration::ZERO;
            }
            let plan = match BackupPlan::parse(&volume.labels) {
                Ok(Some(plan)) => plan,
                Ok(None) => continue,
                Err(error) => {
                    if refused.insert(volume.name.clone()) {
                        tracing::error!(volume = volume.name, %error, "the volume is not backed up: its labels are invalid");
                    }
                    continue;
                }
            };
            let last = self.history(&volume.name).and_then(|history| history.runs.last().map(|run| run.started_ns));
            let now = now_ns();
            let Some(mut due) = plan::due(&plan, last.unwrap_or(volume.created_ns), now) else { continue };
            let seen = *first_seen.entry(volume.name.clone()).or_insert(now);
            if last.is_none() && due < seen && plan.has_commands() {
                due = seen.saturating_add(START_TIME_NS);
            }
            if let Ok(left @ 1..) = u64::try_from(due.saturating_sub(now)) {
                pause = pause.min(Duration::from_nanos(left));
                continue;
            }
            let is_busy = |busy: &BTreeMap<String, i64>| busy.len() >= MAX_PARALLEL || busy.contains_key(&volume.name);
            if is_busy(&self.0.busy.lock()) {
                // The schedules are checked again after each backup.
                continue;
            }
            if is_settling && command::container(&self.0.engine, &volume.name, &plan).is_err() {
                pause = Duration::ZERO;
                continue;
            }
            match self.start_backup(&volume.name, plan.clone(), None, Occasion::Schedule) {
                Ok(work) => {
                    let this = self.clone();
                    self.0.tasks.spawn(async move {
                        work.finish().await;
                        this.0.changed.notify_one();
                    });
                }
                Err(Error::Conflict(_)) => {}
                Err(error) => {
                    if let Ok(_busy) = self.start(&volume.name) {
                        drop(self.note(&volume.name, &plan.target, now, Occasion::Schedule, Err(error)).await);
                    }
                }
            }
        }
        pause.max(Duration::from_secs(1))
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
