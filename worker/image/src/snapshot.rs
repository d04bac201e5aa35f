//! Creates file systems layer by layer, and images from them, for builds and commits.
//!
//! A build uses a [`Workspace`] of the store. The layers that it needs are kept as long as the workspace exists, and
//! its temporary files are removed with it. Existing layers are never changed.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skep_common::record;

use crate::codec::{Compression, Hashing, decompress};
use crate::digest::{Digest, chain_ids};
use crate::error::{Error, Result, io_at};
use crate::limits::{LimitExceeded, Limits};
use crate::manifest::{Manifest, OCI_CONFIG, OCI_MANIFEST, layer_media_type};
use crate::pack;
use crate::reference::Reference;
use crate::store::blob;
use crate::store::staging::{Lock, Staging, sync_parent};
use crate::store::{LAYER_FILE, LayerFile, LayerRecord, Loaded, Store, write_json};
use crate::unpack::{self, Budgets, Owners};

/// Prefix of files in a workspace that list layers which the store must keep.
pub(crate) const LEASE: &str = "lease-";

/// A file system: layers of the store, the base first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Snapshot {
    pub(crate) layers: Vec<LayerRecord>,
}

impl Snapshot {
    /// Identifies the content; `None` without layers.
    pub fn chain_id(&self) -> Option<&Digest> {
        self.layers.last().map(|layer| &layer.chain_id)
    }

    /// The first layers of this file system; `None` if it has fewer layers.
    #[must_use]
    pub fn first(&self, layers: usize) -> Option<Self> {
        Some(Self { layers: self.layers.get(..layers)?.to_vec() })
    }

    /// Digests of the layers' tars, base first.
    pub fn diff_ids(&self) -> Vec<Digest> {
        self.layers.iter().map(|layer| layer.diff_id.clone()).collect()
    }
}

/// A temporary directory of the store for a build. Dropping it removes the directory.
#[derive(Debug)]
pub struct Workspace {
    store: Store,
    staging: Mutex<Staging>,
    /// Whether the request of this workspace has ended.
    cancelled: AtomicBool,
    /// Shared locks on the cache directories that its steps have used, so that they stay for the later steps.
    pub(crate) cache_mounts: Mutex<BTreeMap<PathBuf, fs::File>>,
}

/// Cancels the work in a workspace when it is dropped, unless [`CancelOnDrop::disarm`] was called.
#[derive(Debug)]
pub struct CancelOnDrop(Option<Arc<Workspace>>);

impl CancelOnDrop {
    /// Prevents the cancellation, because the work is complete.
    pub fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if let Some(workspace) = &self.0 {
            workspace.cancelled.store(true, Ordering::Release);
        }
    }
}

/// A writer that fails once the work is cancelled.
struct Cancellable<'a> {
    out: &'a mut dyn Write,
    cancelled: &'a AtomicBool,
}

impl Write for Cancellable<'_> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if self.cancelled.load(Ordering::Acquire) {
            return Err(std::io::Error::other("the request was cancelled"));
        }
        skep_budget::check()?;
        // Another thread frees the buffers.
        skep_budget::exempt(|| self.out.write(bytes))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.out.flush()
    }
}

impl Store {
    /// A new workspace.
    pub fn workspace(&self) -> Result<Workspace> {
        Ok(Workspace {
            store: self.clone(),
            staging: Mutex::new(self.stage()?),
            cancelled: AtomicBool::default(),
            cache_mounts: Mutex::default(),
        })
    }

    /// Writes all staged files to disk. Call it before they get their names in the store: a layer or blob that exists
    /// is never written again, so one that a power failure has emptied would damage each later image with it.
    pub(crate) fn sync(&self) -> Result<()> {
        let root = fs::File::open(self.path()).map_err(io_at("open", self.path()))?;
        rustix::fs::syncfs(&root).map_err(|errno| io_at("sync", self.path())(errno.into()))
    }
}

impl Workspace {
    /// A guard that cancels the work when it is dropped.
    pub fn cancel_on_drop(self: &Arc<Self>) -> CancelOnDrop {
        CancelOnDrop(Some(Arc::clone(self)))
    }

    /// Packs a directory, unless the work is cancelled.
    fn pack(&self, upper: &Path) -> Result<(blob::Staged, pack::Packed)> {
        blob::create(self.path(), |out| pack::pack(upper, (0, 0), Cancellable { out, cancelled: &self.cancelled }))
    }

    /// A new path in the workspace, on the same file system as the layers.
    pub fn path(&self) -> PathBuf {
        self.staging.lock().fresh()
    }

