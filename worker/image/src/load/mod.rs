//! Loads archives of `docker save`, `skopeo`, `buildx` and of this store. They can be compressed.
//!
//! Selects the images for this machine's platform and makes them visible in one step. Before that, the digest of every
//! document and layer is verified.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;

use crate::codec::{Compression, Hashing, Metered, decompress};
use crate::config::ConfigFile;
use crate::digest::{Digest, chain_ids};
use crate::error::{Error, Result, io_at};
use crate::limits::{LimitExceeded, LimitedCount, Limits};
use crate::manifest::{Descriptor, Manifest, OCI_CONFIG, OCI_MANIFEST, layer_media_type};
use crate::parallel;
use crate::reference::Reference;
use crate::store::blob::{self, Staged};
use crate::store::staging::{Staging, sync_parent};
use crate::store::{LAYER_FILE, LayerFile, LayerRecord, Loaded, References, Store, damaged, write_json};
use crate::unpack::{Budgets, unpack};

mod bundle;
mod contents;

use crate::proof::Proven;
use bundle::Bundle;

/// How often a load is repeated because existing layers were removed in the meantime.
const ATTEMPTS: usize = 5;
/// Maximum number of indexes that are kept for an image from one repository.
const MAX_INDEXES: usize = 8;

/// An image in a staging directory. Its documents are verified, its layers are not.
pub(crate) struct Candidate {
    pub(crate) config: Staged,
    pub(crate) config_type: String,
    pub(crate) manifest: Staged,
    pub(crate) manifest_type: String,
    /// Base first.
    pub(crate) layers: Vec<LayerBlob>,
    pub(crate) references: Vec<Reference>,
    /// Digests by which a registry can know the image: those of its manifest and of its indexes.
    pub(crate) digests: Vec<Digest>,
    pub(crate) origin: Origin,
}

impl Candidate {
    /// An image that came without a manifest, and gets a new one.
    pub(crate) fn of_blobs(
        config: Staged,
        layers: Vec<Staged>,
        references: Vec<Reference>,
        staging: &mut Staging,
    ) -> Result<Self> {
        let layer = |blob: Staged| LayerBlob::here(&layer_media_type(blob.compression), blob);
        let layers: Vec<LayerBlob> = layers.into_iter().map(layer).collect();
        let descriptors = layers.iter().map(|layer| layer.descriptor.clone()).collect();
        let manifest = stage_document(staging, &Manifest::new(config.descriptor(OCI_CONFIG), descriptors))?;
        let (digests, origin) = (vec![manifest.digest.clone()], Origin::default());
        let (config_type, manifest_type) = (OCI_CONFIG.to_owned(), OCI_MANIFEST.to_owned());
        Ok(Self { config, config_type, manifest, manifest_type, layers, references, digests, origin })
    }
}

/// Where an image comes from. Empty for an image in an archive.
#[derive(Default)]
pub(crate) struct Origin {
    /// Indexes that refer to the manifest, with their media types.
    pub(crate) indexes: Vec<(Staged, String)>,
    /// Names with a digest.
    pub(crate) pinned: Vec<Reference>,
    /// Whether a registry has it.
    pub(crate) in_registry: bool,
    /// The node gets it for a task, and not for a user.
    pub(crate) for_task: bool,
    pub(crate) proven: Proven,
    /// See [`crate::Fetched::source`].
    pub(crate) source: String,
}

impl Origin {
    fn descriptors(&self) -> impl Iterator<Item = Descriptor> {
        self.indexes.iter().map(|(index, kind)| index.descriptor(kind))
    }
}

/// The blob of a layer. It can still be in transfer.
pub(crate) struct LayerBlob {
    pub(crate) descriptor: Descriptor,
    pub(crate) staged: OnceCell<Staged>,
}

impl LayerBlob {
    fn here(media_type: &str, staged: Staged) -> Self {
        Self { descriptor: staged.descriptor(media_type), staged: staged.into() }
    }
}

/// Provides missing layers.
pub trait Source {
    /// Waits until the blob was downloaded with [`Store::download`].
    fn wait(&mut self, digest: &Digest) -> Result<()>;
    /// Called when the layer is unpacked, also if it was unpacked before.
    fn unpacked(&mut self, digest: &Digest);
}

