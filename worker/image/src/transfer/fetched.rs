//! Installs an image from a registry or another node. A layer is unpacked as soon as it and the layers below it are
//! received, while others are still transferred.

use std::cell::OnceCell;
use std::collections::HashMap;

use crate::config::ConfigFile;
use crate::digest::{Digest, chain_ids};
use crate::error::{Error, Result};
use crate::limits::{LimitExceeded, Limits};
use crate::load::{Candidate, LayerBlob, Origin, Source, parse};
use crate::manifest::{Descriptor, Index, Manifest};
use crate::proof::{LayerDigests, Proven};
use crate::reference::Reference;
use crate::store::blob;
use crate::store::{Loaded, Store};

/// The documents of an image, with its new names.
#[derive(Clone, Debug)]
pub struct Fetched {
    /// The original indexes that refer to the manifest, with their media types; the outermost first.
    pub indexes: Vec<(Vec<u8>, String)>,
    /// The original manifest.
    pub manifest: Vec<u8>,
    /// Its media type.
    pub manifest_type: String,
    /// The original config.
    pub config: Vec<u8>,
    /// Names with a tag.
    pub references: Vec<Reference>,
    /// Names with a digest: that of the manifest, and those of the indexes.
    pub pinned: Vec<Reference>,
    /// Whether a registry has it.
    pub in_registry: bool,
    /// The node gets it for a task, and not for a user. It may then remove the image when nothing uses it any more.
    pub for_task: bool,
    /// The layers that the source need not send if the store has them.
    pub proven: Proven,
}

impl Fetched {
    /// The repository that has to prove the layers; empty: none. Only its transfers share their downloads.
    #[must_use]
    pub fn source(&self) -> String {
        match self.proven {
            Proven::All => String::new(),
            Proven::Layers(_) => {
                self.pinned.first().map_or_else(|| Digest::of(&self.manifest).to_string(), Reference::repository)
            }
        }
    }

    /// What the documents say about each layer, base first.
    pub fn layer_digests(&self, limits: &Limits) -> Result<Vec<LayerDigests>> {
        let config: ConfigFile = parse(&self.config, "config of an image")?;
        Ok(self.layers(limits)?.into_iter().map(|layer| layer.digest).zip(config.rootfs.diff_ids).collect())
    }

    /// Whether the first document has this digest, and each document contains the digest of the next one. Then the
    /// sender can't have replaced the image by another one.
    #[must_use]
    pub fn is_named_by(&self, digest: &Digest) -> bool {
        let mut expected = vec![digest.clone()];
        for (index, _) in &self.indexes {
            let Ok(read) = serde_json::from_slice::<Index>(index) else { return false };
            if !expected.contains(&Digest::of(index)) {
                return false;
            }
            expected = read.manifests.into_iter().map(|manifest| manifest.digest).collect();
        }
        expected.contains(&Digest::of(&self.manifest))
    }

    /// The descriptors of the layers, base first. Verifies that the documents are consistent.
    pub fn layers(&self, limits: &Limits) -> Result<Vec<Descriptor>> {
        let manifest: Manifest = parse(&self.manifest, "manifest")?;
        let config: ConfigFile = parse(&self.config, "config of an image")?;
        let (actual, expected) = (Digest::of(&self.config), manifest.config.digest);
        if actual != expected {
            return Err(Error::DigestMismatch { what: "the config".to_owned(), expected, actual });
        }
        LimitExceeded::check("layers of an image", manifest.layers.len() as u64, limits.layers as u64)?;
        if config.rootfs.diff_ids.len() != manifest.layers.len() {
            let (present, stated) = (manifest.layers.len(), config.rootfs.diff_ids.len());
            return Err(Error::Invalid(format!("the manifest has {present} layers, the config lists {stated}")));
        }
        Ok(manifest.layers)
    }
}

impl Store {
    /// For each layer: whether it is proven, and the store has both the unpacked layer and its blob.
    pub fn present(&self, image: &Fetched, limits: &Limits) -> Result<Vec<bool>> {
        let layers = image.layers(limits)?;
        let config: ConfigFile = parse(&image.config, "config of an image")?;
        let chain = chain_ids(&config.rootfs.diff_ids);
        let present = layers.iter().zip(&config.rootfs.diff_ids).zip(chain).map(|((layer, diff_id), chain_id)| {
            Ok(image.proven.has_layer(&layer.digest, diff_id)
                && self.blobs.contains(&layer.digest)
                && self.layer_file(&chain_id)?.is_some())
        });
        present.collect()
    }

