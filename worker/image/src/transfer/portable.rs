//! Prepares images for transfer to a registry or another node.
//!
//! Registries only get compressed layers, so uncompressed layers are compressed once. Both forms are kept, because the
//! image can be known by the digest of either manifest.

use std::io::Read;

use crate::codec::{Compression, sniff};
use crate::digest::Digest;
use crate::error::{Error, Result, io_at};
use crate::load::stage_document;
use crate::manifest::{Descriptor, Manifest, OCI_MANIFEST, layer_media_type};
use crate::parallel::ParallelGzip;
use crate::proof::Proven;
use crate::reference::{Reference, by_content};
use crate::store::blob::{self, Staged};
use crate::store::staging::{Staging, sync_parent};
use crate::store::{Compressed, Image, Record, Store, write_json};
use crate::transfer::fetched::Fetched;

/// The manifest and the blobs to send.
#[derive(Clone, Debug)]
pub struct Portable {
    /// The image's id.
    pub id: String,
    /// The manifest.
    pub manifest: Vec<u8>,
    /// Its media type.
    pub manifest_type: String,
    /// Its digest.
    pub digest: Digest,
    /// The config.
    pub config: Descriptor,
    /// The layers, base first.
    pub layers: Vec<Descriptor>,
}

impl Store {
    /// The image with compressed layers, for a registry.
    pub fn portable(&self, name_or_id: &str) -> Result<Portable> {
        let (id, _) = self.find(name_or_id, &self.references()?)?;
        let record = self.compressed(self.record(&id)?)?;
        let (manifest, layers) = match record.compressed {
            Some(compressed) => (compressed.manifest, compressed.layers),
            None => (record.manifest, record.layers.into_iter().map(|layer| layer.blob).collect()),
        };
        Ok(Portable {
            id: id.to_string(),
            manifest: self.blobs.document(&manifest.digest)?,
            manifest_type: manifest.media_type,
            digest: manifest.digest,
            config: record.config,
            layers,
        })
    }

    /// The documents of the image `DIGEST` or `NAME@DIGEST`, for another node.
    pub fn documents(&self, name: &str) -> Result<Fetched> {
        let digest = &Digest::parse(by_content(name)).map_err(|_| Error::NotFound(name.to_owned()))?;
        let (id, _) = self.find(name, &self.references()?)?;
        let record = self.record(&id)?;
        let compressed = record.compressed.map(|other| other.manifest).filter(|manifest| manifest.digest == *digest);
        let manifest = compressed.unwrap_or(record.manifest);
        let mut documents = Fetched {
            indexes: Vec::new(),
            manifest: self.blobs.document(&manifest.digest)?,
            manifest_type: manifest.media_type,
            config: self.blobs.document(&record.config.digest)?,
            references: Vec::new(),
            pinned: Vec::new(),
            in_registry: record.in_registry,
            for_task: false,
            proven: Proven::default(),
        };
        // The requested index refers to the manifest directly, or through another index.
        for index in record.indexes.iter().skip_while(|index| index.digest != *digest) {
            if documents.is_named_by(digest) {
                break;
            }
            documents.indexes.push((self.blobs.document(&index.digest)?, index.media_type.clone()));
        }
        if documents.is_named_by(digest) { Ok(documents) } else { Err(Error::NotFound(digest.to_string())) }
    }

    /// The descriptor by which other nodes can request an image, and whether a registry has the image.
    pub fn descriptor_of(&self, name_or_id: &str) -> Result<(Descriptor, bool)> {
        let references = self.references()?;
        let (id, name) = self.find(name_or_id, &references)?;
        let (record, name) = (self.record(&id)?, name.as_deref().map(Reference::parse).transpose()?);
        // The index of another repository may have any image for other platforms.
        let is_own = |index: &&Descriptor| {
            name.as_ref().is_none_or(|name| references.contains_key(&name.pinned(index.digest.clone()).to_string()))
        };
        let first = record.indexes.iter().find(is_own).unwrap_or(&record.manifest);
        Ok((first.clone(), record.in_registry))
    }

