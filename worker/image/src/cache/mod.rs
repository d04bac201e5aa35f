//! The build cache: results of build steps, by the digest of their inputs.
//!
//! When the limits are reached, the least recently used entries are removed. Damaged entries count as missing.

pub(crate) mod mount;

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use jiff::Timestamp;
use rustix::fs::fstatvfs;
use serde::{Deserialize, Serialize};
use skep_common::record;

use crate::digest::Digest;
use crate::error::{Result, io_at};
use crate::snapshot::{LEASE, Snapshot, Workspace};
use crate::store::{LayerRecord, Store, read_json};

/// Maximum number of entries. Each is a small file, which is read whenever the cache is pruned.
const MAX_ENTRIES: usize = 10_000;
/// Layers that only the cache needs may use one tenth of the disk.
const DISK_SHARE: u64 = 10;

/// The result of a build step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CacheEntry {
    /// The file system after the step.
    pub snapshot: Snapshot,
    /// Data of the builder. The store does not interpret it.
    pub note: String,
    /// The instruction.
    pub description: String,
    /// When the step was done.
    #[serde(with = "time")]
    pub created: Timestamp,
}

/// RFC 3339.
mod time {
    use jiff::Timestamp;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(time: &Timestamp, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(time)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Timestamp, D::Error> {
        String::deserialize(input)?.parse().map_err(D::Error::custom)
    }
}

/// An entry of the cache, for lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheItem {
    /// Digest of the step's inputs.
    pub key: Digest,
    /// The instruction.
    pub description: String,
    /// When the step was done.
    pub created: Timestamp,
    /// When a build last used it.
    pub last_used: Timestamp,
    /// Size in bytes of the files that the step created.
    pub size: u64,
    /// Whether an image has the same layer.
    pub shared: bool,
}

/// Result of a cleanup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// Keys of the removed entries.
    pub keys: Vec<Digest>,
    /// Freed bytes.
    pub bytes: u64,
}

impl Workspace {
    /// Looks up the result of an earlier step. Its layers are kept as long as the workspace exists.
    pub fn recall(&self, key: &Digest) -> Result<Option<CacheEntry>> {
        let store = self.store();
        let path = store.cache_path(key);
        if !path.exists() {
            return Ok(None);
        }
        let _lock = store.lock()?;
        let Some(entry) = store.cache_entry(key) else { return Ok(None) };
        // A damaged blob is removed, and the step makes it again.
        let is_complete = |layer: &LayerRecord| {
            store.layer_path(&layer.chain_id).is_dir() && store.blobs.contains(&layer.blob.digest)
        };
        if !entry.snapshot.layers.iter().all(is_complete) {
            return Ok(None);
        }
        self.lease(&entry.snapshot)?;
        let now = SystemTime::now();
        File::open(&path).and_then(|file| file.set_modified(now)).map_err(io_at("mark as used", &path))?;
        Ok(Some(entry))
    }

    /// Stores results for later builds, and removes old ones if the limits are reached.
    pub fn remember(&self, entries: &[(Digest, CacheEntry)]) -> Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        let store = self.store();
        // Sync layers before writing entries, so that no entry refers to a layer that was lost in a crash.
        store.sync()?;
        let dir = store.cache_dir();
        fs::create_dir_all(&dir).map_err(io_at("create", &dir))?;
        {
            let _lock = store.lock()?;
            for (key, entry) in entries {
                let (path, new) = (store.cache_path(key), self.path());
                let json = serde_json::to_vec(entry).map_err(io::Error::from);
                let written = json.and_then(|json| fs::write(&new, record::encode(&json)));
                written.and_then(|()| fs::rename(&new, &path)).map_err(io_at("write", &path))?;
            }
        }
        let disk = File::open(&dir).map_err(io_at("open", &dir))?;
        let disk = fstatvfs(disk).map_err(|errno| io_at("look at the disk of", &dir)(errno.into()))?;
        store.prune_cache(|_| false, disk.f_blocks.saturating_mul(disk.f_frsize) / DISK_SHARE)?;
        Ok(())
    }
}

impl Store {
    fn cache_dir(&self) -> PathBuf {
        self.path().join("cache")
    }

