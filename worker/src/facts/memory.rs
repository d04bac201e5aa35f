//! Finds out whether the machine is short of memory, from the kernel's estimate and from how long programs wait for memory.

use std::time::{Duration, Instant};

use skep_proto::v1::MemoryFault;

/// With less available memory, in percent, the machine is short of it if programs wait. Waits alone prove nothing: they also count
/// containers at their own limits.
const LOW_PERCENT: u64 = 10;
/// With less, the kernel is about to kill a process, also if no program has waited so far.
const EXHAUSTED_PERCENT: u64 = 2;
const EXHAUSTED_MAX_BYTES: u64 = 256 << 20;
/// The share of the time, in percent, in which all programs may wait for memory.
const WAITING_PERCENT: u32 = 10;

/// Reads the state of the memory.
#[derive(Debug, Default)]
pub(super) struct MemoryGauge {
    /// The kernel's sum of waits at the last reading, if memory was low then.
    waited: Option<(Instant, Duration)>,
}

impl MemoryGauge {
    /// The fault, if the machine is short of memory now.
    pub(super) fn read(&mut self) -> Option<MemoryFault> {
        let before = self.waited.take();
        let memory = parse_meminfo(&std::fs::read_to_string("/proc/meminfo").ok()?).filter(is_low)?;
        // Not every kernel has this file.
        let waited = std::fs::read_to_string("/proc/pressure/memory").ok().and_then(|text| parse_waits(&text));
        self.waited = waited.map(|waited| (Instant::now(), waited));
        let waits = before.zip(waited).map(|((at, before), now)| (now.saturating_sub(before), at.elapsed()));
        is_short(&memory, waits).then_some(memory)
    }
}

fn is_low(memory: &MemoryFault) -> bool {
    memory.available_bytes < memory.total_bytes / 100 * LOW_PERCENT
}

/// `waits`: how long all programs have waited for memory, and within which time.
fn is_short(memory: &MemoryFault, waits: Option<(Duration, Duration)>) -> bool {
    let is_exhausted = memory.available_bytes < (memory.total_bytes / 100 * EXHAUSTED_PERCENT).min(EXHAUSTED_MAX_BYTES);
    is_exhausted || (is_low(memory) && waits.is_some_and(|(waited, within)| waited > within / 100 * WAITING_PERCENT))
}

fn parse_meminfo(text: &str) -> Option<MemoryFault> {
    let bytes = |name: &str| {
        let kibibytes = text.lines().find_map(|line| line.strip_prefix(name))?.trim().strip_suffix(" kB")?;
        kibibytes.parse::<u64>().ok()?.checked_mul(1024)
    };
    Some(MemoryFault { available_bytes: bytes("MemAvailable:")?, total_bytes: bytes("MemTotal:")? })
}

fn parse_waits(text: &str) -> Option<Duration> {
    let (_, micros) = text.lines().find(|line| line.starts_with("full "))?.split_once("total=")?;
    micros.parse().ok().map(Duration::from_micros)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_short_if_little_is_left_and_programs_wait_or_if_none_is_left() {
        for (total_mib, available_mib, waited_ms, expected) in [
            (1000, 500, 3000, false),
            (1000, 90, 100, false),
            (1000, 90, 400, true),
            (1000, 19, 0, true),
            (100_000, 1000, 0, false),
        ] {
            let (total, available) = (total_mib * 1024, available_mib * 1024);
            let memory =
                parse_meminfo(&format!("MemTotal:  {total} kB\nMemFree: 1 kB\nMemAvailable: {available} kB\n"));
            let waited = parse_waits(&format!("some avg10=9.00 total=1\nfull avg10=0.00 total={}\n", waited_ms * 1000));
            let waits = waited.map(|waited| (waited, Duration::from_secs(3)));
            let found = memory.map(|memory| is_short(&memory, waits));
            assert_eq!(found, Some(expected), "{available_mib} of {total_mib} MiB, {waited_ms} ms");
        }
    }
}
