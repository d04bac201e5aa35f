//! The rule for the volumes that a node reports.

use std::collections::BTreeMap;

use skep_common::labels::BackupPlan;
use skep_common::text;
use skep_proto::time::UnixTime;
use skep_proto::v1::{NodeVolumes, OwnBackup, VolumeFacts};

/// The most volumes of one node, as in its engine.
const MAX_VOLUMES: usize = 10_000;
/// Size limit for all names and labels of a report, in bytes. A node keeps below it by itself.
const MAX_BYTES: usize = 400 << 10;
/// The longest name of a volume, in bytes.
const MAX_NAME: usize = 255;
/// The most characters of a repository.
const MAX_TARGET_CHARS: usize = 2048;
/// The largest size in bytes. Clients add up those of many volumes.
const MAX_SIZE: u64 = 1 << 56;

/// Leaves out what is invalid or too much. The report is partial then, so that no volume counts as missing because of
/// that.
pub(super) fn volumes(report: NodeVolumes, now: UnixTime) -> NodeVolumes {
    let NodeVolumes {
        present,
        mut removed,
        mut partial,
        retained,
        mut retained_versions,
        left,
        mut incomplete,
        free_bytes,
        restored: _,
    } = report;
    let mut bytes = 0;
    let mut fits = |more: usize| {
        bytes += more;
        bytes <= MAX_BYTES
    };
    removed.truncate(MAX_VOLUMES);
    removed.retain(|name| is_name(name) && fits(name.len()));
    let retained = retained.into_iter().take(MAX_VOLUMES);
    let retained = retained.filter(|(name, _)| is_name(name) && fits(name.len()));
    let retained: BTreeMap<_, _> = retained.map(|(name, at_ns)| (name, past(at_ns, now))).collect();
    // The catalogue decides how far a version is believed.
    retained_versions.retain(|name, _| retained.contains_key(name) && fits(name.len()));
    let left = left.into_iter().take(MAX_VOLUMES);
    let left = left.filter(|(name, service)| is_name(name) && is_name(service) && fits(name.len() + service.len()));
    let left = left.collect();
    incomplete.truncate(MAX_VOLUMES);
    incomplete.retain(|name| is_name(name) && fits(name.len()));
    let count = present.len();
    let checked = present.into_iter().take(MAX_VOLUMES).filter_map(|(name, facts)| {
        let VolumeFacts {
            size_bytes,
            changed_ns,
            shared,
            backup_labels,
            backup_ns,
            backup_failed,
            created_ns,
            stack,
            is_plain,
            data_version,
            subvolume,
            backup_attempt_ns,
            own_backup,
        } = facts;
        // `volumes::backups` decides whether the next node of the volume runs this plan.
        let backup_labels = BackupPlan::labels(&backup_labels);
        let own_backup = own_backup.map(|OwnBackup { target, started_ns, version }| OwnBackup {
            target: text::line(&target, MAX_TARGET_CHARS),
            started_ns: past(started_ns, now),
            version,
        });
        let size = name.len()
            + own_backup.as_ref().map_or(0, |backup| backup.target.len())
            + stack.len()
            + subvolume.len()
            + backup_labels.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
        let facts = VolumeFacts {
            size_bytes: size_bytes.map(|size| size.min(MAX_SIZE)),
            changed_ns: past(changed_ns, now),
            shared,
            backup_labels,
            backup_ns: past(backup_ns, now),
            backup_failed,
            created_ns: past(created_ns, now),
            stack,
            is_plain,
            data_version,
            subvolume,
            backup_attempt_ns: backup_attempt_ns.map(|at_ns| past(at_ns, now)),
            own_backup,
        };
        (is_name(&name) && fits(size)).then_some((name, facts))
    });
    let present: BTreeMap<_, _> = checked.collect();
    partial |= present.len() < count;
    NodeVolumes {
        present,
        removed,
        partial,
        retained,
        retained_versions,
        left,
        incomplete,
        free_bytes,
        restored: false,
    }
}

/// Leaves out what managers of an earlier version can't store.
pub(super) fn without_catalogue(mut report: NodeVolumes) -> NodeVolumes {
    report.retained_versions.clear();
    for facts in report.present.values_mut() {
        (facts.backup_attempt_ns, facts.own_backup) = (None, None);
    }
    report
}

/// A time in the far future becomes unknown. It is not replaced by `now`, which would differ with each report.
pub(super) fn past(ns: i64, now: UnixTime) -> i64 {
    let latest = now + std::time::Duration::from_secs(24 * 3600);
    if (0..=latest.as_ns()).contains(&ns) { ns } else { 0 }
}

/// Names have no colon, so a node can't name the object of a directory or of a service's copy.
fn is_name(name: &str) -> bool {
    name.len() <= MAX_NAME
        && name.starts_with(|character: char| character.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_volumes_are_left_out() {
        let labels = |name: &str, length| VolumeFacts {
            backup_labels: [(name.to_owned(), "x".repeat(length))].into(),
            ..VolumeFacts::default()
        };
        let extreme = VolumeFacts {
            size_bytes: Some(u64::MAX),
            changed_ns: i64::MAX,
            backup_ns: -1,
            created_ns: i64::MIN,
            ..labels("skep.volume.shared", 4)
        };
        let present = [
            ("data", extreme),
            ("db:/srv", labels("a", 1)),
            ("e\x1b[2J", labels("a", 1)),
            ("large", labels("skep.backup.before", 1 << 20)),
        ];
        let present = present.into_iter().map(|(name, facts)| (name.to_owned(), facts)).collect();
        let retained = ["data", "moved", "a b"].map(|name| (name.to_owned(), i64::MAX)).into();
        let left = [("a".to_owned(), "e\x1b[2J".to_owned())].into();
        let checked = volumes(
            NodeVolumes {
                present,
                removed: vec!["old".into(), "a/b".into()],
                retained,
                left,
                incomplete: vec!["a/b".into()],
                ..NodeVolumes::default()
            },
            UnixTime::EPOCH,
        );
        let present =
            [("data".to_owned(), VolumeFacts { size_bytes: Some(MAX_SIZE), ..VolumeFacts::default() })].into();
        let retained = [("data".to_owned(), 0), ("moved".to_owned(), 0)].into();
        assert_eq!(
            checked,
            NodeVolumes { present, removed: vec!["old".into()], partial: true, retained, ..NodeVolumes::default() }
        );
    }
}
