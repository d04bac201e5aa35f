//! The images of an engine that keeps them in containerd's store. New installations of Docker 29 do so, earlier
//! versions with the feature `containerd-snapshotter`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::Engine;
use super::bolt::Database;
use crate::{Error, Result, file};

/// Where the packages of distributions and of Docker keep containerd's data.
const CONTAINERD: &str = "/var/lib/containerd";
/// The database with the names of images, below the directory of containerd.
const DATABASE: &str = "io.containerd.metadata.v1.bolt/meta.db";
/// The directory with manifests, configurations and layers, each named by its digest.
const BLOBS: &str = "io.containerd.content.v1.content/blobs/sha256";
/// The bucket with Docker's images. Other namespaces belong to other programs, such as Kubernetes.
const IMAGES: [&str; 3] = ["v1", "moby", "images"];
/// Start of the names that Docker gives to images without a name.
const DANGLING: &str = "moby-dangling@";
/// Size limit of an index or manifest in bytes.
const MAX_DOCUMENT: u64 = 4 << 20;
/// Maximum number of documents and layers of an image, with those of all platforms.
const MAX_BLOBS: usize = 10_000;

/// An image in containerd's store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredImage {
    /// The names of the image, each with a tag or a digest.
    pub names: Vec<String>,
    /// The digest of its index or manifest, `sha256:…`.
    pub digest: String,
    /// The media type of its index or manifest.
    pub media_type: String,
    /// The files of its documents and layers that the store has. The name of a file is its digest without `sha256:`.
    pub blobs: Vec<PathBuf>,
}

/// The references in an index or manifest.
#[derive(Default, Deserialize)]
struct Document {
    #[serde(default)]
    manifests: Vec<Descriptor>,
    #[serde(default)]
    layers: Vec<Descriptor>,
    config: Option<Descriptor>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
}

impl Engine {
    /// The directory of the containerd that this engine uses: one of its own, or that of the machine.
    fn containerd(&self) -> PathBuf {
        let own = self.root().join("containerd/daemon");
        if own.is_dir() { own } else { CONTAINERD.into() }
    }

    /// Whether the images are in none of the places where they are expected.
    #[must_use]
    pub fn has_unknown_image_store(&self) -> bool {
        !self.root().join("image/overlay2").is_dir() && !self.containerd().join(DATABASE).exists()
    }

    /// The images with names in containerd's store. An image whose files are incomplete is an error in the list.
    ///
    /// # Errors
    /// The database of the store is damaged.
    pub fn stored_images(&self) -> Result<Vec<Result<StoredImage>>> {
        stored_images(&self.containerd())
    }
}

fn stored_images(containerd: &Path) -> Result<Vec<Result<StoredImage>>> {
    let Some(database) = Database::read(&containerd.join(DATABASE))? else { return Ok(Vec::new()) };
    let [version, namespace, images] = IMAGES;
    let mut names: BTreeMap<(String, String), Vec<String>> = BTreeMap::new();
    for name in database.buckets_in(&IMAGES)? {
        let target = database.bucket_at(&[version, namespace, images, &name, "target"])?;
        let value = |wanted: &str| {
            let value = target.iter().find(|(key, _)| key == wanted.as_bytes()).map(|(_, value)| value.as_slice());
            String::from_utf8_lossy(value.unwrap_or_default()).into_owned()
        };
        if !name.starts_with(DANGLING) {
            names.entry((value("digest"), value("mediatype"))).or_default().push(name);
        }
    }
    let directory = containerd.join(BLOBS);
    let images = names.into_iter().map(|((digest, media_type), names)| {
        let blobs = blobs(&directory, &digest)?;
        Ok(StoredImage { names, digest, media_type, blobs })
    });
    Ok(images.collect())
}

/// Finds the files of an image. Those of other platforms are usually missing.
fn blobs(directory: &Path, digest: &str) -> Result<Vec<PathBuf>> {
    let mut found = BTreeSet::new();
    // Whether a blob is a document that refers to others.
    let mut next = vec![(digest.to_owned(), true)];
    while let Some((digest, is_document)) = next.pop() {
        let name = digest.strip_prefix("sha256:").unwrap_or_default();
        if name.len() != 64 || !name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Error::damaged(directory, format!("{digest:?} is not a digest")));
        }
        let path = directory.join(name);
        if !path.exists() || !found.insert(path.clone()) {
            continue;
        }
        if found.len() > MAX_BLOBS {
            return Err(Error::damaged(&path, "an image has too many parts"));
        }
        if is_document {
            let document = file::read(&path, MAX_DOCUMENT)?;
            let document: Document =
                serde_json::from_slice(&document).map_err(|error| Error::damaged(&path, error.to_string()))?;
            next.extend(document.manifests.into_iter().map(|manifest| (manifest.digest, true)));
            next.extend(document.config.into_iter().chain(document.layers).map(|blob| (blob.digest, false)));
        }
    }
    if found.is_empty() {
        return Err(Error::damaged(directory, format!("{digest} is missing")));
    }
    Ok(found.into_iter().collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn images_have_their_names_and_files() {
        let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("samples/containerd");
        let images: Vec<_> = stored_images(&sample).unwrap().into_iter().map(Result::unwrap).collect();
        assert_eq!(images.len(), 1);
        let image = &images[0];
        assert_eq!(image.names, ["docker.io/library/whoami:latest", "registry.example:5000/team/app:1.2"]);
        assert_eq!(image.media_type, "application/vnd.oci.image.manifest.v1+json");
        // The sample has the manifest and the configuration, but not the layer.
        assert_eq!(image.blobs.len(), 2);
        assert!(image.blobs.iter().any(|path| image.digest.ends_with(path.file_name().unwrap().to_str().unwrap())));
        assert!(stored_images(Path::new("/nowhere")).unwrap().is_empty());
        assert!(blobs(&sample.join(BLOBS), "sha256:../../x").is_err());
    }
}
