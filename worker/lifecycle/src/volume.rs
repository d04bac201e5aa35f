//! What a node decides about the data of tasks: whether one may start on a volume, how the volume's data version
//! advances, and which anonymous volumes outlive their tasks.
//!
//! Managers remember the newest data version that the node has reported, and return it in their claim. A disk that was
//! reset has an older one, and a volume that was created again has another identity.

use std::time::Duration;

use skep_proto::v1::{DataVersion, VolumeClaim};

/// How often the generation of a volume in use rises. Each step costs two log entries for a node; a reset that loses
/// less time may go unnoticed.
pub const DATA_VERSION_INTERVAL: Duration = Duration::from_secs(60);
/// How long an anonymous volume with data outlives its task. It covers a weekend and some holidays.
pub const KEEP_ANONYMOUS: Duration = Duration::from_hours(7 * 24);
/// The most such volumes of one service on a node, so that a crash loop does not fill the disk.
const MAX_ANONYMOUS: usize = 5;

/// What has happened to a volume since its data version was last considered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeUse {
    /// Nothing, but its claim may have changed.
    Idle,
    /// A container starts with it, or has ended.
    StartOrEnd,
    /// A container has had it for [`DATA_VERSION_INTERVAL`].
    Continued,
}

/// Whether a task may start on an existing volume with this data version.
pub fn admits(claim: &VolumeClaim, own: Option<DataVersion>) -> bool {
    own.zip(claim.data_version).is_none_or(|(own, expected)| own.satisfies(expected))
}

/// Whether a volume that does not exist may be created for a container. `was_removed`: by a user.
pub fn may_create(claim: &VolumeClaim, was_removed: bool) -> bool {
    !claim.has_data || was_removed
}

/// The data version of a new, empty volume. `identity` is random.
pub fn first_data_version(identity: u64) -> DataVersion {
    DataVersion { identity, epoch: 0, generation: 1 }
}

/// The data version of a volume into which a user has restored a backup. Tasks may start on it.
pub fn restored_data_version(claim: &VolumeClaim, own: Option<DataVersion>) -> Option<DataVersion> {
    own.filter(|_| claim.data_version.is_some() && admits(claim, own))
}

/// The data version to store, and then to report. The claim must come from a manager: one from the disk is reset with
/// it. `identity` is random, and used for a volume that has none.
pub fn next_data_version(
    claim: &VolumeClaim,
    own: Option<DataVersion>,
    used: VolumeUse,
    identity: u64,
) -> Option<DataVersion> {
    let after = |data_version: DataVersion| DataVersion {
        generation: data_version.generation.saturating_add(1),
        ..data_version
    };
    if claim.superseded {
        return own.map(|own| DataVersion { generation: 0, ..own });
    }
    // Old data must never catch up with the expected generation.
    if !claim.has_data || !admits(claim, own) {
        return own;
    }
    let Some(own) = own.filter(|own| claim.data_version.is_none_or(|expected| own.continues(expected))) else {
        return Some(claim.data_version.map_or(first_data_version(identity), after));
    };
    let advances = match used {
        VolumeUse::Idle => false,
        VolumeUse::StartOrEnd => true,
        // A machine that was reset with its memory has an old claim until it reaches a manager.
        VolumeUse::Continued => !claim.untimed && claim.data_version.is_none_or(|expected| expected == own),
    };
    Some(if advances || own.generation == 0 { after(own) } else { own })
}

/// Whether an anonymous volume with data stays without its container. `age`: since the end of its task. `older`: the
/// number of such volumes that its service has left on this node before.
pub fn keeps_anonymous(age: Duration, older: usize) -> bool {
    age < KEEP_ANONYMOUS && older < MAX_ANONYMOUS
}

#[cfg(test)]
mod tests {
    use VolumeUse::{Continued, Idle, StartOrEnd};

    use super::*;

    #[test]
    fn only_the_expected_or_chosen_data_is_admitted_and_advances() {
        let data_version = |(identity, epoch, generation)| DataVersion { identity, epoch, generation };
        for (what, expected, own, used, is_admitted, next) in [
            ("at rest", (1, 0, 5), Some((1, 0, 5)), Idle, true, (1, 0, 5)),
            ("in use", (1, 0, 5), Some((1, 0, 5)), Continued, true, (1, 0, 6)),
            ("without a manager", (1, 0, 5), Some((1, 0, 6)), Continued, true, (1, 0, 6)),
            ("a restored swarm", (1, 0, 5), Some((1, 3, 2)), StartOrEnd, true, (1, 3, 3)),
            ("a reset disk", (1, 0, 5), Some((1, 0, 4)), StartOrEnd, false, (1, 0, 4)),
            ("created again", (1, 0, 1), Some((2, 0, 1)), StartOrEnd, false, (2, 0, 1)),
            ("superseded", (1, 0, 1), Some((1, 0, 0)), Idle, false, (1, 0, 0)),
            ("adopted", (1, 7, 0), Some((2, 0, 9)), Idle, true, (1, 7, 1)),
            ("a restored backup", (1, 0, 5), None, Idle, true, (1, 0, 6)),
        ] {
            let claim =
                VolumeClaim { has_data: true, data_version: Some(data_version(expected)), ..VolumeClaim::default() };
            assert_eq!(admits(&claim, own.map(data_version)), is_admitted, "{what}");
            assert_eq!(next_data_version(&claim, own.map(data_version), used, 9), Some(data_version(next)), "{what}");
            let untimed = next_data_version(&VolumeClaim { untimed: true, ..claim }, own.map(data_version), used, 9);
            assert_eq!(untimed, if used == Continued { own } else { Some(next) }.map(data_version), "{what}");
        }
    }
}
