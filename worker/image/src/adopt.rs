//! Takes over images of another container engine on this machine. The files of their unpacked layers are not copied:
//! both engines have hard links to them. Images that containers use are never changed, so the other engine can continue
//! to use them.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::Path;

use crate::codec::{Compression, Hashing};
use crate::digest::{Digest, chain_ids};
use crate::error::{Error, Result, io_at};
use crate::limits::{LimitExceeded, Limits};
use crate::manifest::{Descriptor, layer_media_type};
use crate::reference::Reference;
use crate::snapshot::{Snapshot, Workspace};
use crate::store::blob;
use crate::store::{LayerFile, LayerRecord, Loaded, Store};

/// Writes the tar of a layer.
type WriteTar<'a> = dyn Fn(&mut dyn Write) -> io::Result<()> + 'a;

/// A layer that another engine has unpacked.
pub struct UnpackedLayer<'a> {
    /// The digest of the layer's tar archive.
    pub diff_id: Digest,
    /// The directory with its files, as overlayfs needs them.
    pub files: &'a Path,
    /// Writes the tar archive of the layer. Its digest is verified.
    pub write_tar: &'a WriteTar<'a>,
}

/// Takes over several images, which may have layers in common.
#[derive(Debug)]
pub struct Adoption {
    workspace: Workspace,
    /// The blobs of layers that were taken over.
    blobs: HashMap<Digest, Descriptor>,
}

impl Store {
    /// Starts to take over images.
    pub fn adoption(&self) -> Result<Adoption> {
        Ok(Adoption { workspace: self.workspace()?, blobs: HashMap::new() })
    }
}

