//! The image store of a node: images, their names and their layers.
//!
//! Reads need no lock: files are replaced atomically, and everything that a record refers to exists before the record.
//! `load`, `import` and `remove` change visible files under the store's lock.

pub(crate) mod blob;
mod leftover;
pub(crate) mod remove;
pub(crate) mod staging;
pub(crate) mod usage;

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use skep_common::record;

use crate::config::{ConfigFile, History, ImageConfig};
use crate::digest::Digest;
use crate::error::{Error, Result, io_at};
use crate::manifest::Descriptor;
use crate::reference::Reference;
use crate::store::blob::Blobs;
use crate::store::staging::{Lock, Staging};

/// Name of a layer's record, beside its files.
pub(crate) const LAYER_FILE: &str = "layer.json";
/// Maximum number of candidates in the error for an ambiguous id.
const CANDIDATES: usize = 5;

/// The images of a node. Cheap to clone. Several processes can open the same store.
#[derive(Clone, Debug)]
pub struct Store {
    root: PathBuf,
    pub(crate) blobs: Blobs,
}

/// An image in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image {
    /// `sha256:…`, the digest of the config.
    pub id: String,
    /// Names with a tag, in familiar form (`alpine:3.20`), sorted.
    pub references: Vec<String>,
    /// Names with a digest, in familiar form (`alpine@sha256:…`), sorted.
    pub digests: Vec<String>,
    /// When it was built, if the config says so.
    pub created: Option<Timestamp>,
    /// Size of all unpacked layers in bytes.
    pub size: u64,
    /// `amd64`, `arm64`, …
    pub architecture: String,
    /// `linux`.
    pub os: String,
    /// The author; can be empty.
    pub author: String,
    /// Default configuration of its containers.
    pub config: ImageConfig,
    /// Diff ids, base first.
    pub layers: Vec<String>,
    /// How it was built.
    pub history: Vec<History>,
    /// The image of the container that this one was committed from; empty: none.
    pub parent: String,
    /// The id of that container.
    pub container: String,
}

/// An image that was loaded or imported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loaded {
    /// `sha256:…`.
    pub id: String,
    /// Its new names, in familiar form.
    pub references: Vec<String>,
}

/// The record of an image on disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) id: Digest,
    pub(crate) manifest: Descriptor,
    pub(crate) config: Descriptor,
    pub(crate) layers: Vec<LayerRecord>,
    pub(crate) size: u64,
    /// Indexes in a registry that refer to the manifest, the outermost first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) indexes: Vec<Descriptor>,
    /// The manifest with compressed layers that was sent to a registry, if it differs from `manifest`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) compressed: Option<Compressed>,
    /// Whether a registry has the image.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) in_registry: bool,
    /// The image came for a task or was replaced by a newer build, and no user has asked for it since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) leftover: bool,
    /// The image of the container that this one was committed from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) parent: Option<Digest>,
    /// The id of that container.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) container: String,
}

/// A second manifest of an image, with compressed layers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Compressed {
    pub(crate) manifest: Descriptor,
    pub(crate) layers: Vec<Descriptor>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LayerRecord {
    pub(crate) chain_id: Digest,
    pub(crate) diff_id: Digest,
    pub(crate) blob: Descriptor,
}

/// The description of an unpacked layer on disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LayerFile {
    pub(crate) chain_id: Digest,
    pub(crate) diff_id: Digest,
    pub(crate) size: u64,
}

/// Full name -> id.
pub(crate) type References = BTreeMap<String, Digest>;

impl Record {
    /// Whether a digest belongs to one of the image's manifests, or to an index that refers to it.
    pub(crate) fn is_named_by(&self, digest: &Digest) -> bool {
        let compressed = self.compressed.iter().map(|other| &other.manifest);
        self.indexes.iter().chain([&self.manifest]).chain(compressed).any(|document| document.digest == *digest)
    }

    /// All blobs that the image needs.
    pub(crate) fn blobs(&self) -> impl Iterator<Item = &Digest> {
        let own = [&self.manifest.digest, &self.config.digest];
        let indexes = self.indexes.iter().map(|index| &index.digest);
        let compressed = self.compressed.iter().flat_map(|other| other.layers.iter().chain([&other.manifest]));
        let layers = self.layers.iter().map(|layer| &layer.blob.digest);
        own.into_iter().chain(layers).chain(indexes).chain(compressed.map(|blob| &blob.digest))
    }
}

