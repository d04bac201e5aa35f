//! Resource usage of a container, from its cgroup.

use std::fs;
use std::path::Path;

use crate::cgroup::{Cgroups, Hierarchy, keyed, within};

/// Current resource usage of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Usage {
    /// Memory in bytes, without the page cache that can be reclaimed.
    pub memory_bytes: u64,
    /// Memory in bytes, with the whole page cache.
    pub charged_bytes: u64,
    /// The page cache in bytes.
    pub cache_bytes: u64,
    /// Memory without a file, in bytes.
    pub anonymous_bytes: u64,
    /// In bytes; `None` without a limit.
    pub memory_limit: Option<u64>,
    /// Processes that the kernel has killed because memory ran out.
    pub oom_kills: u64,
    /// The CPU time that it may use in each period, and that period, in microseconds; `None` without a limit.
    pub cpu_limit: Option<(u64, u64)>,
    /// CPU time since the container was created, in nanoseconds.
    pub cpu_ns: u64,
    /// The part of `cpu_ns` in user mode.
    pub user_cpu_ns: u64,
    /// The part of `cpu_ns` in the kernel.
    pub kernel_cpu_ns: u64,
    /// The part of `cpu_ns` on each CPU. Empty with cgroups of version 2, which do not count it.
    pub per_cpu_ns: Vec<u64>,
    /// Periods of the CPU limit in which the container ran.
    pub periods: u64,
    /// Periods in which it reached that limit.
    pub throttled_periods: u64,
    /// How long it has waited because of that limit, in nanoseconds.
    pub throttled_ns: u64,
    /// Number of processes and threads.
    pub pids: u64,
    /// The limit of `pids`; `None` without one.
    pub pids_limit: Option<u64>,
    /// I/O of each block device.
    pub devices: Vec<DeviceUsage>,
}

/// What a container has read from and written to a block device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DeviceUsage {
    /// Major device number.
    pub major: u32,
    /// Minor device number.
    pub minor: u32,
    /// Bytes that were read.
    pub read_bytes: u64,
    /// Bytes that were written.
    pub written_bytes: u64,
    /// The number of reads.
    pub reads: u64,
    /// The number of writes.
    pub writes: u64,
}