impl Store {
    /// Loads all images of an archive: the output of `docker save`, or a tar of an OCI layout. Of a multi-platform
    /// image, the one for this machine is loaded.
    ///
    /// If it fails, the store is not changed.
    pub fn load(&self, archive: impl Read, limits: &Limits) -> Result<Vec<Loaded>> {
        let mut staging = self.stage()?;
        let bundle = Bundle::from_tar(archive, &mut staging, limits)?;
        let candidates = contents::candidates(&bundle, &mut staging, limits)?;
        self.install(candidates, &mut staging, limits, HashMap::new(), None)
    }

    /// Loads all images of an OCI layout in a directory.
    pub fn load_dir(&self, oci_layout: &Path, limits: &Limits) -> Result<Vec<Loaded>> {
        let mut staging = self.stage()?;
        let bundle = Bundle::from_dir(oci_layout, &mut staging, limits)?;
        let candidates = contents::candidates(&bundle, &mut staging, limits)?;
        self.install(candidates, &mut staging, limits, HashMap::new(), None)
    }

    /// Verifies and unpacks layers, then makes the images visible. `unpacked`: staged layers by chain id.
    /// `source`: provides the layers that are not staged.
    pub(crate) fn install(
        &self,
        candidates: Vec<Candidate>,
        staging: &mut Staging,
        limits: &Limits,
        unpacked: HashMap<Digest, PathBuf>,
        source: Option<&mut dyn Source>,
    ) -> Result<Vec<Loaded>> {
        let mut installer = Installer {
            store: self,
            staging,
            limits,
            budgets: Budgets::new(limits),
            raw: LimitedCount::new("bytes of all layers", raw_limit(limits)),
            unpacked,
            source,
        };
        let images = candidates.into_iter().map(|candidate| installer.plan(candidate)).collect::<Result<Vec<_>>>()?;
        for _ in 0..ATTEMPTS {
            for image in &images {
                installer.unpack_missing(image)?;
            }
            self.sync()?;
            let _lock = self.lock()?;
            if installer.complete(&images)? {
                return installer.commit(images);
            }
        }
        let why = "layers are being removed at the same time; try again".to_owned();
        Err(Error::Conflict { name: "the loaded image".to_owned(), why })
    }
}

/// Stages an uncompressed tar as the blob of a base layer, and unpacks it meanwhile. Returns the blob and the layer's
/// directory.
pub(crate) fn stage_base_layer(tar: impl Read, staging: &mut Staging, limits: &Limits) -> Result<(Staged, PathBuf)> {
    let (path, dir) = (staging.fresh(), staging.fresh());
    let (target, mut budgets) = (new_layer(&dir)?, Budgets::new(limits));
    let unpack_from = |content: &mut dyn Read| {
        let tar = Metered { inner: content, budget: &mut LimitedCount::new("bytes of all layers", raw_limit(limits)) };
        // Without a given digest, only the end-of-archive mark shows that the tar is complete.
        unpack(tar, true, target, Vec::new(), limits, &mut budgets)
    };
    let (blob, unpacked) =
        parallel::teed(tar, |content| blob::stage(content, path), unpack_from).map_err(Error::reading)?;
    let blob = blob?;
    unpacked.map_err(|error| Error::layer("of the archive", error))?;
    let file = LayerFile { chain_id: blob.digest.clone(), diff_id: blob.digest.clone(), size: budgets.bytes.used() };
    write_json(&dir.join(LAYER_FILE), &file)?;
    Ok((blob, dir))
}

/// Maximum size of the layers' tars: content plus headers.
fn raw_limit(limits: &Limits) -> u64 {
    limits.unpacked_bytes.saturating_add(limits.entries.saturating_mul(2048))
}

struct Planned {
    candidate: Candidate,
    layers: Vec<LayerRecord>,
}

struct Installer<'a, 'source> {
    store: &'a Store,
    staging: &'a mut Staging,
    limits: &'a Limits,
    budgets: Budgets,
    /// Size of the layers' tars, which also limits padding.
    raw: LimitedCount,
    /// Chain id -> staged layer.
    unpacked: HashMap<Digest, PathBuf>,
    source: Option<&'a mut (dyn Source + 'source)>,
}

