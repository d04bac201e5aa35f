//! Decides whether another program can replace the one that runs. Pure.

use skep_api::{ApiError, ProgramVersion};

/// Checks the formats of a new program. `cluster`: the wire version that all managers know; 0 on workers.
///
/// # Errors
/// Why the new program can't replace the running one.
pub(super) fn compatible(new: &ProgramVersion, running: &ProgramVersion, cluster: u32) -> Result<(), ApiError> {
    if new.disk_version < running.disk_version {
        return Err(ApiError::bad_request(format!(
            "Skep {new} can't read the files of this node, which Skep {running} has written, so nothing was changed: install a \
             newer version"
        )));
    }
    match skep_plan::cluster::wire_version::refusal(cluster, new.wire_version) {
        Some(reason) => Err(ApiError::bad_request(format!("nothing was changed: {reason}"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_must_know_the_formats_of_the_node_and_its_cluster() {
        let program = |wire_version, disk_version| ProgramVersion { wire_version, disk_version, ..Default::default() };
        for (new, running, cluster, is_compatible) in [
            (program(1, 1), program(1, 1), 1, true),
            (program(2, 2), program(1, 1), 1, true),
            (program(1, 1), program(2, 1), 1, true),
            (program(1, 1), program(2, 1), 2, false),
            (program(2, 1), program(2, 2), 2, false),
            (program(0, 0), program(1, 1), 0, false),
        ] {
            assert_eq!(
                compatible(&new, &running, cluster).is_ok(),
                is_compatible,
                "{new} after {running} in {cluster}"
            );
        }
    }
}