    fn cache_path(&self, key: &Digest) -> PathBuf {
        self.cache_dir().join(format!("{}.json", key.hex()))
    }

    fn cache_entry(&self, key: &Digest) -> Option<CacheEntry> {
        read_json(&self.cache_path(key)).ok().flatten()
    }

    /// All readable entries, with the time of their last use.
    fn cache_entries(&self) -> Result<Vec<(Digest, CacheEntry, SystemTime)>> {
        let dir = self.cache_dir();
        let files = match fs::read_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            files => files.map_err(io_at("read", &dir))?,
        };
        let mut entries = Vec::new();
        for file in files {
            let file = file.map_err(io_at("read", &dir))?;
            let name = file.file_name();
            let key = name.to_str().and_then(|name| name.strip_suffix(".json"));
            let key = key.and_then(|hex| Digest::parse(&format!("sha256:{hex}")).ok());
            let entry = key.and_then(|key| Some((self.cache_entry(&key)?, key)));
            let used = file.metadata().and_then(|metadata| metadata.modified());
            match (entry, used) {
                (Some((entry, key)), Ok(used)) => entries.push((key, entry, used)),
                _ => drop(fs::remove_file(file.path())),
            }
        }
        Ok(entries)
    }

    /// Layers that the cache and running builds need.
    pub(crate) fn build_layers(&self) -> Result<Vec<LayerRecord>> {
        let mut layers: Vec<LayerRecord> =
            self.cache_entries()?.into_iter().flat_map(|(_, entry, _)| entry.snapshot.layers).collect();
        for workspace in fs::read_dir(self.tmp()).map_err(io_at("read", &self.tmp()))?.flatten() {
            let files = fs::read_dir(workspace.path()).into_iter().flatten().flatten();
            let leases = files.filter(|file| file.file_name().to_string_lossy().starts_with(LEASE));
            let leased = leases.filter_map(|file| read_json::<Snapshot>(&file.path()).ok().flatten());
            layers.extend(leased.flat_map(|snapshot| snapshot.layers));
        }
        Ok(layers)
    }

    /// The entries of the build cache, the last used ones first.
    pub fn cache(&self) -> Result<Vec<CacheItem>> {
        let images = self.layers_by_image()?;
        let shared: HashSet<&str> = images.values().flatten().map(|layer| layer.chain_id.as_str()).collect();
        let mut sizes = BTreeMap::new();
        let mut items = Vec::new();
        for (key, entry, used) in self.cache_entries()? {
            let top = entry.snapshot.layers.last();
            // A step that changed no files has the top layer of the previous step. Count that layer once.
            let size = match top.filter(|layer| sizes.insert(layer.chain_id.clone(), ()).is_none()) {
                Some(layer) => self.layer_file(&layer.chain_id)?.map_or(0, |file| file.size),
                None => 0,
            };
            let shared = top.is_none_or(|layer| shared.contains(layer.chain_id.as_str()));
            let last_used = Timestamp::try_from(used).unwrap_or(entry.created);
            items.push(CacheItem {
                key,
                description: entry.description,
                created: entry.created,
                last_used,
                size,
                shared,
            });
        }
        items.sort_by(|a, b| b.last_used.cmp(&a.last_used).then_with(|| a.key.cmp(&b.key)));
        Ok(items)
    }

    /// Removes entries for which `unwanted` is true. Then removes the least recently used ones, until layers that only
    /// the cache needs have at most `keep` bytes.
    pub fn prune_cache(&self, unwanted: impl Fn(&CacheItem) -> bool, keep: u64) -> Result<Pruned> {
        let (mut pruned, mut kept, mut count) = (Pruned::default(), 0_u64, 0);
        for item in self.cache()? {
            let size = if item.shared { 0 } else { item.size };
            if unwanted(&item) || kept.saturating_add(size) > keep || count >= MAX_ENTRIES {
                let path = self.cache_path(&item.key);
                match fs::remove_file(&path) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_at("remove", &path)(error)),
                    _ => pruned.keys.push(item.key),
                }
            } else {
                kept += size;
                count += 1;
            }
        }
        if !pruned.keys.is_empty() {
            pruned.bytes = self.collect(&HashSet::new())?.bytes;
        }
        Ok(pruned)
    }
}