    /// Installs the image. Blocks until `source` has provided all missing layers. If it fails, the store is not
    /// changed.
    pub fn install_fetched(&self, image: &Fetched, source: &mut dyn Source, limits: &Limits) -> Result<Loaded> {
        let layers = image.layers(limits)?;
        let mut staging = self.stage()?;
        let manifest = blob::stage(image.manifest.as_slice(), staging.fresh())?;
        let config = blob::stage(image.config.as_slice(), staging.fresh())?;
        let mut origin = Origin {
            pinned: image.pinned.clone(),
            in_registry: image.in_registry,
            for_task: image.for_task,
            proven: image.proven.clone(),
            source: image.source(),
            indexes: Vec::new(),
        };
        for (index, media_type) in &image.indexes {
            origin.indexes.push((blob::stage(index.as_slice(), staging.fresh())?, media_type.clone()));
        }
        let document: Manifest = parse(&image.manifest, "manifest")?;
        let candidate = Candidate {
            config,
            config_type: document.config.media_type,
            manifest,
            manifest_type: image.manifest_type.clone(),
            layers: layers.into_iter().map(|descriptor| LayerBlob { descriptor, staged: OnceCell::new() }).collect(),
            references: image.references.clone(),
            digests: Vec::new(),
            origin,
        };
        let mut loaded = self.install(vec![candidate], &mut staging, limits, HashMap::new(), Some(source))?;
        for layer in image.layers(limits)? {
            self.forget_download(&image.source(), &layer.digest);
        }
        loaded.pop().ok_or_else(|| Error::Invalid("no image was created from the manifest".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;
    use crate::manifest::OCI_MANIFEST;

    fn index_of(document: &[u8]) -> Vec<u8> {
        let descriptor = Descriptor::new(OCI_MANIFEST, Digest::of(document), document.len() as u64);
        serde_json::to_vec(&Index::new(vec![descriptor])).unwrap()
    }

    fn fetched(indexes: Vec<Vec<u8>>, manifest: &[u8]) -> Fetched {
        Fetched {
            indexes: indexes.into_iter().map(|index| (index, String::new())).collect(),
            manifest: manifest.to_vec(),
            manifest_type: String::new(),
            config: Vec::new(),
            references: Vec::new(),
            pinned: Vec::new(),
            in_registry: false,
            for_task: false,
            proven: Proven::default(),
        }
    }

    #[test]
    fn each_document_must_contain_the_digest_of_the_next() {
        let (manifest, other) = (b"manifest".as_slice(), b"other".as_slice());
        let index = index_of(manifest);
        let outer = index_of(&index);
        for (indexes, manifest, digest, expected) in [
            (vec![], manifest, Digest::of(manifest), true),
            (vec![], other, Digest::of(manifest), false),
            (vec![index.clone()], manifest, Digest::of(&index), true),
            (vec![index.clone()], other, Digest::of(&index), false),
            (vec![index.clone()], manifest, Digest::of(manifest), false),
            (vec![outer.clone(), index.clone()], manifest, Digest::of(&outer), true),
            (vec![outer.clone()], manifest, Digest::of(&outer), false),
            (vec![b"no JSON".to_vec()], manifest, Digest::of(b"no JSON"), false),
        ] {
            let count = indexes.len();
            assert_eq!(fetched(indexes, manifest).is_named_by(&digest), expected, "{count} indexes");
        }
    }

    proptest! {
        #[test]
        fn any_documents_are_accepted_or_refused(manifest in "\\PC{0,80}", layers in 0..3_usize, config in "[\\[{\":}\\]a-z0-9]{0,40}") {
            let digest = Digest::of(config.as_bytes());
            let layer = format!("{{\"digest\":\"{digest}\",\"size\":1}}");
            let whole = format!("{{\"schemaVersion\":2,\"config\":{layer},\"layers\":[{}]}}", vec![layer.as_str(); layers].join(","));
            for manifest in [manifest, whole] {
                let mut image = fetched(Vec::new(), manifest.as_bytes());
                image.config = config.clone().into_bytes();
                let _ = image.layers(&Limits::default());
            }
        }
    }
}
