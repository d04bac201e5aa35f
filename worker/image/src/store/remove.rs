//! Removes names, images, layers and blobs. Never removes images that the caller marks as used, or content that another
//! image needs.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::PathBuf;

use skep_common::Hinted;

use crate::digest::Digest;
use crate::error::{Error, Result, io_at};
use crate::reference::Reference;
use crate::store::staging::{Staging, sync_parent};
use crate::store::{LAYER_FILE, LayerFile, Record, References, Store, familiar, read_json};

/// An object that was removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removed {
    /// A name, in familiar form.
    Untagged(String),
    /// An image or a layer, by id or chain id.
    Deleted(String),
}

/// Result of a garbage collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    /// Removed layers.
    pub layers: usize,
    /// Removed blobs.
    pub blobs: usize,
    /// Freed bytes, without layers of unknown size.
    pub bytes: u64,
}

impl Store {
    /// Removes a name, and the image if it has no other name. By id, removes an image with all its names.
    ///
    /// `in_use`: ids (`sha256:…`) of images that containers use, each with one of these containers. Such images are
    /// never deleted: removal by id fails, and removal of the last name needs `force`. Removal by id also needs `force`
    /// if the image has several names.
    pub fn remove(&self, name: &str, force: bool, in_use: &HashMap<String, String>) -> Result<Vec<Removed>> {
        let lock = self.lock()?;
        let mut references = self.references()?;
        let (id, found) = self.find(name, &references)?;
        let user = in_use.get(id.as_str());
        let conflict = |why: String| Err(Error::Conflict { name: name.to_owned(), why });
        let (gone, delete) = match &found {
            Some(found) => {
                let gone = names_to_remove(found, &id, &references);
                let last = !references.iter().any(|(other, target)| *target == id && !gone.contains(other));
                if let Some(user) = user.filter(|_| last && !force) {
                    let hint = "remove the container, or use --force to remove only the name";
                    return conflict(Hinted::new(format!("container {user} uses it"), hint).into());
                }
                (gone, last && user.is_none())
            }
            // A name with a digest that the image does not have must not remove its other names.
            None if name.contains('@') => return Err(Error::NotFound(name.to_owned())),
            None => {
                let all: Vec<String> =
                    references.iter().filter(|(_, target)| **target == id).map(|(name, _)| name.clone()).collect();
                if let Some(user) = user {
                    return conflict(format!("container {user} uses it; remove the container first"));
                }
                let tags: Vec<String> =
                    all.iter().filter(|name| !name.contains('@')).map(|name| familiar(name)).collect();
                if tags.len() > 1 && !force {
                    return conflict(format!(
                        "it has several names ({}); use force to remove them all",
                        tags.join(", ")
                    ));
                }
                (all, true)
            }
        };
        for name in &gone {
            references.remove(name);
        }
        self.write_references(&references)?;
        let mut removed: Vec<Removed> = gone.iter().map(|name| Removed::Untagged(familiar(name))).collect();
        if delete {
            // The removed files are deleted after the lock is released.
            let mut trash = Staging::new(&self.tmp())?;
            removed.extend(self.delete(&id, &mut trash)?);
            drop(lock);
        }
        tracing::info!(image.id = %id, untagged = gone.len(), deleted = delete, "image removed");
        Ok(removed)
    }

