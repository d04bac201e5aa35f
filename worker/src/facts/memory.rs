//! Finds out whether the machine is short of memory, from the kernel's estimate and from how long programs wait for
//! memory.

use skep_proto::v1::MemoryFault;

/// With less available memory, in percent, the machine is short of it if programs wait. Waits alone prove nothing: they
/// also count containers at their own limits.
const LOW_PERCENT: u64 = 10;
/// With less, the kernel is about to kill a process, also if no program has waited so far.
const EXHAUSTED_PERCENT: u64 = 2;
const EXHAUSTED_MAX_BYTES: u64 = 256 << 20;
/// The share of the time, in percent, in which all programs may wait for memory.
const WAITING_PERCENT: f64 = 10.0;

/// The fault, if the machine is short of memory now.
pub(super) fn shortage() -> Option<MemoryFault> {
    let memory = parse_meminfo(&std::fs::read_to_string("/proc/meminfo").ok()?)?;
    // Not every kernel has this file.
    let waiting = || parse_pressure(&std::fs::read_to_string("/proc/pressure/memory").ok()?);
    is_short(&memory, waiting).then_some(memory)
}

/// `waiting`: see [`parse_pressure`].
fn is_short(memory: &MemoryFault, waiting: impl FnOnce() -> Option<f64>) -> bool {
    let (available, percent) = (memory.available_bytes, memory.total_bytes / 100);
    available < (percent * EXHAUSTED_PERCENT).min(EXHAUSTED_MAX_BYTES)
        || (available < percent * LOW_PERCENT && waiting().is_some_and(|share| share > WAITING_PERCENT))
}

fn parse_meminfo(text: &str) -> Option<MemoryFault> {
    let bytes = |name: &str| {
        let kibibytes = text.lines().find_map(|line| line.strip_prefix(name))?.trim().strip_suffix(" kB")?;
        kibibytes.parse::<u64>().ok()?.checked_mul(1024)
    };
    Some(MemoryFault { available_bytes: bytes("MemAvailable:")?, total_bytes: bytes("MemTotal:")? })
}

/// The share of the last ten seconds, in percent, in which all programs have waited for memory.
fn parse_pressure(text: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix("full avg10="))?.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_short_if_little_is_left_and_programs_wait_or_if_none_is_left() {
        for (total_mib, available_mib, waiting, expected) in [
            (1000, 500, "99.00", false),
            (1000, 90, "3.20", false),
            (1000, 90, "13.00", true),
            (1000, 19, "0.00", true),
            (100_000, 1000, "0.00", false),
        ] {
            let (total, available) = (total_mib * 1024, available_mib * 1024);
            let memory =
                parse_meminfo(&format!("MemTotal:  {total} kB\nMemFree: 1 kB\nMemAvailable: {available} kB\n"));
            let pressure = format!("some avg10=50.00 total=1\nfull avg10={waiting} avg60=0.00 total=1\n");
            let found = memory.map(|memory| is_short(&memory, || parse_pressure(&pressure)));
            assert_eq!(found, Some(expected), "{available_mib} of {total_mib} MiB, {waiting} %");
        }
    }
}
