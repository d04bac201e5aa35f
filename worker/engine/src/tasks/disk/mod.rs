//! Keeps the stacks of tokens from filling this node's disk, and applies disk quotas. [`rules`] decides.
//!
//! The loop reads the free space, which is cheap, and measures the stacks when that has changed. It kills the processes
//! of a stack that has to stop, and the supervisors refuse its tasks. It removes no file, and needs no manager.

mod measure;
mod rules;
mod saved;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use parking_lot::Mutex;
use skep_common::Hinted;
use tokio::task::{JoinHandle, spawn_blocking, unconstrained};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{TaskContainer, TaskContext, Wanted};
use crate::{Containers, Error};
use measure::Footprint;
pub use rules::DiskLimit;
use rules::{Excess, FreeSpace, MAX_PAUSE, MIN_PAUSE, PerUnit, UNITS, UnitUsage};
use saved::SavedShares;

/// How long a stack stays stopped after its excess. The kill alone may end that, and the tasks must report the reason.
const HOLD: Duration = Duration::from_secs(30);
/// The pause between two regular measurements is at least this many times as long as the first of them.
const PAUSE_PER_WORK: u32 = 20;

/// A stack with a limit.
struct StackUsage {
    limit: DiskLimit,
    tasks: Vec<Arc<TaskContainer>>,
    shares: Option<PerUnit<UnitUsage>>,
    /// The first of the latest measurements in a row that have found hidden files.
    first_hidden: Option<PerUnit<UnitUsage>>,
    measurement: Option<DiskMeasurement>,
    /// Whether the latest measurement freezes the stack, or did.
    has_frozen: bool,
    /// The earliest time for a regular measurement.
    due: Instant,
    /// Why it is stopped, and when that was last true.
    excess: Option<(Excess, Instant)>,
    /// The last kill. It is repeated for containers whose creation was in progress.
    kill: Option<(JoinHandle<()>, Instant)>,
}

/// A measurement in progress. Dropping it ends its work.
struct DiskMeasurement {
    job: JoinHandle<Footprint>,
    /// At its start.
    space: PerUnit<FreeSpace>,
    begun: Instant,
    _stop: DropGuard,
}

/// Runs until it is dropped.
pub(super) async fn guard(node: Containers, wanted: Arc<Mutex<Wanted>>, context: Arc<TaskContext>) {
    let mut usages: BTreeMap<String, StackUsage> = BTreeMap::new();
    let mut saved = SavedShares::load(&node.0.run_dir);
    loop {
        usages.values_mut().for_each(|usage| usage.tasks.clear());
        for task in wanted.lock().values().map(|task| Arc::clone(&task.borrow())) {
            let Some(limit) = &task.disk else { continue };
            let usage = usages
                .entry(limit.stack.clone())
                .or_insert_with(|| StackUsage::new(limit.clone(), saved.take(&limit.stack)));
            // The task of a removed service has an old limit.
            if usage.limit != *limit && task.desired <= skep_lifecycle::Desired::Running {
                (usage.limit, usage.excess, usage.due) = (limit.clone(), None, Instant::now());
            }
            usage.tasks.push(task);
        }
        // A stack does not get a new share by removing its services.
        usages.retain(|_, it| !it.tasks.is_empty() || it.shares.iter().flatten().any(|share| share.taken > 0));
        let space = node.disk_space();
        usages.values_mut().for_each(|usage| usage.update(&node, space, &context.stop));
        *context.disk_refusals.lock() = usages.values().filter_map(StackUsage::refusal).collect();
        usages.values_mut().for_each(|usage| usage.enforce(&node));
        // The daemon's stop leaves measurements incomplete.
        if !context.stop.is_cancelled() {
            saved.save(usages.iter().filter_map(|(stack, usage)| Some((stack.clone(), usage.shares?))), space);
        }
        if usages.is_empty() {
            context.assigned.notified().await;
        } else {
            let measures = usages.values().any(|usage| usage.measurement.is_some());
            let _ = timeout(if measures { MIN_PAUSE } else { pause(space) }, context.assigned.notified()).await;
        }
    }
}

fn pause([bytes, inodes, _]: PerUnit<FreeSpace>) -> Duration {
    bytes.pause().min(inodes.pause())
}

impl StackUsage {
    fn new(limit: DiskLimit, shares: Option<PerUnit<UnitUsage>>) -> Self {
        let (tasks, measurement, excess, kill) = Default::default();
        Self {
            limit,
            tasks,
            shares,
            measurement,
            first_hidden: None,
            has_frozen: false,
            due: Instant::now(),
            excess,
            kill,
        }
    }