    /// Removes layers and blobs that no image needs, for instance after a crash. Keeps the directories in `in_use`
    /// (paths as returned by [`Store::layers`]).
    pub fn collect(&self, in_use: &HashSet<PathBuf>) -> Result<Collected> {
        let lock = self.lock()?;
        let (layers, blobs) = self.needed()?;
        let mut collected = Collected::default();
        let mut trash = Staging::new(&self.tmp())?;
        let dir = self.layers_dir();
        for entry in fs::read_dir(&dir).map_err(io_at("read", &dir))? {
            let entry = entry.map_err(io_at("read", &dir))?;
            let kept = entry.file_name().to_str().is_some_and(|name| layers.contains(name));
            if kept || in_use.contains(&entry.path().join("diff")) {
                continue;
            }
            let file: Option<LayerFile> = read_json(&entry.path().join(LAYER_FILE)).ok().flatten();
            collected.bytes += file.map_or(0, |file| file.size);
            fs::rename(entry.path(), trash.fresh()).map_err(io_at("remove", &entry.path()))?;
            collected.layers += 1;
        }
        let (count, bytes) = self.blobs.retain(|hex| blobs.contains(hex))?;
        collected.blobs = count;
        collected.bytes += bytes;
        drop(lock);
        drop(trash);
        tracing::debug!(
            layers = collected.layers,
            blobs = collected.blobs,
            bytes = collected.bytes,
            "images collected"
        );
        Ok(collected)
    }

    /// Removes a record, with the layers and blobs that only it needs. The caller must hold the lock.
    fn delete(&self, id: &Digest, trash: &mut Staging) -> Result<Vec<Removed>> {
        let record = self.record(id);
        let path = self.record_path(id);
        fs::remove_file(&path).map_err(io_at("remove", &path))?;
        sync_parent(&path)?;
        let mut removed = vec![Removed::Deleted(id.to_string())];
        // The content of an image with a damaged record is removed by the next garbage collection.
        let Ok(record) = record else {
            return Ok(removed);
        };
        let (layers, blobs) = match self.needed() {
            Ok(needed) => needed,
            // The record of another image is damaged, so it is unknown which layers it shares with this one. Keep all.
            Err(error) => {
                tracing::warn!(image.id = %id, %error, "can't tell whether other images share the removed image's \
                    layers; keeping them until garbage collection");
                return Ok(removed);
            }
        };
        for layer in record.layers.iter().rev() {
            let path = self.layer_path(&layer.chain_id);
            if !layers.contains(Self::layer_name(&layer.chain_id)) && path.exists() {
                fs::rename(&path, trash.fresh()).map_err(io_at("remove", &path))?;
                removed.push(Removed::Deleted(layer.chain_id.to_string()));
            }
        }
        let own: HashSet<&str> = record.blobs().map(Digest::hex).collect();
        self.blobs.retain(|hex| !own.contains(hex) || blobs.contains(hex))?;
        Ok(removed)
    }

    /// Names of the layer directories and of the blobs that images need. Fails if a record can't be read.
    fn needed(&self) -> Result<(HashSet<String>, HashSet<String>)> {
        let records = self.ids()?.iter().map(|id| self.record(id)).collect::<Result<Vec<Record>>>()?;
        let builds = self.build_layers()?;
        let layers = records.iter().flat_map(|record| &record.layers).chain(&builds);
        let layers = layers.map(|layer| Self::layer_name(&layer.chain_id).to_owned()).collect();
        let blobs = records.iter().flat_map(Record::blobs).chain(builds.iter().map(|layer| &layer.blob.digest));
        let blobs = blobs.map(|digest| digest.hex().to_owned()).collect();
        Ok((layers, blobs))
    }
}

/// The name itself. If it is the last tag of a repository, also the names with a digest in that repository.
fn names_to_remove(name: &str, id: &Digest, references: &References) -> Vec<String> {
    let mut gone = vec![name.to_owned()];
    let Ok(reference) = Reference::parse(name) else {
        return gone;
    };
    let repository = reference.repository();
    let siblings: Vec<&String> = references
        .iter()
        .filter(|(other, target)| *target == id && *other != name)
        .map(|(other, _)| other)
        .filter(|other| Reference::parse(other).is_ok_and(|other| other.repository() == repository))
        .collect();
    let tagged = siblings.iter().any(|sibling| !sibling.contains('@'));
    if reference.tag().is_some() && !tagged {
        gone.extend(siblings.into_iter().cloned());
    }
    gone
}