    /// Creates a directory in the workspace with the owner and mode of a layer's root: root, 0755.
    pub fn directory(&self) -> Result<PathBuf> {
        let path = self.path();
        fs::create_dir(&path).map_err(io_at("create", &path))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).map_err(io_at("set the mode of", &path))?;
        Ok(path)
    }

    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// The file system of an image, and its config. The layers are kept also if the image is removed.
    pub fn image(&self, name: &str) -> Result<(Digest, Snapshot, Vec<u8>)> {
        let _lock = self.store.lock()?;
        let (id, _) = self.store.find(name, &self.store.references()?)?;
        let record = self.store.record(&id)?;
        let snapshot = Snapshot { layers: record.layers };
        self.lease(&snapshot)?;
        Ok((id, snapshot, self.store.blobs.document(&record.config.digest)?))
    }

    /// Keeps layers as long as the workspace exists. The caller must hold the store's lock.
    pub(crate) fn lease(&self, snapshot: &Snapshot) -> Result<()> {
        let path = self.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        self.write(&path.with_file_name(format!("{LEASE}{name}")), snapshot)
    }

    /// Writes a file without syncing it.
    pub(crate) fn write(&self, path: &Path, value: &impl Serialize) -> Result<()> {
        let json = serde_json::to_vec(value).map_err(std::io::Error::from);
        json.and_then(|json| fs::write(path, record::encode(&json))).map_err(io_at("write", path))
    }

    /// Paths of the layers of a file system, base first.
    pub fn layers(&self, snapshot: &Snapshot) -> Vec<PathBuf> {
        snapshot.layers.iter().map(|layer| self.store.layer_path(&layer.chain_id).join("diff")).collect()
    }

    /// Adds a layer to a file system. `upper`: the upper directory of an overlay mount on top of `below`; it is moved
    /// into the store. If it is empty, no layer is added.
    pub fn add_layer(&self, below: &Snapshot, upper: &Path) -> Result<Snapshot> {
        let depth = below.layers.len() as u64 + 1;
        LimitExceeded::check("layers of an image", depth, Limits::default().layers as u64)?;
        let (tar, packed) = self.pack(upper)?;
        if packed.entries == 0 {
            return Ok(below.clone());
        }
        let diff_id = tar.digest.clone();
        let mut diff_ids = below.diff_ids();
        diff_ids.push(diff_id.clone());
        let chain_id = chain_ids(&diff_ids).pop().unwrap_or_else(|| diff_id.clone());
        let blob = tar.descriptor(&layer_media_type(Compression::None));
        let mut snapshot = below.clone();
        snapshot.layers.push(LayerRecord { chain_id: chain_id.clone(), diff_id: diff_id.clone(), blob });
        let staged = self.path();
        fs::create_dir(&staged).map_err(io_at("create", &staged))?;
        fs::rename(upper, staged.join("diff")).map_err(io_at("move", upper))?;
        let _lock = self.publish(&staged, &LayerFile { chain_id, diff_id, size: packed.bytes })?;
        self.store.blobs.adopt(&tar)?;
        self.lease(&snapshot)?;
        Ok(snapshot)
    }

    /// Moves a directory with `diff` into the store, unless the store has that layer. Returns the store's lock, because
    /// nothing keeps the layer yet.
    pub(crate) fn publish(&self, staged: &Path, file: &LayerFile) -> Result<Lock> {
        self.write(&staged.join(LAYER_FILE), file)?;
        self.store.sync()?;
        let lock = self.store.lock()?;
        let path = self.store.layer_path(&file.chain_id);
        if !path.exists() {
            fs::rename(staged, &path).map_err(io_at("create", &path))?;
        }
        Ok(lock)
    }

    /// Unpacks a layer that does not depend on others into a new directory. Returns it with the bytes of its files.
    pub(crate) fn unpack(&self, tar: impl Read, name: &str) -> Result<(PathBuf, u64)> {
        let directory = self.directory()?;
        let target = fs::File::open(&directory).map_err(io_at("open", &directory))?;
        let limits = Limits::default();
        let mut budgets = Budgets::new(&limits);
        unpack::unpack(tar, false, target.into(), Vec::new(), &limits, &mut budgets)
            .map_err(|error| Error::layer(name, error))?;
        Ok((directory, budgets.bytes.used()))
    }

    /// Like [`Workspace::add_layer`], with a copy of `upper`, which a container may still use.
    pub fn copy_layer(&self, below: &Snapshot, upper: &Path) -> Result<Snapshot> {
        let (tar, _) = self.pack(upper)?;
        let (copy, _) = self.unpack(tar.open()?, "of the container")?;
        self.add_layer(below, &copy)
    }

    /// Copies the top layer of `from` to another file system. The layer must not depend on the layers below it.
    pub fn rebase(&self, from: &Snapshot, below: &Snapshot) -> Result<Snapshot> {
        let Some(top) = from.layers.last() else { return Ok(below.clone()) };
        let (upper, _) = self.unpack(self.store.blobs.open(&top.blob.digest)?, top.diff_id.as_str())?;
        self.add_layer(below, &upper)
    }

    /// Creates an image from an OCI image configuration and the layers of `snapshot`, with these names.
    pub fn create_image(&self, config: &[u8], snapshot: &Snapshot, names: &[Reference]) -> Result<Loaded> {
        let config = blob::stage(config, self.path())?;
        let layers = snapshot.layers.iter().map(|layer| layer.blob.clone()).collect();
        let manifest = Manifest::new(config.descriptor(OCI_CONFIG), layers);
        let manifest = serde_json::to_vec(&manifest).map_err(|error| Error::Invalid(error.to_string()))?;
        let manifest = blob::stage(manifest.as_slice(), self.path())?;
        let id = config.digest.clone();
        self.store.sync()?;
        let _lock = self.store.lock()?;
        if self.store.record(&id).is_err() {
            for blob in [&config, &manifest] {
                self.store.blobs.adopt(blob)?;
            }
            let (manifest, config) = (manifest.descriptor(OCI_MANIFEST), config.descriptor(OCI_CONFIG));
            let record = self.store.new_record(manifest, config, &snapshot.layers)?;
            sync_parent(&self.store.blobs.dir().join("any"))?;
            write_json(&self.store.record_path(&id), &record)?;
        }
        let mut references = self.store.references()?;
        let mut loaded = Loaded { id: id.to_string(), references: Vec::new() };
        self.store.claim(&id)?;
        let mut replaced = Vec::new();
        for name in names {
            let name = name.clone().without_digest().or_latest();
            replaced.extend(references.insert(name.to_string(), id.clone()));
            loaded.references.push(name.familiar());
        }
        if !names.is_empty() {
            self.store.write_references(&references)?;
            self.store.release(replaced, &references);
        }
        Ok(loaded)
    }
}