impl Store {
    /// Opens the store in the directory `root`, or creates it, and removes what ended processes have left. The
    /// file system must support trusted extended attributes, device nodes, and overlayfs lower layers.
    pub fn open(root: &Path) -> Result<Self> {
        fs::create_dir_all(root).map_err(io_at("create", root))?;
        let root = root.canonicalize().map_err(io_at("open", root))?;
        let blobs = root.join("blobs");
        let dirs = ["tmp", "blobs", "blobs/sha256", "layers", "images", "downloads"].map(|name| root.join(name));
        for dir in &dirs {
            staging::ensure_private_dir(dir)?;
        }
        let store = Self { blobs: Blobs::new(blobs.join("sha256")), root };
        let lock = store.lock()?;
        let was_interrupted = staging::sweep(&store.tmp())?;
        drop(lock);
        // The ended process may have added layers without their image.
        if was_interrupted && let Err(error) = store.collect(&HashSet::new()) {
            tracing::warn!(%error, "failed to remove the layers left by an interrupted image load");
        }
        Ok(store)
    }

    /// All images, ordered by id. Images that can't be read are left out with a warning.
    pub fn list(&self) -> Result<Vec<Image>> {
        let references = self.references()?;
        let mut images = Vec::new();
        for id in self.ids()? {
            match self.record(&id).and_then(|record| self.image(&record, &references)) {
                Ok(image) => images.push(image),
                // Removed in the meantime.
                Err(Error::NotFound(_)) => {}
                Err(error) => tracing::warn!(
                    image.id = %id, %error,
                    "failed to read an image; it is omitted from the image list"
                ),
            }
        }
        Ok(images)
    }

    /// Finds an image by name, digest, or prefix of its id.
    ///
    /// A name without a tag means `:latest`. If there is a tag and a digest, the digest is used. An image is found by a
    /// name with a digest only if it has a name in that repository; see [`crate::reference::by_content`].
    pub fn resolve(&self, name_or_id: &str) -> Result<Image> {
        let references = self.references()?;
        let (id, _) = self.find(name_or_id, &references)?;
        self.image(&self.record(&id)?, &references)
    }

    /// The id of an image, if its record, configuration or manifest can't be read.
    pub fn damaged_id(&self, name_or_id: &str) -> Option<String> {
        let (id, _) = self.find(name_or_id, &self.references().ok()?).ok()?;
        (self.resolve(name_or_id).is_err() || self.descriptor_of(name_or_id).is_err()).then(|| id.to_string())
    }

    /// Adds a name to the image `source`. If another image has the name, it loses it.
    pub fn tag(&self, source: &str, target: &str) -> Result<()> {
        let target = Reference::parse(target)?;
        if target.digest().is_some() {
            return Err(Error::Invalid(format!(
                "can't use {target} as a new image name: it must not contain a digest"
            )));
        }
        let _lock = self.lock()?;
        let mut references = self.references()?;
        let (id, _) = self.find(source, &references)?;
        self.claim(&id)?;
        let replaced = references.insert(target.or_latest().to_string(), id);
        self.write_references(&references)?;
        self.release(replaced, &references);
        Ok(())
    }

    /// Stores the container that an image was committed from, and the image of that container.
    pub fn set_parent(&self, image_id: &str, parent: &str, container: String) -> Result<()> {
        let _lock = self.lock()?;
        let references = self.references()?;
        let (id, parent) = (self.find(image_id, &references)?.0, self.find(parent, &references)?.0);
        write_json(&self.record_path(&id), &Record { parent: Some(parent), container, ..self.record(&id)? })
    }

    /// The unpacked layers of an image: absolute paths of overlayfs lower directories, **base first** (the mount option
    /// `lowerdir=` needs the opposite order). They must not be changed, because images share them.
    pub fn layers(&self, image_id: &str) -> Result<Vec<PathBuf>> {
        let id = match Digest::parse(image_id) {
            Ok(id) if self.record_path(&id).exists() => id,
            _ => self.find(image_id, &self.references()?)?.0,
        };
        let record = self.record(&id)?;
        let paths: Vec<PathBuf> =
            record.layers.iter().map(|layer| self.layer_path(&layer.chain_id).join("diff")).collect();
        match paths.iter().find(|path| !path.is_dir()) {
            None => Ok(paths),
            Some(path) => Err(damaged(path, "the layer is missing")),
        }
    }