impl Installer<'_, '_> {
    /// Reads the layers from the documents, and checks that the documents are consistent.
    fn plan(&self, candidate: Candidate) -> Result<Planned> {
        let id = &candidate.config.digest;
        let document = candidate.config.document(self.limits.json_bytes)?;
        let config: ConfigFile = parse(&document, "config of an image")?;
        if !matches!(config.os.as_str(), "" | "linux") {
            return Err(Error::Invalid(format!("image {id} is for {}, not for linux", shorten(&config.os))));
        }
        let diff_ids = config.rootfs.diff_ids;
        if diff_ids.is_empty() || diff_ids.len() != candidate.layers.len() {
            let (stated, present) = (diff_ids.len(), candidate.layers.len());
            return Err(Error::Invalid(format!("image {id} has {present} layers, its config lists {stated}")));
        }
        LimitExceeded::check("layers of an image", diff_ids.len() as u64, self.limits.layers as u64)?;
        let records = chain_ids(&diff_ids).into_iter().zip(diff_ids).zip(&candidate.layers);
        let layers = records
            .map(|((chain_id, diff_id), blob)| LayerRecord { chain_id, diff_id, blob: blob.descriptor.clone() })
            .collect();
        Ok(Planned { candidate, layers })
    }

    fn unpack_missing(&mut self, image: &Planned) -> Result<()> {
        for (at, layer) in image.layers.iter().enumerate() {
            if self.unpacked.contains_key(&layer.chain_id) {
                continue;
            }
            let blob = &image.candidate.layers[at];
            let there = self.is_in_store(layer)?;
            let origin = &image.candidate.origin;
            let is_proven = origin.proven.has_layer(&layer.blob.digest, &layer.diff_id);
            if !there || !is_proven || blob.staged.get().is_some() || !self.store.blobs.contains(&layer.blob.digest) {
                let blob = self.wait(origin, blob)?;
                if there {
                    self.verify(blob, &layer.diff_id)?;
                } else {
                    let path = self.unpack(blob, layer, &image.layers[..at])?;
                    self.unpacked.insert(layer.chain_id.clone(), path);
                }
            }
            if let Some(source) = &mut self.source {
                source.unpacked(&layer.blob.digest);
            }
        }
        Ok(())
    }

    /// Whether the store has unpacked this layer. The chain id alone does not say that: that of a higher layer is the
    /// digest of a short text, and so also the chain id of a base layer whose blob is this text.
    fn is_in_store(&self, layer: &LayerRecord) -> Result<bool> {
        let Some(file) = self.store.layer_file(&layer.chain_id)? else { return Ok(false) };
        same(&layer.diff_id, file.diff_id).map(|()| true)
    }

