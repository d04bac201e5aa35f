//! The disk usage of images by layer. Images can share layers, so the sum of their sizes can be larger than the disk
//! usage.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::SystemTime;

use crate::digest::Digest;
use crate::error::{Error, Result};
use crate::store::{LayerRecord, Record, References, Store, familiar};

/// An unpacked layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    /// Digest of the layer and all layers below it.
    pub chain_id: String,
    /// Bytes on disk.
    pub size: u64,
}

/// When an image was last needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageUse {
    /// Digest of its configuration.
    pub id: String,
    /// Bytes on disk, including layers that it shares.
    pub size: u64,
    /// The time of the last [`Store::use_image`], or of its creation.
    pub used: SystemTime,
    /// The image came for a task or was replaced by a newer build, and no user has asked for it since.
    pub leftover: bool,
    /// The digests by which a service can refer to it, and its names with a tag.
    pub references: Vec<String>,
}

impl Store {
    /// The last use of each image.
    pub fn last_used(&self) -> Result<Vec<ImageUse>> {
        let (mut images, names) = (Vec::new(), self.references()?);
        for id in self.ids()? {
            let used = fs::metadata(self.record_path(&id)).and_then(|metadata| metadata.modified());
            if let (Ok(record), Ok(used)) = (self.record(&id), used) {
                let references = references_of(&record, &names);
                images.push(ImageUse {
                    id: id.to_string(),
                    size: record.size,
                    used,
                    leftover: record.leftover,
                    references,
                });
            }
        }
        Ok(images)
    }

    /// Stores the current time as the last use of an image. Called when a container is created.
    pub fn use_image(&self, id: &str) {
        let Ok(id) = Digest::parse(id) else { return };
        let touched = fs::File::open(self.record_path(&id)).and_then(|file| file.set_modified(SystemTime::now()));
        if let Err(error) = touched {
            tracing::debug!(image.id = %id, %error, "the time of the last use was not stored");
        }
    }

    /// The layers of each image by image id, the base first. An image whose record can't be read is left out.
    pub fn layers_by_image(&self) -> Result<BTreeMap<String, Vec<Layer>>> {
        let mut sizes = BTreeMap::new();
        let mut size = |layer: &LayerRecord| {
            let chain_id = layer.chain_id.to_string();
            let size = *sizes.entry(chain_id.clone()).or_insert_with(|| {
                let file = self.layer_file(&layer.chain_id).ok().flatten();
                file.map_or(0, |file| file.size)
            });
            Layer { chain_id, size }
        };
        let mut images = BTreeMap::new();
        for id in self.ids()? {
            match self.record(&id) {
                Ok(record) => drop(images.insert(id.to_string(), record.layers.iter().map(&mut size).collect())),
                // Removed in the meantime.
                Err(Error::NotFound(_)) => {}
                Err(error) => tracing::warn!(
                    image.id = %id, %error,
                    "failed to read an image; it is omitted from the disk usage"
                ),
            }
        }
        Ok(images)
    }
}

fn references_of(record: &Record, names: &References) -> Vec<String> {
    let compressed = record.compressed.iter().map(|other| &other.manifest);
    let documents = record.indexes.iter().chain([&record.manifest, &record.config]).chain(compressed);
    let own = names.iter().filter(|(_, id)| **id == record.id);
    let own = own.map(|(name, _)| name.split_once('@').map_or_else(|| familiar(name), |(_, digest)| digest.to_owned()));
    let references: BTreeSet<String> = documents.map(|document| document.digest.to_string()).chain(own).collect();
    references.into_iter().collect()
}
