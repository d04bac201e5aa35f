//! Measures what a step of a benchmark costs the whole machine.

use std::time::{Duration, Instant};

use anyhow::Result;
use procfs::{CurrentSI as _, KernelStats};

/// The times of a step in seconds. CPU times are those of all processes, with a resolution of 10 ms.
#[derive(Debug, Clone, Copy)]
pub struct Cost {
    /// From the start to the end.
    pub elapsed: f64,
    /// CPU time in programs and in the kernel.
    pub cpu: f64,
    /// The kernel's part of `cpu`.
    pub kernel: f64,
}

impl Cost {
    /// Runs `step`, and returns its result or its error.
    pub fn of<T>(step: impl FnOnce() -> Result<T>) -> Result<(Self, T)> {
        let (before, begun) = (cpu_since_boot()?, Instant::now());
        let result = step()?;
        let (elapsed, after) = (begun.elapsed().as_secs_f64(), cpu_since_boot()?);
        let (user, kernel) = (after.0 - before.0, after.1 - before.1);
        Ok((Self { elapsed, cpu: user + kernel, kernel }, result))
    }
}

/// The seconds in programs, and in the kernel.
fn cpu_since_boot() -> Result<(f64, f64)> {
    let all = KernelStats::current()?.total;
    let interrupts: Duration = all.irq_duration().into_iter().chain(all.softirq_duration()).sum();
    Ok(((all.user_duration() + all.nice_duration()).as_secs_f64(), (all.system_duration() + interrupts).as_secs_f64()))
}
