//! Copies images to and from the directory of a backup. Unlike `docker save`, that keeps each digest by which a service
//! may name them.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_image::{Digest, Fetched, Limits, Proven, Reference, Source, Store};

use crate::output;

/// The file that lists the images. Their documents and layers are next to it, named by their digests.
const LIST: &str = "images.json";

#[derive(Serialize, Deserialize)]
struct SavedImage {
    /// `NAME@DIGEST`.
    name: String,
    /// The image has the tag of that name.
    is_tagged: bool,
    /// Each with its media type.
    indexes: Vec<(Digest, String)>,
    manifest: (Digest, String),
    config: Digest,
}

/// Why an image was not copied.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Store(#[from] skep_image::Error),
    #[error(transparent)]
    Name(#[from] skep_image::reference::ParseError),
    #[error(transparent)]
    File(#[from] io::Error),
}

fn blob(directory: &Path, digest: &Digest) -> PathBuf {
    directory.join(digest.as_str())
}

/// Writes images into a directory. Returns why some are missing there.
pub(crate) fn save(store: &Store, images: &[(String, bool)], directory: &Path) -> io::Result<Vec<String>> {
    let put = |digest: Digest, content: &mut dyn io::Read| {
        let path = blob(directory, &digest);
        if !path.exists() {
            output::write(content, &path).inspect_err(|_| drop(fs::remove_file(&path)))?;
        }
        io::Result::Ok(digest)
    };
    let document = |mut content: &[u8]| put(Digest::of(content), &mut content);
    let save = |name: &str, is_tagged| -> Result<SavedImage, Error> {
        let image = store.documents(name.rsplit('@').next().unwrap_or(name))?;
        for layer in image.layers(&Limits::default())? {
            put(layer.digest.clone(), &mut store.open_blob(&layer.digest)?)?;
        }
        let indexes = image.indexes.into_iter().map(|(index, kind)| Ok((document(&index)?, kind)));
        Ok(SavedImage {
            name: name.to_owned(),
            is_tagged,
            indexes: indexes.collect::<io::Result<_>>()?,
            manifest: (document(&image.manifest)?, image.manifest_type),
            config: document(&image.config)?,
        })
    };
    let (mut saved, mut errors) = (Vec::new(), Vec::new());
    for (name, is_tagged) in images {
        match save(name, *is_tagged) {
            Ok(image) => saved.push(image),
            Err(error) => errors.push(format!("it lacks image {name}: {error}")),
        }
    }
    fs::write(directory.join(LIST), serde_json::to_vec(&saved)?)?;
    Ok(errors)
}

/// Installs the images of a directory.
pub(crate) fn load(store: &Store, directory: &Path) -> io::Result<()> {
    for saved in serde_json::from_slice::<Vec<SavedImage>>(&fs::read(directory.join(LIST))?)? {
        install(store, &saved, directory)
            .map_err(|error| io::Error::other(format!("image {}: {error}", saved.name)))?;
    }
    Ok(())
}

fn install(store: &Store, saved: &SavedImage, directory: &Path) -> Result<(), Error> {
    let (name, limits) = (Reference::parse(&saved.name)?, Limits::default());
    let read = |digest| fs::read(blob(directory, digest));
    let image = Fetched {
        indexes: saved
            .indexes
            .iter()
            .map(|(index, kind)| Ok((read(index)?, kind.clone())))
            .collect::<io::Result<_>>()?,
        manifest: read(&saved.manifest.0)?,
        manifest_type: saved.manifest.1.clone(),
        config: read(&saved.config)?,
        references: Vec::from_iter(saved.is_tagged.then(|| name.clone().without_digest())),
        pinned: Vec::from_iter(name.digest().map(|digest| name.pinned(digest.clone()))),
        in_registry: false,
        for_task: !saved.is_tagged,
        proven: Proven::All,
    };
    let mut piece = vec![0; 1 << 20];
    for layer in image.layers(&limits)?.iter().filter(|layer| !store.has_blob(&image, &layer.digest)) {
        let mut download = store.download(&image.source(), &layer.digest, layer.size, &limits)?;
        download.restart()?;
        let mut file = File::open(blob(directory, &layer.digest))?;
        while let count @ 1.. = file.read(&mut piece)? {
            download.write(&piece[..count])?;
        }
        download.finish()?;
    }
    Ok(store.install_fetched(&image, &mut Downloaded, &limits).map(drop)?)
}

/// The store has all layers before the installation begins.
struct Downloaded;

impl Source for Downloaded {
    fn wait(&mut self, _: &Digest) -> skep_image::Result<()> {
        Ok(())
    }

    fn unpacked(&mut self, _: &Digest) {}
}