    /// The store's directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.root
    }

    pub(crate) fn tmp(&self) -> PathBuf {
        self.root.join("tmp")
    }

    pub(crate) fn downloads(&self) -> PathBuf {
        self.root.join("downloads")
    }

    pub(crate) fn layers_dir(&self) -> PathBuf {
        self.root.join("layers")
    }

    /// Half of the id, to keep mount options short. `layer.json` has the complete id.
    pub(crate) fn layer_name(chain_id: &Digest) -> &str {
        &chain_id.hex()[..32]
    }

    pub(crate) fn layer_path(&self, chain_id: &Digest) -> PathBuf {
        self.layers_dir().join(Self::layer_name(chain_id))
    }

    pub(crate) fn record_path(&self, id: &Digest) -> PathBuf {
        self.root.join("images").join(format!("{}.json", id.hex()))
    }

    pub(crate) fn lock(&self) -> Result<Lock> {
        staging::lock(&self.root.join("lock"))
    }

    pub(crate) fn stage(&self) -> Result<Staging> {
        let _lock = self.lock()?;
        Staging::new(&self.tmp())
    }

    /// The names of all images. If this record is lost, the images are untagged until they are pulled or tagged again.
    pub(crate) fn references(&self) -> Result<References> {
        let path = self.references_path();
        match record::read_either(&path, &copy_of(&path), record::json) {
            Ok(found) => Ok(found.map_or_else(References::new, |found| {
                if let Some(error) = found.damage {
                    tracing::warn!(
                        file = %path.display(), %error,
                        "the file of image names was damaged; using its backup copy"
                    );
                }
                found.value
            })),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::error!(
                    file = %path.display(), %error,
                    "the file of image names is damaged; pull or tag the images again"
                );
                Ok(References::new())
            }
            Err(error) => Err(io_at("read", &path)(error)),
        }
    }

    pub(crate) fn write_references(&self, references: &References) -> Result<()> {
        let path = self.references_path();
        let bytes = serde_json::to_vec(references).map_err(|error| damaged(&path, &error.to_string()))?;
        record::write_durably(&path, Some(&copy_of(&path)), &bytes).map_err(io_at("replace", &path))
    }

    fn references_path(&self) -> PathBuf {
        self.root.join("references.json")
    }

    pub(crate) fn record(&self, id: &Digest) -> Result<Record> {
        read_json(&self.record_path(id))?.ok_or_else(|| Error::NotFound(id.to_string()))
    }

    /// The record of a new image whose layers are in the store. It is not written.
    pub(crate) fn new_record(
        &self,
        manifest: Descriptor,
        config: Descriptor,
        layers: &[LayerRecord],
    ) -> Result<Record> {
        let sizes = layers.iter().map(|layer| Ok(self.layer_file(&layer.chain_id)?.map_or(0, |file| file.size)));
        Ok(Record {
            id: config.digest.clone(),
            manifest,
            config,
            layers: layers.to_vec(),
            size: sizes.sum::<Result<u64>>()?,
            indexes: Vec::new(),
            compressed: None,
            in_registry: false,
            leftover: false,
            parent: None,
            container: String::new(),
        })
    }

    /// The record of an unpacked layer; `None`: its files are missing, or its record is damaged and the next load
    /// replaces it.
    pub(crate) fn layer_file(&self, chain_id: &Digest) -> Result<Option<LayerFile>> {
        let path = self.layer_path(chain_id);
        let file: Option<LayerFile> = match read_json(&path.join(LAYER_FILE)) {
            Err(Error::Damaged { path, why }) => {
                tracing::warn!(file = path, why, "the metadata of an image layer is damaged");
                None
            }
            read => read?,
        };
        match &file {
            Some(file) if file.chain_id != *chain_id => {
                Err(damaged(&path, "the layer's record has different parent layers"))
            }
            _ => Ok(file.filter(|_| path.join("diff").is_dir())),
        }
    }

    /// Ids of all images, sorted.
    pub(crate) fn ids(&self) -> Result<Vec<Digest>> {
        let dir = self.root.join("images");
        let mut ids = Vec::new();
        for entry in fs::read_dir(&dir).map_err(io_at("read", &dir))? {
            let name = entry.map_err(io_at("read", &dir))?.file_name();
            let hex = name.to_str().and_then(|name| name.strip_suffix(".json"));
            ids.extend(hex.and_then(|hex| Digest::parse(&format!("sha256:{hex}")).ok()));
        }
        ids.sort_unstable();
        Ok(ids)
    }

    /// Finds the id for a name, digest or id prefix. If it was found by name, also returns the full name.
    pub(crate) fn find(&self, text: &str, references: &References) -> Result<(Digest, Option<String>)> {
        if let Ok(digest) = Digest::parse(text) {
            return self.find_digest(&digest, references).map(|id| (id, None));
        }
        if let Ok(reference) = Reference::parse(text) {
            let name = match reference.digest() {
                Some(digest) => reference.pinned(digest.clone()),
                None => reference.clone().or_latest(),
            };
            if let Some(id) = references.get(&name.to_string()) {
                return Ok((id.clone(), Some(name.to_string())));
            }
            // An image that was built or tagged here has no stored name with a digest.
            if let Some(digest) = reference.digest() {
                let id = self.find_digest(digest, references).map_err(|_| not_found(text))?;
                let in_repository = names_of(&id, references).iter().any(|name| reference.has_repository_of(name));
                return if in_repository { Ok((id, None)) } else { Err(not_found(text)) };
            }
        }
        self.find_prefix(text).map(|id| (id, None))
    }

    fn find_digest(&self, digest: &Digest, references: &References) -> Result<Digest> {
        if self.record_path(digest).exists() {
            return Ok(digest.clone());
        }
        let suffix = format!("@{digest}");
        if let Some((_, id)) = references.iter().find(|(name, _)| name.ends_with(&suffix)) {
            return Ok(id.clone());
        }
        for id in self.ids()? {
            if self.record(&id).is_ok_and(|record| record.is_named_by(digest)) {
                return Ok(id);
            }
        }
        Err(Error::NotFound(digest.to_string()))
    }

    fn find_prefix(&self, text: &str) -> Result<Digest> {
        let prefix = text.strip_prefix("sha256:").unwrap_or(text);
        if prefix.is_empty() || !prefix.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
            return Err(Error::NotFound(text.to_owned()));
        }
        let mut fitting: Vec<Digest> = self.ids()?.into_iter().filter(|id| id.hex().starts_with(prefix)).collect();
        match fitting.len() {
            0 => Err(Error::NotFound(text.to_owned())),
            1 => Ok(fitting.remove(0)),
            _ => {
                let candidates = fitting.iter().take(CANDIDATES).map(ToString::to_string).collect();
                Err(Error::Ambiguous { prefix: text.to_owned(), candidates })
            }
        }
    }

    fn image(&self, record: &Record, references: &References) -> Result<Image> {
        let document = self.blobs.document(&record.config.digest)?;
        let file: ConfigFile = serde_json::from_slice(&document)
            .map_err(|error| damaged(&self.record_path(&record.id), &error.to_string()))?;
        let (digests, tags) = names_of(&record.id, references).into_iter().partition(|name| name.contains('@'));
        Ok(Image {
            id: record.id.to_string(),
            references: tags,
            digests,
            created: file.created,
            size: record.size,
            architecture: file.architecture,
            os: file.os,
            author: file.author,
            config: file.config,
            layers: record.layers.iter().map(|layer| layer.diff_id.to_string()).collect(),
            history: file.history,
            container: record.container.clone(),
            parent: record.parent.as_ref().map(ToString::to_string).unwrap_or_default(),
        })
    }
}

fn not_found(name: &str) -> Error {
    Error::NotFound(name.to_owned())
}

/// All names of an image in familiar form, sorted.
fn names_of(id: &Digest, references: &References) -> Vec<String> {
    let of_image = references.iter().filter(|(_, target)| *target == id);
    let mut names: Vec<String> = of_image.map(|(name, _)| familiar(name)).collect();
    names.sort_unstable();
    names
}

/// The familiar form of a name that the store wrote.
pub(crate) fn familiar(name: &str) -> String {
    Reference::parse(name).map_or_else(|_| name.to_owned(), |reference| reference.familiar())
}

pub(crate) fn damaged(path: &Path, why: &str) -> Error {
    Error::Damaged { path: path.display().to_string(), why: why.to_owned() }
}

fn copy_of(path: &Path) -> PathBuf {
    path.with_extension("copy")
}

pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    record::read(path, record::json).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => damaged(path, &error.to_string()),
        _ => io_at("read", path)(error),
    })
}

pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> Result<()> {
    let bytes = serde_json::to_vec(value).map_err(|error| damaged(path, &error.to_string()))?;
    record::write_durably(path, None, &bytes).map_err(io_at("replace", path))
}
