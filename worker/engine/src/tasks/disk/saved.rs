//! Passes the measurements to the next daemon. They are in the run directory, because the disk may be full.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use skep_common::file;

use super::rules::{FreeSpace, PerUnit, UnitUsage};

type SharesByStack = BTreeMap<String, PerUnit<UnitUsage>>;

/// The file with the latest measurement of each stack.
pub(super) struct SavedShares {
    path: PathBuf,
    content: SharesByStack,
    /// The measurements of an earlier daemon, for stacks that have had no task since.
    inherited: SharesByStack,
}

impl SavedShares {
    pub(super) fn load(run_dir: &Path) -> Self {
        let path = run_dir.join("disk-shares");
        let bytes = std::fs::read(&path).unwrap_or_default();
        let content: SharesByStack = serde_json::from_slice(&bytes).unwrap_or_default();
        Self { path, inherited: content.clone(), content }
    }

    /// Returns an earlier daemon's measurement of a stack, once.
    pub(super) fn take(&mut self, stack: &str) -> Option<PerUnit<UnitUsage>> {
        self.inherited.remove(stack)
    }

    /// Writes the file if its content changes.
    pub(super) fn save(
        &mut self,
        current: impl Iterator<Item = (String, PerUnit<UnitUsage>)>,
        space: PerUnit<FreeSpace>,
    ) {
        // The whole reserve is free, so no stack has a part of it.
        if space.into_iter().all(|space| space.percent() >= 100) {
            self.inherited.clear();
        }
        let mut content = self.inherited.clone();
        content.extend(current);
        if content != self.content {
            if let Err(error) = file::replace(&self.path, &serde_json::to_vec(&content).unwrap_or_default()) {
                tracing::warn!(file = %self.path.display(), %error, "the disk usage of stacks can't be saved");
            }
            self.content = content;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_share_outlasts_daemons_until_the_reserve_is_free() {
        let root = tempfile::tempdir().unwrap();
        let (restart, space) = (|| SavedShares::load(root.path()), |free| FreeSpace::of([free; 3], [1000; 3]));
        let shares = space(100).map(|space| UnitUsage::after(Some(UnitUsage::default()), space, 200));
        restart().save(std::iter::once(("shop".to_owned(), shares)), space(100));
        for (free, expected) in [(100, Some(shares)), (900, None)] {
            restart().save(std::iter::empty(), space(free));
            assert_eq!(restart().take("shop"), expected);
        }
    }
}
