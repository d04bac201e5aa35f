//! Finds the images in an archive, and verifies the digests of their documents.

use std::collections::BTreeMap;

use crate::config::host_architecture;
use crate::digest::Digest;
use crate::error::{Error, Result};
use crate::limits::Limits;
use crate::manifest::{
    self, DOCKER_FILE, Descriptor, DockerManifest, INDEX_FILE, Index, LAYOUT_FILE, Manifest, OCI_MANIFEST, Platform,
    blob_path,
};
use crate::reference::Reference;
use crate::store::blob::Staged;
use crate::store::staging::Staging;

use super::bundle::Bundle;
use super::{Candidate, LayerBlob, Origin, parse, shorten};

/// Maximum nesting of indexes.
const MAX_NESTING: usize = 4;

/// The images for this machine's platform, without duplicates, in the order of the archive.
pub(super) fn candidates(bundle: &Bundle, staging: &mut Staging, limits: &Limits) -> Result<Vec<Candidate>> {
    let mut found = ArchiveImages { bundle, limits, images: Vec::new() };
    let layout = bundle.get(LAYOUT_FILE).is_some() && bundle.get(INDEX_FILE).is_some();
    if layout {
        found.oci()?;
    }
    if let Some(file) = bundle.get(DOCKER_FILE) {
        let manifests: Vec<DockerManifest> = parse(&file.document(limits.json_bytes)?, DOCKER_FILE)?;
        for manifest in manifests {
            found.docker(&manifest, staging)?;
        }
    } else if !layout {
        let why = format!("neither {DOCKER_FILE} nor {LAYOUT_FILE} with {INDEX_FILE} is in it; is it an image at all?");
        return Err(Error::Archive { why, source: None });
    }
    if found.images.is_empty() {
        return Err(Error::Invalid("the archive lists no image".to_owned()));
    }
    Ok(found.images)
}

struct ArchiveImages<'a> {
    bundle: &'a Bundle,
    limits: &'a Limits,
    images: Vec<Candidate>,
}