    /// An image that was built or loaded on this node and that no registry has.
    pub fn built_here(&self, name: &str) -> Result<Option<(Descriptor, Image)>> {
        match self.descriptor_of(name) {
            Ok((descriptor, false)) => Ok(Some((descriptor, self.resolve(name)?))),
            Ok((_, true)) | Err(Error::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether the blobs of an image's layers exist. One that was found damaged is missing, but containers still run.
    pub fn has_layer_blobs(&self, name_or_id: &str) -> Result<bool> {
        let (id, _) = self.find(name_or_id, &self.references()?)?;
        Ok(self.record(&id)?.layers.iter().all(|layer| self.blobs.contains(&layer.blob.digest)))
    }

    /// The images that lack the blob of a layer, by id.
    pub fn damaged_images(&self) -> Result<Vec<Image>> {
        let mut ids = self.ids()?;
        ids.retain(|id| {
            self.record(id)
                .is_ok_and(|record| record.layers.iter().any(|layer| !self.blobs.contains(&layer.blob.digest)))
        });
        ids.sort_by(|a, b| a.as_str().cmp(b.as_str()));
        // An image that was removed meanwhile is not found.
        Ok(ids.iter().filter_map(|id| self.resolve(id.as_str()).ok()).collect())
    }

    /// The original content of a blob. If it is damaged, the last read fails.
    pub fn open_blob(&self, digest: &Digest) -> Result<Box<dyn Read + Send>> {
        self.blobs.open(digest)
    }

    /// Stores the digest of a pushed image.
    pub fn pushed(&self, id: &str, name: &Reference, digest: &Digest) -> Result<()> {
        let _lock = self.lock()?;
        let mut references = self.references()?;
        let (id, _) = self.find(id, &references)?;
        references.insert(name.pinned(digest.clone()).to_string(), id.clone());
        self.write_references(&references)?;
        let record = Record { in_registry: true, ..self.record(&id)? };
        write_json(&self.record_path(&id), &record)
    }

    /// Compresses uncompressed layers, and adds a second manifest with compressed layers to the record.
    fn compressed(&self, mut record: Record) -> Result<Record> {
        let is_stored = |layer: &Descriptor| self.blobs.contains(&layer.digest);
        if record.compressed.as_ref().is_some_and(|compressed| compressed.layers.iter().all(is_stored)) {
            return Ok(record);
        }
        let mut staging = self.stage()?;
        let mut packed: Vec<Staged> = Vec::new();
        let mut layers: Vec<Descriptor> = Vec::new();
        for layer in &record.layers {
            let (compression, _) = sniff(self.blobs.open(&layer.blob.digest)?).map_err(Error::reading)?;
            if compression != Compression::None {
                layers.push(layer.blob.clone());
                continue;
            }
            let blob = self.gzip(&layer.blob.digest, &mut staging)?;
            layers.push(blob.descriptor(&layer_media_type(blob.compression)));
            packed.push(blob);
        }
        if packed.is_empty() {
            return Ok(record);
        }
        let config = Descriptor { platform: None, annotations: None, ..record.config.clone() };
        let manifest = stage_document(&mut staging, &Manifest::new(config, layers.clone()))?;
        let descriptor = manifest.descriptor(OCI_MANIFEST);
        packed.push(manifest);
        self.sync()?;
        let _lock = self.lock()?;
        // Another call may have changed or removed the record in the meantime.
        record = self.record(&record.id)?;
        for blob in &packed {
            self.blobs.adopt(blob)?;
        }
        sync_parent(&self.blobs.dir().join("any"))?;
        record.compressed = Some(Compressed { manifest: descriptor, layers });
        write_json(&self.record_path(&record.id), &record)?;
        Ok(record)
    }

    fn gzip(&self, digest: &Digest, staging: &mut Staging) -> Result<Staged> {
        let path = staging.fresh();
        let packed = ParallelGzip::new(self.blobs.open(digest)?);
        blob::stage(packed, path.clone()).map_err(|error| match error {
            Error::Archive { source: Some(source), .. } => io_at("compress", &path)(source),
            other => other,
        })
    }
}
