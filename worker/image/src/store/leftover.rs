//! Marks the images that a node may remove by itself when nothing uses them: those that came for tasks, and builds that
//! have lost their last tag to another image. An image that a user pulls, loads, builds or tags loses the mark.
//!
//! The mark is removed before a name is stored and set afterwards, so a crash in between keeps the image.

use crate::digest::Digest;
use crate::error::Result;
use crate::store::{Record, References, Store, write_json};

impl Store {
    /// Keeps an image that a user has asked for. The caller must hold the lock.
    pub(crate) fn claim(&self, id: &Digest) -> Result<()> {
        match self.record(id) {
            Ok(record) if record.leftover => write_json(&self.record_path(id), &Record { leftover: false, ..record }),
            // The clean-up skips an image whose record is damaged.
            _ => Ok(()),
        }
    }

    /// Marks those of the images that have no tag any more and did not come from a registry. The caller must hold the
    /// lock.
    pub(crate) fn release(&self, replaced: impl IntoIterator<Item = Digest>, references: &References) {
        for id in replaced {
            let has_tag = references.iter().any(|(name, target)| *target == id && !name.contains('@'));
            if !has_tag
                && let Ok(record) = self.record(&id)
                && !record.in_registry
                && let Err(error) = write_json(&self.record_path(&id), &Record { leftover: true, ..record })
            {
                tracing::warn!(
                    image.id = %id, %error,
                    "failed to mark a replaced image for cleanup; remove it with \"docker image prune\""
                );
            }
        }
    }
}