impl Cgroups {
    /// The current usage of a cgroup; zero if a controller is missing.
    pub(crate) fn usage(&self, path: &Path) -> Usage {
        let mut usage = Usage::default();
        let read = |hierarchy: &Hierarchy, file: &str| {
            fs::read_to_string(within(&hierarchy.mount, path).join(file)).unwrap_or_default()
        };
        let number = |text: String| text.trim().parse::<u64>().ok();
        if let Some(memory) = self.controller("memory") {
            let (current, limit, parts) = if memory.unified {
                ("memory.current", "memory.max", ["inactive_file", "file", "anon"])
            } else {
                ("memory.usage_in_bytes", "memory.limit_in_bytes", ["total_inactive_file", "total_cache", "total_rss"])
            };
            let stat = read(memory, "memory.stat");
            let [idle, cache, anonymous] = parts.map(|key| keyed(&stat, key).unwrap_or(0));
            usage.charged_bytes = number(read(memory, current)).unwrap_or(0);
            usage.memory_bytes = usage.charged_bytes.saturating_sub(idle);
            (usage.cache_bytes, usage.anonymous_bytes) = (cache, anonymous);
            // Version 1 reports a huge number if there is no limit.
            usage.memory_limit = number(read(memory, limit)).filter(|limit| *limit < 1 << 60);
            usage.oom_kills = self.oom_kills(path);
        }
        match self.controller("cpuacct") {
            Some(cpu) if cpu.unified => {
                let stat = read(cpu, "cpu.stat");
                [usage.cpu_ns, usage.user_cpu_ns, usage.kernel_cpu_ns] = ["usage_usec", "user_usec", "system_usec"]
                    .map(|key| keyed(&stat, key).unwrap_or(0).saturating_mul(1000));
            }
            Some(cpu) => {
                [usage.cpu_ns, usage.user_cpu_ns, usage.kernel_cpu_ns] =
                    ["cpuacct.usage", "cpuacct.usage_user", "cpuacct.usage_sys"]
                        .map(|file| number(read(cpu, file)).unwrap_or(0));
                let times = read(cpu, "cpuacct.usage_percpu");
                usage.per_cpu_ns = times.split_whitespace().filter_map(|time| time.parse().ok()).collect();
            }
            None => {}
        }
        if let Some(cpu) = self.controller("cpu") {
            let stat = read(cpu, "cpu.stat");
            let value = |key| keyed(&stat, key).unwrap_or(0);
            (usage.periods, usage.throttled_periods) = (value("nr_periods"), value("nr_throttled"));
            usage.throttled_ns =
                if cpu.unified { value("throttled_usec").saturating_mul(1000) } else { value("throttled_time") };
            let limit = match cpu.unified {
                true => read(cpu, "cpu.max"),
                false => read(cpu, "cpu.cfs_quota_us") + &read(cpu, "cpu.cfs_period_us"),
            };
            // Without a limit, the quota is `max` or -1.
            let mut numbers = limit.split_whitespace().map(|word| word.parse().ok());
            usage.cpu_limit = numbers.next().flatten().zip(numbers.next().flatten());
        }
        if let Some(pids) = self.controller("pids") {
            usage.pids = number(read(pids, "pids.current")).unwrap_or(0);
            usage.pids_limit = number(read(pids, "pids.max"));
        }
        usage.devices = match self.controller("blkio") {
            Some(blocks) if blocks.unified => device_usage(&read(blocks, "io.stat")),
            Some(blocks) => {
                let requests = read(blocks, "blkio.throttle.io_serviced_recursive");
                let requests = requests.replace("Read", "rios").replace("Write", "wios");
                device_usage(&(read(blocks, "blkio.throttle.io_service_bytes_recursive") + &requests))
            }
            None => Vec::new(),
        };
        usage
    }
}

/// Parses `8:0 rbytes=1 wbytes=2 …` of version 2, or `8:0 Read 1` and `8:0 Write 2` of version 1.
fn device_usage(text: &str) -> Vec<DeviceUsage> {
    let mut out: Vec<DeviceUsage> = Vec::new();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        let numbers = words.next().and_then(|device| device.split_once(':'));
        let numbers = numbers.and_then(|(major, minor)| Some((major.parse().ok()?, minor.parse().ok()?)));
        let Some((major, minor)) = numbers else { continue };
        let known = out.iter().position(|device| (device.major, device.minor) == (major, minor));
        let at = known.unwrap_or_else(|| {
            out.push(DeviceUsage { major, minor, ..DeviceUsage::default() });
            out.len() - 1
        });
        let words: Vec<&str> = words.collect();
        let pairs = match words[..] {
            [name, value] if !name.contains('=') => vec![(name, value)],
            _ => words.iter().filter_map(|word| word.split_once('=')).collect(),
        };
        for (name, value) in pairs {
            let value = value.parse().unwrap_or(0);
            match name {
                "Read" | "rbytes" => out[at].read_bytes = value,
                "Write" | "wbytes" => out[at].written_bytes = value,
                "rios" => out[at].reads = value,
                "wios" => out[at].writes = value,
                _ => {}
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_usage_is_parsed() {
        let device = DeviceUsage { major: 8, minor: 16, read_bytes: 5, written_bytes: 7, reads: 1, writes: 2 };
        assert_eq!(device_usage("8:16 rbytes=5 wbytes=7 rios=1 wios=2\n"), [device]);
        assert_eq!(
            device_usage("8:16 Read 5\n8:16 Write 7\n8:16 Total 12\nTotal 12\n8:16 rios 1\n8:16 wios 2\n"),
            [device]
        );
    }
}
