//! When and how a volume is backed up.

use std::num::NonZeroUsize;

use super::{
    BACKUP_AFTER, BACKUP_ARCHIVE, BACKUP_BEFORE, BACKUP_CONTAINER, BACKUP_DUMP, BACKUP_ENV_FILE, BACKUP_EXCLUDE,
    BACKUP_KEEP, BACKUP_SCHEDULE, BACKUP_SUSPENDED, BACKUP_TARGET, BACKUP_TIME_ZONE, Error, Labels, Object, Timetable,
    check,
};

/// The beginning of the names of all labels about backups.
const PREFIX: &str = "skep.backup.";

/// How a volume is backed up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupPlan {
    /// The directory or `s3://` address of the repository.
    pub target: String,
    /// How many snapshots are kept; `None`: all.
    pub keep: Option<NonZeroUsize>,
    /// The command that runs in a container before the volume is read; may be empty.
    pub before: String,
    /// The command that runs in a container after the volume was read; may be empty.
    pub after: String,
    /// The command whose output is a tar archive that is stored instead of the volume's files; may be empty.
    pub archive: String,
    /// The command whose output is stored as an additional file; may be empty.
    pub dump: String,
    /// The container or service in which the commands run; empty: the only one that uses the volume.
    pub container: String,
    /// The commands run only in a container whose mount [states](Self::is_stated_by) them. That holds for labels
    /// without a target: a token can set these, and must not reach another container that uses its volume.
    pub is_confined: bool,
    /// The node's file with the repository's password and the credentials for its bucket.
    pub env_file: String,
    /// When backups start; `None`: only on request.
    pub schedule: Option<Timetable>,
}

impl Default for BackupPlan {
    fn default() -> Self {
        Self {
            target: String::new(),
            keep: None,
            before: String::new(),
            after: String::new(),
            archive: String::new(),
            dump: String::new(),
            container: String::new(),
            is_confined: false,
            env_file: BACKUP_ENV_FILE.default_value(),
            schedule: None,
        }
    }
}

impl BackupPlan {
    /// Parses the labels of a volume. `None`: they name no repository. An empty value counts as no label.
    ///
    /// # Errors
    /// A label about backups is unknown or invalid, or the plan is suspended. Defaults would hide that backups are not
    /// made as the user expects.
    pub fn parse(labels: &Labels) -> Result<Option<Self>, Error> {
        Ok(Some(Self::parse_any(labels)?).filter(|plan| !plan.target.is_empty()))
    }

    /// Like [`Self::parse`], but the target may be empty. The backups of the swarm need only the commands.
    ///
    /// # Errors
    /// See [`Self::parse`].
    pub fn parse_any(labels: &Labels) -> Result<Self, Error> {
        let own = labels.iter().filter(|(name, value)| name.starts_with(PREFIX) && !value.is_empty());
        let own: Labels = own.map(|(name, value)| (name.clone(), value.clone())).collect();
        check(Object::Volume, &own, &[])?;
        let target = BACKUP_TARGET.parse(&own)?.unwrap_or_default();
        if BACKUP_SUSPENDED.parse(&own)? {
            return Err(Error::Suspended);
        }
        let zone = BACKUP_TIME_ZONE.parse(&own)?;
        Ok(Self {
            is_confined: target.is_empty(),
            target,
            keep: BACKUP_KEEP.parse(&own)?,
            before: BACKUP_BEFORE.parse(&own)?.unwrap_or_default(),
            after: BACKUP_AFTER.parse(&own)?.unwrap_or_default(),
            archive: BACKUP_ARCHIVE.parse(&own)?.unwrap_or_default(),
            dump: BACKUP_DUMP.parse(&own)?.unwrap_or_default(),
            container: BACKUP_CONTAINER.parse(&own)?.unwrap_or_default(),
            env_file: BACKUP_ENV_FILE.parse(&own)?,
            schedule: BACKUP_SCHEDULE.parse(&own)?.map(|cron| Timetable { cron, zone }),
        })
    }

    /// Whether a backup runs something in a container.
    pub fn has_commands(&self) -> bool {
        self.commands().iter().any(|command| !command.is_empty())
    }

    /// Whether the labels of a mount have exactly the commands of this plan.
    pub fn is_stated_by(&self, labels: &Labels) -> bool {
        Self::parse_any(labels).is_ok_and(|stated| stated.commands() == self.commands())
    }

    fn commands(&self) -> [&String; 4] {
        [&self.before, &self.after, &self.archive, &self.dump]
    }

    /// Whether the labels of a volume name a repository, also if they are invalid or suspended.
    pub fn has_target(labels: &Labels) -> bool {
        BACKUP_TARGET.parse(labels).is_ok_and(|target| target.is_some_and(|target| !target.is_empty()))
    }

    /// Whether a volume keeps its plan when the labels of its mount change from `old` to `new`. Labels without a
    /// repository only say how to read the volume, so they don't end a schedule that `skep backup enable` has set.
    pub fn outlives_mount_labels(of_volume: &Labels, old: &Labels, new: &Labels) -> bool {
        Self::has_target(of_volume) && !Self::has_target(old) && !Self::has_target(new)
    }

    /// Whether the labels of a volume name this repository.
    pub fn is_target(labels: &Labels, target: &str) -> bool {
        let own = BACKUP_TARGET.read(labels).unwrap_or_default();
        !own.is_empty() && own.trim_end_matches('/') == target.trim_end_matches('/')
    }

