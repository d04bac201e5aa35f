//! Converts a container's limits to values for cgroup files. Pure.

use crate::spec::{DeviceRate, Resources};

/// Default length of a CPU scheduling period, in microseconds. The quota is a share of it.
pub const CPU_PERIOD: u64 = 100_000;
/// The longest period that the kernel accepts.
const LONGEST_CPU_PERIOD: u64 = 1_000_000;
/// Below this share of a CPU (in billionths), the default period is too short.
const SMALL_SHARE: u64 = 10_000_000;

/// A value to write to a file of the container's cgroup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Setting {
    pub(crate) controller: &'static str,
    pub(crate) file: &'static str,
    pub(crate) value: String,
}

fn setting(controller: &'static str, file: &'static str, value: impl ToString) -> Setting {
    Setting { controller, file, value: value.to_string() }
}

/// The values to write. `unified`: for cgroup version 2. `swap_counted`: whether the kernel limits swap.
pub(crate) fn settings(wanted: &Resources, unified: bool, swap_counted: bool) -> Vec<Setting> {
    let mut out = memory(wanted, unified, swap_counted);
    // The smallest quota is one millisecond, so a small share needs a longer period.
    let is_small = wanted.nano_cpus.is_some_and(|nano| nano < SMALL_SHARE);
    let period = wanted.cpu_period.unwrap_or(if is_small { LONGEST_CPU_PERIOD } else { CPU_PERIOD });
    if let Some(nano) = wanted.nano_cpus {
        let quota = (u128::from(nano) * u128::from(period) / 1_000_000_000).max(1000);
        if unified {
            out.push(setting("cpu", "cpu.max", format!("{quota} {period}")));
        } else {
            out.push(setting("cpu", "cpu.cfs_period_us", period));
            out.push(setting("cpu", "cpu.cfs_quota_us", quota));
        }
    } else if wanted.cpu_period.is_some() {
        if unified {
            out.push(setting("cpu", "cpu.max", format!("max {period}")));
        } else {
            out.extend([setting("cpu", "cpu.cfs_quota_us", -1), setting("cpu", "cpu.cfs_period_us", period)]);
        }
    }
    if let Some(shares) = wanted.cpu_shares {
        out.push(match unified {
            true => setting("cpu", "cpu.weight", weight_of_shares(shares)),
            false => setting("cpu", "cpu.shares", shares.clamp(2, 262_144)),
        });
    }
    for (file, value) in [("cpuset.cpus", &wanted.cpuset_cpus), ("cpuset.mems", &wanted.cpuset_mems)] {
        if !value.is_empty() {
            out.push(setting("cpuset", file, value));
        }
    }
    if let Some(pids) = wanted.pids {
        out.push(setting("pids", "pids.max", if pids > 0 { pids.to_string() } else { "max".to_owned() }));
    }
    out.extend(block_devices(wanted, unified));
    out
}

/// The values that set or remove a limit of CPU time.
pub(crate) fn cpu_limit(nano_cpus: Option<u64>, unified: bool) -> Vec<Setting> {
    match (nano_cpus, unified) {
        (Some(_), _) => settings(&Resources { nano_cpus, ..Resources::default() }, unified, false),
        (None, true) => vec![setting("cpu", "cpu.max", "max")],
        (None, false) => vec![setting("cpu", "cpu.cfs_quota_us", -1)],
    }
}

/// The share of CPU time that a new cgroup has.
pub(crate) fn default_cpu_weight(unified: bool) -> Setting {
    if unified { setting("cpu", "cpu.weight", 100) } else { setting("cpu", "cpu.shares", 1024) }
}

fn memory(wanted: &Resources, unified: bool, swap_counted: bool) -> Vec<Setting> {
    let mut out = Vec::new();
    if let Some(bytes) = wanted.memory_reservation {
        out.push(setting("memory", if unified { "memory.low" } else { "memory.soft_limit_in_bytes" }, bytes));
    }
    if let Some(swappiness) = wanted.memory_swappiness.filter(|_| !unified) {
        out.push(setting("memory", "memory.swappiness", swappiness));
    }
    let Some(bytes) = wanted.memory_bytes else { return out };
    let limit = i64::try_from(bytes).unwrap_or(i64::MAX);
    let total = wanted.memory_swap.unwrap_or_else(|| limit.saturating_mul(2));
    out.push(setting("memory", if unified { "memory.max" } else { "memory.limit_in_bytes" }, bytes));
    match (swap_counted, unified) {
        (false, _) => {}
        (true, false) => out.push(setting("memory", "memory.memsw.limit_in_bytes", total)),
        // Version 2 limits swap alone, without memory.
        (true, true) => {
            let swap = if total < 0 { "max".to_owned() } else { total.saturating_sub(limit).max(0).to_string() };
            out.push(setting("memory", "memory.swap.max", swap));
        }
    }
    out
}

/// Converts shares of version 1 (2 to 262144, default 1024) to weights of version 2 (1 to 10000, default 100).
///
/// The curve is the parabola, on logarithmic scales, through these three pairs. runc and crun use the same one. A
/// straight line would put 2048 shares below a container without shares.
fn weight_of_shares(shares: u64) -> u64 {
    let log = (shares.clamp(2, 262_144) as f64).log2();
    let exponent = (log - 1.0) * (log + 126.0) / 612.0;
    10_f64.powf(exponent).round() as u64
}

