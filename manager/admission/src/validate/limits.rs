//! Validates limits and reservations of resources.

use skep_common::container::{MIN_MEMORY, NANO_CPUS};
use skep_proto::v1::{ResourceRequirements, Resources};

use super::error::{Error, invalid};

const MIB: i64 = 1 << 20;
/// Minimum memory reservation in bytes.
const MIN_RESERVED_MEMORY: i64 = 4 * MIB;
/// Minimum memory limit in bytes. With less, a container does not start.
const MIN_MEMORY_LIMIT: i64 = MIN_MEMORY as i64;
/// Maximum memory in bytes: more than any host has.
const MAX_MEMORY: i64 = 1 << 50;
/// Minimum CPU share in billionths of a core, as in the kernel.
const MIN_CPU: i64 = *NANO_CPUS.start() as i64;
/// Maximum CPU share in billionths of a core: more than any host has.
const MAX_CPU: i64 = *NANO_CPUS.end() as i64;
/// Maximum number of processes in the kernel.
const MAX_PIDS: i64 = 1 << 22;

const FIELD: &str = "TaskTemplate.Resources";

/// Validates limits and reservations. A reservation can be larger than the limit, as in Docker.
pub(super) fn check(resources: &ResourceRequirements) -> Result<(), Error> {
    let (limits, reserved) = (resources.limits.unwrap_or_default(), resources.reservations.unwrap_or_default());
    check_part("Limits", "--limit-memory", limits, MIN_MEMORY_LIMIT)?;
    check_part("Reservations", "--reserve-memory", reserved, MIN_RESERVED_MEMORY)?;
    if !(-1..=MAX_PIDS).contains(&resources.pids_limit) {
        let why = format!("must be between 1 and {MAX_PIDS}; 0 and -1 mean no limit");
        return Err(invalid(format!("{FIELD}.Limits.Pids"), why));
    }
    match resources.memory_swap_bytes {
        0 | -1 => Ok(()),
        swap if limits.memory_bytes == 0 || swap < limits.memory_bytes || swap > MAX_MEMORY => {
            let why =
                "the limit for memory and swap together needs a memory limit that is not larger; -1 means no limit";
            Err(invalid(format!("{FIELD}.SwapBytes"), why))
        }
        _ => Ok(()),
    }
}

fn check_part(part: &str, memory_flag: &str, resources: Resources, min_memory: i64) -> Result<(), Error> {
    let (cpu, memory) = (resources.nano_cpus, resources.memory_bytes);
    if cpu != 0 && !(MIN_CPU..=MAX_CPU).contains(&cpu) {
        let cores = cpu as f64 / 1e9;
        let why = format!("{cores} CPUs are out of range: use 0.001 to 100000");
        return Err(invalid(format!("{FIELD}.{part}.NanoCPUs"), why));
    }
    if memory != 0 && !(min_memory..=MAX_MEMORY).contains(&memory) {
        let why = if memory > MAX_MEMORY {
            format!("{memory} bytes are too large; the maximum is 1 PiB")
        } else {
            let given = if memory % MIB == 0 { format!("{}M", memory / MIB) } else { format!("{memory}") };
            format!("{memory_flag} {given} is too small; the minimum is {}M", min_memory / MIB)
        };
        return Err(invalid(format!("{FIELD}.{part}.MemoryBytes"), why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::expect_used)]
    use super::*;

    fn judged(limits: (i64, i64), reserved: (i64, i64), pids: i64, swap: i64) -> Result<(), String> {
        let part = |(nano_cpus, memory_bytes)| Some(Resources { nano_cpus, memory_bytes });
        let resources = ResourceRequirements {
            limits: part(limits),
            reservations: part(reserved),
            pids_limit: pids,
            memory_swap_bytes: swap,
        };
        check(&resources).map_err(|error| error.to_string())
    }

    #[test]
    fn limits_and_reservations() {
        const CORE: i64 = 1_000_000_000;
        for (limits, reserved, pids, swap) in [
            ((0, 0), (0, 0), 0, 0),
            ((0, 0), (0, 0), -1, 0),
            ((MIN_CPU, MIN_MEMORY_LIMIT), (MIN_CPU, MIN_RESERVED_MEMORY), 1, -1),
            ((CORE, 64 * MIB), (CORE, 64 * MIB), MAX_PIDS, 64 * MIB),
            ((0, 0), (CORE, 64 * MIB), 0, 0),
            ((CORE, 64 * MIB), (2 * CORE, 65 * MIB), 0, 0),
        ] {
            assert_eq!(judged(limits, reserved, pids, swap), Ok(()), "{limits:?} {reserved:?} {pids} {swap}");
        }
        for (limits, reserved, pids, swap, name) in [
            ((-1, 0), (0, 0), 0, 0, "Limits.NanoCPUs"),
            ((MIN_CPU - 1, 0), (0, 0), 0, 0, "Limits.NanoCPUs"),
            ((i64::MAX, 0), (0, 0), 0, 0, "Limits.NanoCPUs"),
            ((0, 5 * MIB), (0, 0), 0, 0, "Limits.MemoryBytes"),
            ((0, -1), (0, 0), 0, 0, "Limits.MemoryBytes"),
            ((0, i64::MAX), (0, 0), 0, 0, "Limits.MemoryBytes"),
            ((0, 0), (0, 3 * MIB), 0, 0, "Reservations.MemoryBytes"),
            ((0, 0), (999_999, 0), 0, 0, "Reservations.NanoCPUs"),
            ((0, 0), (0, 0), -2, 0, "Limits.Pids"),
            ((0, 0), (0, 0), MAX_PIDS + 1, 0, "Limits.Pids"),
            ((0, 0), (0, 0), 0, 64 * MIB, "SwapBytes"),
            ((0, 64 * MIB), (0, 0), 0, 63 * MIB, "SwapBytes"),
            ((0, 64 * MIB), (0, 0), 0, -2, "SwapBytes"),
        ] {
            let error = judged(limits, reserved, pids, swap).expect_err(name);
            assert!(error.starts_with(&format!("{FIELD}.{name}: ")), "{error:?} does not name {name}");
        }
    }
}