    /// Whether the backups of the swarm leave out a volume with these labels.
    pub fn is_excluded(labels: &Labels) -> bool {
        BACKUP_EXCLUDE.parse(labels).unwrap_or(false)
    }

    /// Sets or removes the label for [`Self::is_excluded`].
    pub fn set_excluded(labels: &mut Labels, is_excluded: bool) {
        labels.remove(BACKUP_EXCLUDE.name);
        if is_excluded {
            BACKUP_EXCLUDE.set(labels, true);
        }
    }

    /// Those labels of a volume that are about backups, valid or not.
    pub fn labels(all: &Labels) -> Labels {
        let own = all.iter().filter(|(name, _)| name.starts_with(PREFIX));
        own.map(|(name, value)| (name.clone(), value.clone())).collect()
    }

    /// Replaces the labels about backups by those among `plan`.
    pub fn replace(labels: &mut Labels, plan: Labels) {
        labels.retain(|name, _| !name.starts_with(PREFIX));
        labels.extend(plan.into_iter().filter(|(name, _)| name.starts_with(PREFIX)));
    }

    /// Whether the labels of two volumes describe the same plan in the same words.
    pub fn is_same(a: &Labels, b: &Labels) -> bool {
        let of_plan = |label: &(&String, &String)| belongs_to_plan(label.0);
        a.iter().filter(of_plan).eq(b.iter().filter(of_plan))
    }

    /// Replaces the labels of a volume's plan by those of this plan. Defaults get no label.
    pub fn write(&self, labels: &mut Labels) {
        labels.retain(|name, _| !belongs_to_plan(name));
        let texts = [
            (BACKUP_TARGET, &self.target),
            (BACKUP_BEFORE, &self.before),
            (BACKUP_AFTER, &self.after),
            (BACKUP_ARCHIVE, &self.archive),
            (BACKUP_DUMP, &self.dump),
            (BACKUP_CONTAINER, &self.container),
        ];
        for (label, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
            label.set(labels, text);
        }
        if let Some(keep) = self.keep {
            BACKUP_KEEP.set(labels, keep);
        }
        if self.env_file != BACKUP_ENV_FILE.default_value() {
            BACKUP_ENV_FILE.set(labels, &self.env_file);
        }
        if let Some(Timetable { cron, zone }) = &self.schedule {
            BACKUP_SCHEDULE.set(labels, cron);
            if *zone != BACKUP_TIME_ZONE.default_value() {
                BACKUP_TIME_ZONE.set(labels, zone);
            }
        }
    }
}

/// `skep.backup.exclude` is about the backups of the swarm, and outlives the volume's own plan.
fn belongs_to_plan(label: &str) -> bool {
    label.starts_with(PREFIX) && label != BACKUP_EXCLUDE.name
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::labels::labels;

    #[test]
    fn a_volume_stays_excluded_when_its_plan_changes() {
        let excluded = labels(&[(BACKUP_EXCLUDE.name, "true")]);
        let mut written = labels(&[(BACKUP_EXCLUDE.name, "true"), (BACKUP_TARGET.name, "/backup")]);
        assert!(!BackupPlan::is_same(&written, &Labels::new()));
        BackupPlan::default().write(&mut written);
        assert_eq!(written, excluded);
        assert!(BackupPlan::is_same(&written, &Labels::new()));
    }

    #[test]
    fn labels_are_read_and_written() {
        assert_eq!(BackupPlan::parse(&labels(&[("a", "b"), ("skep.other", "x")])), Ok(None));
        let target = (BACKUP_TARGET.name, "/backup");
        let all = labels(&[
            ("a", "b"),
            target,
            (BACKUP_SCHEDULE.name, "0 3 * * *"),
            (BACKUP_TIME_ZONE.name, "Europe/Berlin"),
            (BACKUP_KEEP.name, "7"),
            (BACKUP_BEFORE.name, "pg_dump"),
        ]);
        let plan = BackupPlan::parse(&all).unwrap().unwrap();
        assert_eq!((plan.keep, plan.before.as_str()), (NonZeroUsize::new(7), "pg_dump"));
        let mut written = labels(&[("a", "b"), (BACKUP_AFTER.name, "old")]);
        plan.write(&mut written);
        assert_eq!(written, all);
        BackupPlan::default().write(&mut written);
        assert_eq!(written, labels(&[("a", "b")]));
        for (wrong, part) in [
            (&[(BACKUP_KEEP.name, "7")][..], "no effect without skep.backup.target"),
            (&[target, (BACKUP_KEEP.name, "x")], "use a number"),
            (&[target, (BACKUP_KEEP.name, "0")], "from 1 on"),
            (&[target, (BACKUP_SCHEDULE.name, "0 25 * * *")], "every day at 03:00"),
            (&[target, (BACKUP_SCHEDULE.name, "0 0 30 2 *")], "matches no date"),
            (&[target, (BACKUP_TIME_ZONE.name, "Berlin")], "use a name such as"),
            (&[target, (BACKUP_SUSPENDED.name, "true")], "schedule is paused"),
            (&[target, ("skep.backup.every", "1d")], "unknown label skep.backup.every"),
        ] {
            let error = BackupPlan::parse(&labels(wrong)).unwrap_err().to_string();
            assert!(error.contains(part), "{wrong:?}: {error}");
        }
    }
}
