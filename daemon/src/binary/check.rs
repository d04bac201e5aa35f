//! Decides whether another binary can replace the one that runs. Pure.

use skep_api::{ApiError, BinaryVersion};

/// Checks the formats of a new binary. `cluster`: the wire version that all managers know; 0 on workers.
///
/// # Errors
/// Why the new binary can't replace the running one.
pub(super) fn compatible(new: &BinaryVersion, running: &BinaryVersion, cluster: u32) -> Result<(), ApiError> {
    if new.disk_version < running.disk_version {
        return Err(ApiError::bad_request(format!(
            "Skep {new} can't read the files of this node, which Skep {running} has written, so nothing was changed: install a \
             newer version"
        )));
    }
    match skep_plan::cluster::wire_version::refusal(cluster, new.wire_version) {
        Some(reason) => Err(ApiError::bad_request(format!("the binary was not replaced: {reason}"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_must_know_the_formats_of_the_node_and_its_cluster() {
        let binary = |wire_version, disk_version| BinaryVersion { wire_version, disk_version, ..Default::default() };
        for (new, running, cluster, is_compatible) in [
            (binary(1, 1), binary(1, 1), 1, true),
            (binary(2, 2), binary(1, 1), 1, true),
            (binary(1, 1), binary(2, 1), 1, true),
            (binary(1, 1), binary(2, 1), 2, false),
            (binary(2, 1), binary(2, 2), 2, false),
            (binary(0, 0), binary(1, 1), 0, false),
        ] {
            assert_eq!(
                compatible(&new, &running, cluster).is_ok(),
                is_compatible,
                "{new} after {running} in {cluster}"
            );
        }
    }
}