impl Adoption {
    /// Takes over an image: its original configuration, and its layers, the base first. Names with a digest are those
    /// that a registry has for it. An image that exists already only gets the names.
    pub fn add(&mut self, config: &[u8], layers: &[UnpackedLayer<'_>], names: &[Reference]) -> Result<Loaded> {
        let store = self.workspace.store().clone();
        let id = Digest::of(config);
        let (pinned, names): (Vec<Reference>, Vec<Reference>) =
            names.iter().cloned().partition(|name| name.digest().is_some());
        let snapshot = match store.record(&id) {
            Ok(record) => Snapshot { layers: record.layers },
            Err(Error::NotFound(_)) => self.layers(layers)?,
            Err(error) => return Err(error),
        };
        let loaded = self.workspace.create_image(config, &snapshot, &names)?;
        if !pinned.is_empty() {
            let _lock = store.lock()?;
            let mut references = store.references()?;
            references.extend(pinned.iter().map(|name| (name.to_string(), id.clone())));
            store.write_references(&references)?;
        }
        Ok(loaded)
    }

    fn layers(&mut self, layers: &[UnpackedLayer<'_>]) -> Result<Snapshot> {
        LimitExceeded::check("layers of an image", layers.len() as u64, Limits::default().layers as u64)?;
        let diff_ids: Vec<Digest> = layers.iter().map(|layer| layer.diff_id.clone()).collect();
        let mut snapshot = Snapshot::default();
        for (layer, chain_id) in layers.iter().zip(chain_ids(&diff_ids)) {
            let blob = self.layer(layer, &chain_id)?;
            snapshot.layers.push(LayerRecord { chain_id, diff_id: layer.diff_id.clone(), blob });
            let _lock = self.workspace.store().lock()?;
            self.workspace.lease(&snapshot)?;
        }
        Ok(snapshot)
    }

    fn layer(&mut self, layer: &UnpackedLayer<'_>, chain_id: &Digest) -> Result<Descriptor> {
        let store = self.workspace.store().clone();
        let blob = match self.blobs.get(&layer.diff_id) {
            Some(known) => known.clone(),
            None => {
                let blob = self.blob(layer)?;
                self.blobs.insert(layer.diff_id.clone(), blob.clone());
                blob
            }
        };
        if store.layer_file(chain_id)?.is_some() {
            return Ok(blob);
        }
        let staged = self.workspace.path();
        fs::create_dir(&staged).map_err(io_at("create", &staged))?;
        let size = self.files(layer, &staged.join("diff"))?;
        let file = LayerFile { chain_id: chain_id.clone(), diff_id: layer.diff_id.clone(), size };
        let _lock = self.workspace.publish(&staged, &file)?;
        Ok(blob)
    }

    /// Adds the layer's tar to the store. If the store has it, only its size is determined.
    fn blob(&self, layer: &UnpackedLayer<'_>) -> Result<Descriptor> {
        let store = self.workspace.store();
        let (digest, size) = if store.blobs.contains(&layer.diff_id) {
            let mut content = Hashing::new(io::sink());
            (layer.write_tar)(&mut content).map_err(io_at("read", layer.files))?;
            let (_, digest, size) = content.finish();
            (digest, size)
        } else {
            let (tar, ()) = blob::create(self.workspace.path(), |out| (layer.write_tar)(out))?;
            if tar.digest == layer.diff_id {
                store.sync()?;
                let _lock = store.lock()?;
                store.blobs.adopt(&tar)?;
            }
            (tar.digest, tar.size)
        };
        if digest != layer.diff_id {
            let what = format!("the layer in {}", layer.files.display());
            return Err(Error::DigestMismatch { what, expected: layer.diff_id.clone(), actual: digest });
        }
        Ok(Descriptor::new(&layer_media_type(Compression::None), digest, size))
    }

    /// Creates the directory with the layer's files. Returns their size in bytes.
    fn files(&self, layer: &UnpackedLayer<'_>, target: &Path) -> Result<u64> {
        let open = |path: &Path| File::open(path).map_err(io_at("open", path));
        fs::create_dir(target).map_err(io_at("create", target))?;
        let into = open(target)?;
        match skep_tree::link_directory(open(layer.files)?.as_fd(), into.as_fd()) {
            Ok(bytes) => return Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
            Err(error) => return Err(io_at("link the files of", layer.files)(error)),
        }
        // On another file system, the files are copied.
        skep_tree::remove(target).map_err(io_at("remove", target))?;
        let tar = self.workspace.store().blobs.open(&layer.diff_id)?;
        let (unpacked, bytes) = self.workspace.unpack(tar, layer.diff_id.as_str())?;
        fs::rename(&unpacked, target).map_err(io_at("create", target))?;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn tar(content: &[u8]) -> Vec<u8> {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_cksum();
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_data(&mut header, "file", content).unwrap();
        archive.into_inner().unwrap()
    }

    #[test]
    fn an_image_is_taken_over_without_a_copy_of_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let files = dir.path().join("files");
        fs::create_dir(&files).unwrap();
        fs::write(files.join("file"), "content").unwrap();
        let tar = tar(b"content");
        let write_tar = |out: &mut dyn Write| out.write_all(&tar);
        let layer = |diff_id: Digest| UnpackedLayer { diff_id, files: &files, write_tar: &write_tar };
        let diff_id = Digest::of(&tar);
        let config =
            format!(r#"{{"architecture":"amd64","os":"linux","rootfs":{{"type":"layers","diff_ids":["{diff_id}"]}}}}"#);
        let store = Store::open(&dir.path().join("store")).unwrap();
        let mut adoption = store.adoption().unwrap();
        let of_registry = Digest::of(b"manifest of the registry");
        let names = [Reference::parse("web:1").unwrap(), Reference::parse(&format!("web@{of_registry}")).unwrap()];
        let wrong = adoption.add(config.as_bytes(), &[layer(Digest::of(b"other"))], &names).unwrap_err();
        assert!(matches!(wrong, Error::DigestMismatch { .. }), "{wrong}");
        assert!(store.list().unwrap().is_empty());
        for _ in 0..2 {
            let loaded = adoption.add(config.as_bytes(), &[layer(diff_id.clone())], &names).unwrap();
            assert_eq!(loaded.id, Digest::of(config.as_bytes()).to_string());
        }
        drop(adoption);
        // Services may name it by the digest of the registry.
        let image = store.resolve(&format!("web:1@{of_registry}")).unwrap();
        assert_eq!((image.references, image.size), (vec!["web:1".to_owned()], 7));
        let unpacked = store.layers(&image.id).unwrap().remove(0).join("file");
        let inode = |path: &Path| std::os::unix::fs::MetadataExt::ino(&fs::metadata(path).unwrap());
        assert_eq!(inode(&unpacked), inode(&files.join("file")));
        store.save(&["web:1"], io::sink()).unwrap();
    }
}