    /// Takes the result of a measurement, judges the stack, and starts the next measurement. Never waits for one.
    fn update(&mut self, node: &Containers, space: PerUnit<FreeSpace>, stop: &CancellationToken) {
        let now = Instant::now();
        if let Some(DiskMeasurement { job, space, begun, .. }) = self.measurement.take_if(|it| it.job.is_finished())
            && let Some(Ok(Footprint { used, has_hidden_files, .. })) = unconstrained(job).now_or_never()
        {
            let share = |unit: usize| UnitUsage::after(self.shares.map(|it| it[unit]), space[unit], used[unit]);
            self.shares = Some(UNITS.map(share));
            self.first_hidden = self.first_hidden.or(self.shares).filter(|_| has_hidden_files);
            // A busy server may be slow to take a connection from its socket, so space has to disappear too.
            if self.first_hidden.is_some_and(|first| first[0].is_urgent(space[0]) || first[1].is_urgent(space[1])) {
                self.stop(Excess::Hidden);
            }
            self.due = now + MAX_PAUSE.max(begun.elapsed() * PAUSE_PER_WORK);
        }
        let excess = rules::judge(&self.limit, self.shares.unwrap_or_default(), space);
        match excess {
            Some(excess) => self.stop(excess),
            None => self.excess = self.excess.filter(|(_, at)| at.elapsed() < HOLD),
        }
        let freezes = self.limit.of_tokens && space.into_iter().any(FreeSpace::is_low);
        let any = |test: fn(UnitUsage, FreeSpace) -> bool| {
            self.shares.is_none_or(|it| test(it[0], space[0]) || test(it[1], space[1]))
        };
        let is_due = self.due <= now
            && (self.limit.quota.is_some() && !freezes || excess.is_some() || any(UnitUsage::is_outdated));
        let is_needed = match &self.measurement {
            // A stack can make its measurement slow, and write meanwhile.
            Some(_) => freezes && !self.has_frozen,
            None => is_due || any(if self.has_frozen { UnitUsage::is_urgent } else { UnitUsage::is_outdated }),
        };
        if is_needed {
            let (node, limit, tasks, stop) = (node.clone(), self.limit.clone(), self.tasks.clone(), stop.child_token());
            let _stop = stop.clone().drop_guard();
            let job = spawn_blocking(move || Footprint::of(&node, &limit, &tasks, freezes, &stop));
            self.measurement = Some(DiskMeasurement { job, space, begun: now, _stop });
            self.has_frozen = freezes;
        }
    }

    fn stop(&mut self, excess: Excess) {
        if self.excess.replace((excess, Instant::now())).is_none() {
            tracing::warn!(stack = self.limit.stack, ?excess, "the stack is stopped for its disk usage");
        }
    }

    /// The name of a stopped stack, and the error of its tasks.
    fn refusal(&self) -> Option<(String, String)> {
        let (stack, (excess, _)) = (&self.limit.stack, self.excess?);
        let size = if excess == Excess::Quota { "SIZE" } else { "unlimited" };
        let hint = format!("remove files or volumes there, or run: skep quota set {stack} --disk {size}");
        Some((stack.clone(), Hinted::new(format!("stack {stack} {excess}"), hint).into()))
    }

    fn enforce(&mut self, node: &Containers) {
        let is_due = self.kill.as_ref().is_none_or(|(job, at)| job.is_finished() && at.elapsed() >= MAX_PAUSE / 4);
        if self.excess.is_some() && is_due {
            let (runtime, tasks) = (Arc::clone(&node.0.runtime), self.tasks.clone());
            let kill = move || tasks.iter().for_each(|task| runtime.kill_processes(&task.container.id));
            self.kill = Some((spawn_blocking(kill), Instant::now()));
        }
    }
}

impl Containers {
    /// Refuses a task of tokens if its disk usage can't be measured on this node.
    pub(super) fn check_file_systems(&self, task: &TaskContainer) -> Result<(), Error> {
        let Some(limit) = &task.disk else { return Ok(()) };
        for path in [self.0.runtime.state_dir(), self.0.volumes.directory()] {
            // A missing directory will be created in its parent.
            let disk = path.ancestors().find_map(|it| rustix::fs::statfs(it).ok());
            if !limit.admits(disk.map_or(0, |disk| disk.f_type)) {
                let (stack, path) = (&limit.stack, path.display());
                let why = format!("the disk usage of stack {stack} can't be limited: {path} is not on ext4 or XFS");
                let hint = format!("use other nodes, or let it fill disks: skep quota set {stack} --disk unlimited");
                return Err(Error::Invalid(Hinted::new(why, hint).into()));
            }
        }
        Ok(())
    }

    /// Waits until the disk is too full for the pulls and builds of tokens, and returns their error.
    pub async fn disk_shortage(&self) -> Error {
        loop {
            let space = self.disk_space();
            if space.into_iter().any(FreeSpace::is_low) {
                let why = "the disk of this node is too full for the images of tokens";
                return Error::Invalid(Hinted::new(why, "ask an administrator to free space there").into());
            }
            sleep(pause(space)).await;
        }
    }

    /// The space for containers, or that for volumes if they are on a fuller disk.
    fn disk_space(&self) -> PerUnit<FreeSpace> {
        let disks = [self.0.runtime.state_dir(), self.0.volumes.directory()].map(|path| {
            let Ok(disk) = rustix::fs::statvfs(path) else { return PerUnit::default() };
            let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
            let (free, total) = (bytes(disk.f_bavail), bytes(disk.f_blocks));
            FreeSpace::of([free, disk.f_ffree, free], [total, disk.f_files, total])
        });
        UNITS.map(|unit| std::cmp::min_by_key(disks[0][unit], disks[1][unit], |space| space.percent()))
    }
}