    /// Waits for the blob of a layer.
    fn wait<'b>(&mut self, origin: &Origin, blob: &'b LayerBlob) -> Result<&'b Staged> {
        if let Some(staged) = blob.staged.get() {
            return Ok(staged);
        }
        let Descriptor { digest, size, .. } = &blob.descriptor;
        if let Some(source) = &mut self.source {
            source.wait(digest)?;
        }
        match self.store.staged_blob(&origin.source, digest, *size, self.staging)? {
            Some(staged) => Ok(blob.staged.get_or_init(|| staged)),
            None => Err(Error::Conflict {
                name: digest.to_string(),
                why: "the layer was removed while its image was put together; try again".to_owned(),
            }),
        }
    }

    /// Verifies the blob of a layer that is already unpacked.
    fn verify(&mut self, blob: &Staged, diff_id: &Digest) -> Result<()> {
        if blob.compression == Compression::None {
            return same(diff_id, blob.digest.clone());
        }
        let stream = decompress(blob.open()?).map_err(Error::reading)?;
        let mut content = Hashing::new(Metered { inner: stream, budget: &mut self.raw });
        std::io::copy(&mut content, &mut std::io::sink()).map_err(Error::reading)?;
        same(diff_id, content.finish().1)
    }

    fn unpack(&mut self, blob: &Staged, layer: &LayerRecord, below: &[LayerRecord]) -> Result<PathBuf> {
        let dir = self.staging.fresh();
        let target = new_layer(&dir)?;
        let parents = below.iter().rev().map(|parent| self.open_layer(&parent.chain_id)).collect::<Result<_>>()?;
        let before = self.budgets.bytes.used();
        blob.diff_id().map_or(Ok(()), |known| same(&layer.diff_id, known.clone()))?;
        let unpack_from = |content: &mut dyn std::io::Read| {
            let tar = Metered { inner: content, budget: &mut self.raw };
            unpack(tar, false, target, parents, self.limits, &mut self.budgets)
                .map_err(|error| Error::layer(layer.diff_id.as_str(), error))
        };
        let (unpacked, digest) =
            parallel::decompressed(blob.open()?, blob.diff_id().is_none(), unpack_from).map_err(Error::reading)?;
        unpacked?;
        digest.map_or(Ok(()), |digest| same(&layer.diff_id, digest))?;
        let size = self.budgets.bytes.used() - before;
        let file = LayerFile { chain_id: layer.chain_id.clone(), diff_id: layer.diff_id.clone(), size };
        write_json(&dir.join(LAYER_FILE), &file)?;
        Ok(dir)
    }

    fn open_layer(&self, chain_id: &Digest) -> Result<OwnedFd> {
        let dir = self.unpacked.get(chain_id).cloned().unwrap_or_else(|| self.store.layer_path(chain_id));
        let path = dir.join("diff");
        File::open(&path).map(OwnedFd::from).map_err(io_at("open", &path))
    }

    /// Whether all layers and blobs are staged or in the store. The caller must hold the lock.
    fn complete(&self, images: &[Planned]) -> Result<bool> {
        for (layer, blob) in images.iter().flat_map(|image| image.layers.iter().zip(&image.candidate.layers)) {
            let unpacked = self.unpacked.contains_key(&layer.chain_id) || self.is_in_store(layer)?;
            if !unpacked || (blob.staged.get().is_none() && !self.store.blobs.contains(&layer.blob.digest)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Adds layers and blobs to the store, then the records, then the names. The caller must hold the lock.
    fn commit(&self, images: Vec<Planned>) -> Result<Vec<Loaded>> {
        for (chain_id, staged) in &self.unpacked {
            let path = self.store.layer_path(chain_id);
            if !path.exists() {
                fs::rename(staged, &path).map_err(io_at("create", &path))?;
            } else if self.store.layer_file(chain_id)?.is_none() {
                // Existing files may be in use, and are not replaced.
                if !path.join("diff").exists() {
                    fs::rename(staged.join("diff"), path.join("diff")).map_err(io_at("repair", &path))?;
                }
                fs::rename(staged.join(LAYER_FILE), path.join(LAYER_FILE)).map_err(io_at("repair", &path))?;
                sync_parent(&path.join(LAYER_FILE))?;
            }
        }
        sync_parent(&self.store.layers_dir().join("any"))?;
        let mut references = self.store.references()?;
        let (mut loaded, mut replaced) = (Vec::new(), Vec::new());
        for image in images {
            let id = image.candidate.config.digest.clone();
            if !image.candidate.origin.for_task {
                self.store.claim(&id)?;
            }
            let layers = image.candidate.layers.iter().filter_map(|blob| blob.staged.get());
            layers.chain([&image.candidate.config]).try_for_each(|blob| self.store.blobs.refresh(blob))?;
            if self.intact(&id) {
                self.note_origin(&id, &image.candidate.origin, &references)?;
            } else {
                self.record(&image)?;
            }
            let mut names = Vec::new();
            for reference in &image.candidate.references {
                let name = reference.clone().without_digest().or_latest();
                replaced.extend(references.insert(name.to_string(), id.clone()));
                names.push(name.familiar());
                for digest in &image.candidate.digests {
                    references.insert(name.pinned(digest.clone()).to_string(), id.clone());
                }
            }
            for reference in &image.candidate.origin.pinned {
                references.insert(reference.to_string(), id.clone());
            }
            tracing::info!(image.id = %id, references = ?names, "image loaded");
            loaded.push(Loaded { id: id.to_string(), references: names });
        }
        self.store.write_references(&references)?;
        self.store.release(replaced, &references);
        Ok(loaded)
    }

    /// Whether the image is in the store with all its layers and blobs.
    fn intact(&self, id: &Digest) -> bool {
        self.store.record(id).is_ok_and(|record| {
            record.blobs().all(|digest| self.store.blobs.contains(digest))
                && record.layers.iter().all(|layer| self.store.layer_path(&layer.chain_id).exists())
        })
    }

    /// Updates the record of an existing image that was now pulled from a registry.
    fn note_origin(&self, id: &Digest, origin: &Origin, references: &References) -> Result<()> {
        let mut record = self.store.record(id)?;
        let news: Vec<Descriptor> = origin.descriptors().filter(|index| !record.indexes.contains(index)).collect();
        if news.is_empty() && (record.in_registry || !origin.in_registry) {
            return Ok(());
        }
        for (index, _) in &origin.indexes {
            self.store.blobs.adopt(index)?;
        }
        // Keep the newest indexes only. A repository does not displace those of another one.
        let is_foreign = |name: &&String| !origin.pinned.iter().any(|own| own.has_repository_of(name));
        let foreign: Vec<_> =
            references.iter().filter(|(_, of)| *of == id).map(|(name, _)| name).filter(is_foreign).collect();
        let mut places = 0..MAX_INDEXES;
        record.indexes.splice(0..0, news);
        record.indexes.retain(|index| {
            foreign.iter().any(|name| name.ends_with(index.digest.as_str())) || places.next().is_some()
        });
        record.in_registry |= origin.in_registry;
        write_json(&self.store.record_path(id), &record)
    }

    fn record(&self, image: &Planned) -> Result<()> {
        let candidate = &image.candidate;
        let layers = candidate.layers.iter().filter_map(|blob| blob.staged.get());
        let indexes = candidate.origin.indexes.iter().map(|(index, _)| index);
        for blob in layers.chain([&candidate.config, &candidate.manifest]).chain(indexes) {
            self.store.blobs.adopt(blob)?;
        }
        sync_parent(&self.store.blobs.dir().join("any"))?;
        let manifest = candidate.manifest.descriptor(&candidate.manifest_type);
        let config = candidate.config.descriptor(&candidate.config_type);
        let mut record = self.store.new_record(manifest, config, &image.layers)?;
        record.indexes = candidate.origin.descriptors().collect();
        record.in_registry = candidate.origin.in_registry;
        // An image that is being repaired may be a user's.
        record.leftover = candidate.origin.for_task && !self.store.record_path(&record.id).exists();
        write_json(&self.store.record_path(&record.id), &record)
    }
}

/// Creates `DIR/diff` with the default owner and mode of a root directory.
fn new_layer(dir: &Path) -> Result<OwnedFd> {
    let diff = dir.join("diff");
    fs::create_dir(dir).map_err(io_at("create", dir))?;
    fs::create_dir(&diff).map_err(io_at("create", &diff))?;
    fs::set_permissions(&diff, fs::Permissions::from_mode(0o755)).map_err(io_at("set the mode of", &diff))?;
    File::open(&diff).map(OwnedFd::from).map_err(io_at("open", &diff))
}

fn same(expected: &Digest, actual: Digest) -> Result<()> {
    if *expected == actual {
        return Ok(());
    }
    Err(Error::DigestMismatch { what: "a layer".to_owned(), expected: expected.clone(), actual })
}

/// Parses a document of an archive.
pub(crate) fn parse<T: DeserializeOwned>(document: &[u8], what: &str) -> Result<T> {
    serde_json::from_slice(document).map_err(|error| Error::Invalid(format!("the {what} is malformed: {error}")))
}

/// Shortens text of an archive for error messages, and removes control characters.
pub(crate) fn shorten(text: &str) -> String {
    text.chars().filter(|character| !character.is_control()).take(200).collect()
}

/// Writes a new document to the staging directory.
pub(crate) fn stage_document(staging: &mut Staging, value: &impl serde::Serialize) -> Result<Staged> {
    let path = staging.fresh();
    let bytes = serde_json::to_vec(value).map_err(|error| damaged(&path, &error.to_string()))?;
    blob::stage(bytes.as_slice(), path)
}