/// The controller and the file for a container's share of the I/O of all block devices.
pub(crate) fn weight_file(unified: bool) -> (&'static str, &'static str) {
    if unified { ("io", "io.weight") } else { ("blkio", "blkio.bfq.weight") }
}

fn block_devices(wanted: &Resources, unified: bool) -> Vec<Setting> {
    let mut out = Vec::new();
    if let Some(weight) = wanted.block_weight {
        let (controller, file) = weight_file(unified);
        out.push(setting(controller, file, if unified { format!("default {weight}") } else { weight.to_string() }));
    }
    for DeviceRate { major, minor, weight, read_bytes, write_bytes, read_ops, write_ops } in &wanted.device_rates {
        if let Some(weight) = weight {
            let (controller, file) = if unified { weight_file(unified) } else { ("blkio", "blkio.bfq.weight_device") };
            out.push(setting(controller, file, format!("{major}:{minor} {weight}")));
        }
        let rates = [
            (read_bytes, "rbps", "blkio.throttle.read_bps_device"),
            (write_bytes, "wbps", "blkio.throttle.write_bps_device"),
            (read_ops, "riops", "blkio.throttle.read_iops_device"),
            (write_ops, "wiops", "blkio.throttle.write_iops_device"),
        ];
        for (rate, key, file) in rates {
            let Some(rate) = rate else { continue };
            out.push(match unified {
                true => setting("io", "io.max", format!("{major}:{minor} {key}={rate}")),
                false => setting("blkio", file, format!("{major}:{minor} {rate}")),
            });
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(wanted: &Resources, unified: bool, swap: bool) -> Vec<(&'static str, String)> {
        settings(wanted, unified, swap).into_iter().map(|setting| (setting.file, setting.value)).collect()
    }

    #[test]
    fn swap_limits() {
        for (wished, total, alone) in [
            (None, "16777216", "8388608"),
            (Some(8 << 20), "8388608", "0"),
            (Some(9 << 20), "9437184", "1048576"),
            (Some(-1), "-1", "max"),
        ] {
            let wanted = Resources { memory_bytes: Some(8 << 20), memory_swap: wished, ..Resources::default() };
            let limit = "8388608".to_owned();
            let first = [("memory.limit_in_bytes", limit.clone()), ("memory.memsw.limit_in_bytes", total.to_owned())];
            assert_eq!(written(&wanted, false, true), first);
            let second = [("memory.max", limit.clone()), ("memory.swap.max", alone.to_owned())];
            assert_eq!(written(&wanted, true, true), second, "{wished:?}");
            assert_eq!(written(&wanted, true, false), [("memory.max", limit)]);
        }
    }

    #[test]
    fn shares_above_the_default_give_a_weight_above_the_default() {
        assert_eq!(
            [0, 2, 512, 1024, 2048, 262_144, u64::MAX].map(weight_of_shares),
            [1, 1, 58, 100, 173, 10_000, 10_000]
        );
    }

    #[test]
    fn cpu_and_process_limits() {
        let wanted = Resources {
            nano_cpus: Some(500_000_000),
            pids: Some(9),
            cpu_shares: Some(1024),
            cpuset_cpus: "0-1".into(),
            ..Resources::default()
        };
        let second = [("cpu.max", "50000 100000"), ("cpu.weight", "100"), ("cpuset.cpus", "0-1"), ("pids.max", "9")];
        assert_eq!(written(&wanted, true, true), second.map(|(file, value)| (file, value.to_owned())));
        assert!(written(&wanted, false, true).contains(&("cpu.cfs_quota_us", "50000".to_owned())));
        let small = Resources { nano_cpus: Some(1_000_000), ..Resources::default() };
        assert_eq!(written(&small, true, true), [("cpu.max", "1000 1000000".to_owned())]);
        let period = Resources { cpu_period: Some(50_000), memory_swappiness: Some(0), ..Resources::default() };
        assert_eq!(written(&period, true, true), [("cpu.max", "max 50000".to_owned())]);
        let first = [("memory.swappiness", "0"), ("cpu.cfs_quota_us", "-1"), ("cpu.cfs_period_us", "50000")];
        assert_eq!(written(&period, false, true), first.map(|(file, value)| (file, value.to_owned())));
    }

    #[test]
    fn device_rate_limits() {
        let rate = DeviceRate { major: 8, minor: 0, read_bytes: Some(1000), ..DeviceRate::default() };
        let wanted = Resources { device_rates: vec![rate], ..Resources::default() };
        assert_eq!(written(&wanted, true, true), [("io.max", "8:0 rbps=1000".to_owned())]);
        assert_eq!(written(&wanted, false, true), [("blkio.throttle.read_bps_device", "8:0 1000".to_owned())]);
        let rate = DeviceRate { major: 8, minor: 0, weight: Some(300), ..DeviceRate::default() };
        let wanted = Resources { block_weight: Some(20), device_rates: vec![rate], ..Resources::default() };
        let expected = [("io.weight", "default 20".to_owned()), ("io.weight", "8:0 300".to_owned())];
        assert_eq!(written(&wanted, true, true), expected);
        let expected = [("blkio.bfq.weight", "20".to_owned()), ("blkio.bfq.weight_device", "8:0 300".to_owned())];
        assert_eq!(written(&wanted, false, true), expected);
    }
}