/// Writes all files below an open directory as a tar. `first`: the user and group that are written as 0.
///
/// # Errors
/// A file can't be read, or the output can't be written.
pub fn pack_files(root: &OwnedFd, first: (u32, u32), out: impl Write) -> std::io::Result<()> {
    pack::pack(Path::new(&format!("/proc/self/fd/{}", root.as_raw_fd())), first, out).map(drop)
}

/// Extracts an archive into an open directory. Existing files are replaced. `keep_kind`: do not replace a directory by
/// a file, or a file by a directory.
///
/// # Errors
/// The archive can't be read, or has entries that are not allowed.
pub fn extract_files(
    archive: impl Read,
    target: OwnedFd,
    owners: Owners,
    keep_kind: bool,
    limits: &Limits,
) -> Result<()> {
    let stream = decompress(archive).map_err(Error::reading)?;
    let extracted = unpack::extract(stream, target, owners, keep_kind, limits, &mut Budgets::new(limits));
    extracted.map_err(|error| Error::layer("of the archive", error))
}

/// Whether a file is a tar archive: checks the checksum of the first header. The archive can be compressed.
///
/// # Errors
/// The compression is not supported.
pub fn is_archive(file: &fs::File) -> std::io::Result<bool> {
    let mut reader = file.try_clone()?;
    let mut header = [0_u8; 512];
    let read = decompress(&mut reader).and_then(|mut stream| stream.read_exact(&mut header));
    reader.seek(SeekFrom::Start(0))?;
    match read {
        Err(error) if error.kind() == std::io::ErrorKind::Unsupported => return Err(error),
        Err(_) => return Ok(false),
        Ok(()) => {}
    }
    let stated = tar::Header::from_byte_slice(&header).cksum().unwrap_or(0);
    // For the sum, the checksum field counts as spaces.
    let sum = |bytes: &[u8]| bytes.iter().map(|byte| u32::from(*byte)).sum::<u32>();
    Ok(stated != 0 && stated == sum(&header[..148]) + 8 * u32::from(b' ') + sum(&header[156..]))
}

/// The digest of a file.
///
/// # Errors
/// A file that can't be read.
pub fn digest_of(path: &Path) -> std::io::Result<Digest> {
    let mut content = Hashing::new(fs::File::open(path)?);
    std::io::copy(&mut content, &mut std::io::sink())?;
    Ok(content.finish().1)
}