impl ArchiveImages<'_> {
    fn oci(&mut self) -> Result<()> {
        let file = self.bundle.require(INDEX_FILE)?;
        let index: Index = parse(&file.document(self.limits.json_bytes)?, INDEX_FILE)?;
        let architecture = host_architecture();
        let fitting: Vec<&Descriptor> =
            index.manifests.iter().filter(|descriptor| descriptor.runs_on(architecture)).collect();
        if fitting.is_empty() && !index.manifests.is_empty() {
            return Err(no_platform(&index.manifests, architecture));
        }
        // An image is usually listed once for each of its names.
        let mut names: BTreeMap<&Digest, Vec<Reference>> = BTreeMap::new();
        for descriptor in &fitting {
            let of_image = names.entry(&descriptor.digest).or_default();
            of_image.extend(reference_of(descriptor));
        }
        for descriptor in fitting {
            if let Some(references) = names.remove(&descriptor.digest) {
                let mut digests = Vec::new();
                let chosen = self.descend(descriptor, &mut digests, MAX_NESTING)?;
                self.manifest(&chosen, references, digests)?;
            }
        }
        Ok(())
    }

    /// Follows indexes to the manifest for this machine. `digests` gets the digests of all visited documents.
    fn descend(&self, descriptor: &Descriptor, digests: &mut Vec<Digest>, left: usize) -> Result<Descriptor> {
        digests.push(descriptor.digest.clone());
        if !descriptor.is_index() {
            return Ok(descriptor.clone());
        }
        if left == 0 {
            return Err(Error::Invalid(format!("image indexes are nested more than {MAX_NESTING} levels deep")));
        }
        let file = self.content(descriptor)?;
        let index: Index = parse(&file.document(self.limits.json_bytes)?, "index")?;
        match manifest::choose(&index.manifests, &Platform::host()) {
            Some(chosen) => self.descend(chosen, digests, left - 1),
            None => Err(no_platform(&index.manifests, host_architecture())),
        }
    }

    fn manifest(&mut self, descriptor: &Descriptor, references: Vec<Reference>, digests: Vec<Digest>) -> Result<()> {
        let file = self.content(descriptor)?;
        let manifest: Manifest = parse(&file.document(self.limits.json_bytes)?, "manifest")?;
        let config = self.content(&manifest.config)?;
        let mut layers = Vec::new();
        for layer in &manifest.layers {
            layers.push(LayerBlob::here(&layer.media_type, self.content(layer)?));
        }
        let manifest_type = match (&descriptor.media_type, manifest.media_type) {
            (stated, _) if !stated.is_empty() => stated.clone(),
            (_, own) if !own.is_empty() => own,
            _ => OCI_MANIFEST.to_owned(),
        };
        let config_type = manifest.config.media_type;
        self.add(Candidate {
            config,
            config_type,
            manifest: file,
            manifest_type,
            layers,
            references,
            digests,
            origin: Origin::default(),
        });
        Ok(())
    }

    fn docker(&mut self, stated: &DockerManifest, staging: &mut Staging) -> Result<()> {
        let mut references = Vec::new();
        for tag in stated.repo_tags.iter().flatten() {
            references.push(Reference::parse(tag)?);
        }
        let config = self.bundle.require(&stated.config)?.clone();
        if let Some(image) = self.images.iter_mut().find(|image| image.config.digest == config.digest) {
            merge(&mut image.references, references);
            return Ok(());
        }
        // The name of the config contains its digest. If the digests differ, the config was changed.
        let stem = stated.config.rsplit('/').next().unwrap_or_default().trim_end_matches(".json");
        if let Ok(named) = Digest::parse(&format!("sha256:{stem}"))
            && named != config.digest
        {
            return Err(mismatch("a config", &named, &config.digest));
        }
        let layers = stated.layers.iter().map(|name| self.bundle.require(name).cloned()).collect::<Result<_>>()?;
        self.add(Candidate::of_blobs(config, layers, references, staging)?);
        Ok(())
    }

    fn add(&mut self, candidate: Candidate) {
        match self.images.iter_mut().find(|image| image.config.digest == candidate.config.digest) {
            Some(image) => merge(&mut image.references, candidate.references),
            None => self.images.push(candidate),
        }
    }

    /// The content of a descriptor. Verifies digest and size.
    fn content(&self, descriptor: &Descriptor) -> Result<Staged> {
        let path = blob_path(&descriptor.digest);
        let blob = self.bundle.require(&path)?;
        if blob.digest != descriptor.digest {
            return Err(mismatch(&path, &descriptor.digest, &blob.digest));
        }
        if blob.size != descriptor.size {
            let (actual, stated) = (blob.size, descriptor.size);
            return Err(Error::Invalid(format!(
                "{path} has {actual} bytes, but the image manifest specifies {stated}"
            )));
        }
        Ok(blob.clone())
    }
}

fn merge(into: &mut Vec<Reference>, more: Vec<Reference>) {
    for reference in more {
        if !into.contains(&reference) {
            into.push(reference);
        }
    }
}

fn mismatch(what: &str, expected: &Digest, actual: &Digest) -> Error {
    Error::DigestMismatch { what: what.to_owned(), expected: expected.clone(), actual: actual.clone() }
}

fn no_platform(descriptors: &[Descriptor], architecture: &str) -> Error {
    let offered = shorten(&manifest::platforms(descriptors));
    Error::Invalid(format!("no image for linux/{architecture} in the archive; it offers: {offered}"))
}

/// The name of an image in an index. `None` if there is only a tag without a repository.
fn reference_of(descriptor: &Descriptor) -> Option<Reference> {
    let full = descriptor.annotation(manifest::NAME_ANNOTATION);
    let short = descriptor.annotation(manifest::REF_ANNOTATION).filter(|name| name.contains(['/', ':']));
    let name = full.or(short)?;
    match Reference::parse(name) {
        Ok(reference) => Some(reference),
        Err(error) => {
            tracing::warn!(name = shorten(name), %error, "ignored an invalid image name in the archive");
            None
        }
    }
}
