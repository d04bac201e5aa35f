//! The last backup of a volume in `skep volume ls`.

use skep_model::volume::BackupStatus;

use crate::ui::human;
use crate::ui::style::Tone;

/// In the list of volumes: there is no good backup.
const NEVER: &str = "never";
/// In the list of volumes: the last backup has failed.
const THEN_FAILED: &str = ", then failed";

/// The age of the last good backup of a volume, for `skep volume ls`.
pub(super) fn summary(status: &BackupStatus) -> String {
    let has_failed = status.runs.last().is_some_and(|run| run.snapshot.is_empty()) || status.error.is_some();
    age(status.last_good.as_ref().map(|run| run.time.as_str()), has_failed)
}

/// A [`summary`] from the time of the last good backup.
pub(super) fn age(last_good: Option<&str>, has_failed: bool) -> String {
    let age = last_good.map_or_else(|| NEVER.to_owned(), human::ago);
    if has_failed { age + THEN_FAILED } else { age }
}

/// The colour of a [`summary`].
pub(super) fn summary_tone(summary: &str) -> Tone {
    match summary {
        NEVER => Tone::Warning,
        _ if summary.ends_with(THEN_FAILED) => Tone::Bad,
        _ => Tone::Good,
    }
}
