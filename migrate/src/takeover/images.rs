//! Gives images to the image store of Skep. Docker may be running, because images never change.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use serde_json::json;
use skep_image::{Adoption, Limits, Reference, Store, UnpackedLayer};

use crate::engine::{Image, StoredImage};
use crate::{Error, Result};

/// Opens the image store in the data directory of Skep.
///
/// # Errors
/// The directory can't be used.
pub fn open_store(data_dir: &Path) -> Result<Store> {
    let directory = data_dir.join("images");
    Store::open(&directory).map_err(|source| Error::Image { image: directory.display().to_string(), source })
}

/// Adds an image with its names to the store. Both engines have hard links to the same files.
///
/// # Errors
/// A layer that is damaged, or a store that is full.
pub fn adopt_image(adoption: &mut Adoption, image: &Image) -> Result<()> {
    let failed = |source| Error::Image { image: image.names.first().unwrap_or(&image.id).clone(), source };
    let names = image.names.iter().filter_map(|name| Reference::parse(name).ok());
    let names: Vec<Reference> = names.collect();
    let write_tars: Vec<_> =
        image.layers.iter().map(|layer| |out: &mut dyn std::io::Write| layer.write_tar(out)).collect();
    let layers = image.layers.iter().zip(&write_tars);
    let layers = layers.map(|(layer, write_tar)| UnpackedLayer {
        diff_id: layer.diff_id.clone(),
        files: &layer.files,
        write_tar,
    });
    adoption.add(&image.config, &layers.collect::<Vec<_>>(), &names).map_err(failed).map(drop)
}

/// Adds an image of containerd's store, which has the original manifest and the packed layers.
///
/// # Errors
/// An image that is damaged or incomplete, or a store that is full.
pub fn load_image(store: &Store, data_dir: &Path, image: &StoredImage) -> Result<()> {
    let layout = data_dir.join("docker-image");
    // An interrupted run may have left this directory.
    remove(&layout)?;
    let result = write_layout(&layout, image).and_then(|()| {
        let failed = |source| Error::Image { image: image.names.first().unwrap_or(&image.digest).clone(), source };
        store.load_dir(&layout, &Limits::default()).map_err(failed)
    });
    remove(&layout)?;
    result.map(drop)
}

fn remove(directory: &Path) -> Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(Error::io("remove", directory)(error)),
        _ => Ok(()),
    }
}

/// Makes a directory with the image in the OCI layout. Its files are hard links where that is possible.
fn write_layout(layout: &Path, image: &StoredImage) -> Result<()> {
    let blobs = layout.join("blobs/sha256");
    fs::create_dir_all(&blobs).map_err(Error::io("create", &blobs))?;
    for blob in &image.blobs {
        let link = blobs.join(blob.file_name().unwrap_or_default());
        if fs::hard_link(blob, &link).is_err() {
            fs::copy(blob, &link).map_err(Error::io("copy", blob))?;
        }
    }
    let size = blobs.join(image.digest.trim_start_matches("sha256:"));
    let size = fs::metadata(&size).map_err(Error::io("read", &size))?.len();
    let manifests = image.names.iter().map(|name| {
        json!({
            "mediaType": image.media_type, "digest": image.digest, "size": size,
            "annotations": { "io.containerd.image.name": name },
        })
    });
    let index = json!({ "schemaVersion": 2, "manifests": manifests.collect::<Vec<_>>() });
    for (name, content) in [("oci-layout", json!({ "imageLayoutVersion": "1.0.0" })), ("index.json", index)] {
        let path = layout.join(name);
        fs::write(&path, content.to_string()).map_err(Error::io("write", &path))?;
    }
    Ok(())
}
