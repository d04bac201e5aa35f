//! Which CPUs and memory nodes this machine has, and whether a container may ask for them.

use std::collections::BTreeSet;

use skep_common::units;
use skep_proto::v1::FineLimits;

use crate::error::{Error, Result};

/// Where the kernel lists CPUs and memory nodes. Kernels without NUMA support lack the second file.
const ONLINE: [&str; 2] = ["/sys/devices/system/cpu/online", "/sys/devices/system/node/online"];

/// Refuses more CPU time than the node has.
pub(super) fn check_share(nano_cpus: i64) -> Result<()> {
    let all =
        std::thread::available_parallelism().map_or(i64::MAX, |count| i64::try_from(count.get()).unwrap_or(i64::MAX));
    if nano_cpus <= all.saturating_mul(skep_proto::ONE_CPU) {
        return Ok(());
    }
    Err(Error::Invalid(format!("Range of CPUs is from 0.01 to {all}.00, as there are only {all} CPUs available")))
}

/// Refuses CPUs and memory nodes that the machine lacks.
pub(super) fn check_sets(wanted: &FineLimits) -> Result<()> {
    let [cpus, memory] = ONLINE.map(|path| std::fs::read_to_string(path).unwrap_or_else(|_| "0".to_owned()));
    check_set("CPUs", &wanted.cpuset_cpus, cpus.trim())?;
    check_set("memory nodes", &wanted.cpuset_mems, memory.trim())
}

fn check_set(what: &str, wanted: &str, available: &str) -> Result<()> {
    let parse = |text| Some(units::cpu_set(text)?.into_iter().flatten().collect::<BTreeSet<_>>());
    match (parse(wanted), parse(available)) {
        (Some(wanted), Some(available)) if wanted.is_subset(&available) => Ok(()),
        _ => Err(Error::Invalid(format!(
            "Requested {what} are not available - requested {wanted}, available: {available}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_have_to_exist() {
        for (wanted, available, fits) in [
            ("", "0-1", true),
            ("0", "0-1", true),
            ("1, 0", "0-1", true),
            ("0-1", "0,1", true),
            ("0-2", "0-1", false),
            ("999", "0-1", false),
            ("1-0", "0-1", false),
            ("x", "0-1", false),
        ] {
            assert_eq!(check_set("CPUs", wanted, available).is_ok(), fits, "{wanted:?} of {available:?}");
        }
    }
}
