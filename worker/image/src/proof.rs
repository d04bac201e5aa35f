//! Which content of the store counts for a transfer.
//!
//! Anybody can write a digest into a manifest. So a layer of the store becomes part of an image only if the image's
//! source has proven to possess it. The names in the store record that: an image gets a name in a repository only after
//! all of its layers were proven.

use std::collections::HashSet;

use crate::digest::Digest;
use crate::error::Result;
use crate::reference::{Reference, by_source};
use crate::store::Store;

/// The digest of a layer's blob, and its diff id. They count only together: a config can name any diff id for a blob.
pub type LayerDigests = (Digest, Digest);

/// The layers that a transfer may take from the store.
#[derive(Clone, Debug)]
pub enum Proven {
    /// The image was built or loaded in the swarm, so a node has had all of its layers.
    All,
    /// The source must send all others.
    Layers(HashSet<LayerDigests>),
}

impl Default for Proven {
    fn default() -> Self {
        Self::Layers(HashSet::new())
    }
}

impl Proven {
    pub(crate) fn has_layer(&self, blob: &Digest, diff_id: &Digest) -> bool {
        match self {
            Self::All => true,
            Self::Layers(layers) => layers.contains(&(blob.clone(), diff_id.clone())),
        }
    }

    pub(crate) fn has_blob(&self, blob: &Digest) -> bool {
        match self {
            Self::All => true,
            Self::Layers(layers) => layers.iter().any(|(proven, _)| proven == blob),
        }
    }
}

impl Store {
    /// The layers of the images with a name in a repository, or in a registry. `source` has the full form.
    pub fn layers_from(&self, source: &str) -> Result<HashSet<LayerDigests>> {
        let is_of_source = |name: &str| {
            name.starts_with(source)
                && Reference::parse(name).is_ok_and(|name| name.repository() == source || name.domain() == source)
        };
        let named = self.references()?.into_iter().filter(|(name, _)| is_of_source(name));
        let ids: HashSet<Digest> = named.map(|(_, id)| id).collect();
        let mut layers = HashSet::new();
        for record in ids.iter().filter_map(|id| self.record(id).ok()) {
            let pushed = record.compressed.iter().flat_map(|other| other.layers.iter().zip(&record.layers));
            let all = record.layers.iter().map(|layer| (&layer.blob, layer)).chain(pushed);
            layers.extend(all.map(|(blob, layer)| (blob.digest.clone(), layer.diff_id.clone())));
        }
        Ok(layers)
    }

    /// Gives an image the name `REPOSITORY@DIGEST`, unless the store finds one under it. Ignores other names.
    pub fn pin(&self, image: &str, pinned: &str) -> Result<()> {
        let name = Reference::parse(pinned)?;
        let Some(digest) = name.digest().filter(|_| self.resolve(by_source(pinned)).is_err()) else { return Ok(()) };
        let _lock = self.lock()?;
        let mut references = self.references()?;
        let (id, _) = self.find(image, &references)?;
        references.insert(name.pinned(digest.clone()).to_string(), id);
        self.write_references(&references)
    }
}
