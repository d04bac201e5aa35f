//! Pauses containers, and changes their resource limits.

use skep_lifecycle::Request;
use skep_proto::v1::{FineLimits, LocalRestartPolicy, ResourceRequirements};

use crate::container::{Containers, cpus, spec};
use crate::error::{Error, Result};
use crate::events::Action;

/// Changes of a container's limits. Fields that are zero or empty change nothing.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Update {
    /// Memory, CPUs, processes.
    pub resources: ResourceRequirements,
    /// Shares of CPUs and disks, sets of CPUs, and the reservation of memory.
    pub fine_limits: FineLimits,
    /// `None`: the restart policy stays.
    pub restart: Option<LocalRestartPolicy>,
    /// The whole `HostConfig` as clients read it afterwards.
    pub host_config: String,
}

impl Update {
    /// The limits of a container after the change. A negative number removes the limit of processes or of CPU time.
    fn merge(&self, resources: &mut ResourceRequirements, fine: &mut FineLimits) {
        let set = |old: &mut i64, new: i64| *old = if new == 0 { *old } else { new };
        let new = self.resources.limits.unwrap_or_default();
        let limits = resources.limits.get_or_insert_default();
        set(&mut limits.memory_bytes, new.memory_bytes);
        set(&mut limits.nano_cpus, new.nano_cpus);
        limits.nano_cpus = limits.nano_cpus.max(0);
        set(&mut resources.pids_limit, self.resources.pids_limit);
        set(&mut resources.memory_swap_bytes, self.resources.memory_swap_bytes);
        set(&mut fine.memory_reservation_bytes, self.fine_limits.memory_reservation_bytes);
        if self.fine_limits.cpu_shares != 0 {
            fine.cpu_shares = self.fine_limits.cpu_shares;
        }
        if self.fine_limits.cpu_period_us != 0 {
            fine.cpu_period_us = self.fine_limits.cpu_period_us;
        }
        if self.fine_limits.block_weight != 0 {
            fine.block_weight = self.fine_limits.block_weight;
        }
        for (old, new) in [
            (&mut fine.cpuset_cpus, &self.fine_limits.cpuset_cpus),
            (&mut fine.cpuset_mems, &self.fine_limits.cpuset_mems),
        ] {
            if !new.is_empty() {
                old.clone_from(new);
            }
        }
    }
}

impl Containers {
    /// Changes limits and restart policy, also of a running container. For a task, only limits can change, and its
    /// successor does not inherit them.
    ///
    /// # Errors
    /// A limit that the kernel refuses; then nothing is changed.
    pub async fn update(&self, reference: &str, update: Update) -> Result<()> {
        let entry = if update.restart.is_some() { self.find_of_user(reference)? } else { self.find(reference)? };
        let _lock = entry.lock().await;
        self.answer(&entry, Request::Reconfigure)?;
        let record = entry.record();
        if record.auto_remove && update.restart.is_some_and(|policy| policy.condition != 0) {
            let text = "Restart policy cannot be updated because AutoRemove is enabled for the container";
            return Err(Error::Conflict(text.to_owned()));
        }
        let mut resources = record.resources.unwrap_or_default();
        let mut fine = record.spec.as_ref().and_then(|spec| spec.fine_limits.clone()).unwrap_or_default();
        update.merge(&mut resources, &mut fine);
        let memory = resources.limits.unwrap_or_default().memory_bytes;
        if memory != 0 && u64::try_from(memory).is_ok_and(|memory| memory < skep_common::container::MIN_MEMORY) {
            return Err(Error::Invalid("Minimum memory limit allowed is 6MB".to_owned()));
        }
        // A first limit of memory needs one for swap: the default would limit that without a word.
        let change = update.resources.limits.unwrap_or_default();
        let swap = resources.memory_swap_bytes;
        if (1..memory).contains(&swap) || (swap == 0 && change.memory_bytes > 0) {
            let text = "Memory limit should be smaller than already set memoryswap limit, update the memoryswap at the \
                        same time";
            return Err(Error::Invalid(text.to_owned()));
        }
        cpus::check_share(resources.limits.unwrap_or_default().nano_cpus)?;
        cpus::check_sets(&fine)?;
        if entry.phase().is_running() {
            let mut limits = spec::resources(&resources, &fine)?;
            if change.nano_cpus < 0 {
                // The runtime leaves a limit alone unless it is named. A period without a quota removes the quota.
                limits.cpu_period.get_or_insert(skep_runtime::CPU_PERIOD);
            }
            let changed = self.0.runtime.limit(&record.id, &limits).await;
            changed.map_err(|error| Error::failed(&format!("Cannot update container {}", record.id), &error))?;
        }
        self.change(&entry, |record| {
            record.resources = Some(resources);
            record.spec.get_or_insert_default().fine_limits = Some(fine);
            record.restart = update.restart.or(record.restart);
            if !update.host_config.is_empty() {
                record.host_config = update.host_config;
            }
        })?;
        self.emit(&entry.record(), Action::Update);
        Ok(())
    }

    /// Freezes or thaws the processes of a container.
    ///
    /// # Errors
    /// `Conflict` if the container does not run, or is already in the requested state.
    pub async fn pause(&self, reference: &str, paused: bool) -> Result<()> {
        let entry = self.find(reference)?;
        let _lock = entry.lock().await;
        let record = entry.record();
        self.answer(&entry, if paused { Request::Pause } else { Request::Unpause })?;
        let runtime = &self.0.runtime;
        let done = if paused { runtime.pause(&record.id).await } else { runtime.unpause(&record.id).await };
        done.map_err(|error| Error::failed(&format!("container {}", record.name), &error))?;
        entry.run_state.send_modify(|run_state| run_state.is_paused = paused);
        self.emit(&record, if paused { Action::Pause } else { Action::Unpause });
        Ok(())
    }

    /// Resizes the terminal of a container.
    ///
    /// # Errors
    /// `Conflict` if it does not run.
    pub async fn resize(&self, reference: &str, rows: u16, columns: u16) -> Result<()> {
        let record = self.find_running(reference)?.record();
        let resized = self.0.runtime.resize(&record.id, rows, columns).await;
        resized.map_err(|error| Error::Conflict(error.to_string()))?;
        self.emit(&record, Action::Resize);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::Resources;

    use super::*;

    #[test]
    fn omitted_limits_are_unchanged() {
        let limits = |nano_cpus, memory_bytes| Some(Resources { nano_cpus, memory_bytes });
        let mut resources = ResourceRequirements { limits: limits(5, 7), pids_limit: 9, ..Default::default() };
        let mut fine = FineLimits { cpu_shares: 3, cpuset_cpus: "0".into(), ..Default::default() };
        let update = Update {
            resources: ResourceRequirements { limits: limits(0, 8), ..Default::default() },
            fine_limits: FineLimits { cpuset_cpus: "1".into(), ..Default::default() },
            ..Update::default()
        };
        update.merge(&mut resources, &mut fine);
        assert_eq!((resources.limits, resources.pids_limit), (limits(5, 8), 9));
        assert_eq!((fine.cpu_shares, fine.cpuset_cpus.as_str()), (3, "1"));
    }
}
