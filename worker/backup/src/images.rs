//! Copies images to and from the directory of a backup. Unlike `docker save`, that keeps each digest by which a service
//! may name them.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_image::{Digest, Fetched, Limits, Proven, Reference, Source, Store};

use crate::output;
use crate::repository::{Repository, Snapshot};

/// The file that lists the images. Their documents and layers are next to it, named by their digests.
const LIST: &str = "images.json";
/// The most snapshots that are searched for an image. The last one has it, unless a search has failed before.
const MAX_SEARCHED: usize = 10;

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

fn digest_of(name: &str) -> &str {
    name.rsplit('@').next().unwrap_or(name)
}

fn read_list(directory: &Path) -> io::Result<Vec<SavedImage>> {
    Ok(serde_json::from_slice(&fs::read(directory.join(LIST))?)?)
}

/// Installs the images that the store lacks from earlier snapshots. A restore reads only the newest one, so that has to
/// have them too.
pub(crate) fn reinstall(
    store: &Store,
    images: &[(String, bool)],
    repository: &Repository,
    scratch: &Path,
) -> io::Result<()> {
    let names = images.iter().map(|(name, _)| name.as_str());
    let lacking = names.filter(|name| store.documents(digest_of(name)).is_err()).collect();
    for (snapshot, names) in find_saved(repository, lacking, scratch)? {
        let directory = tempfile::tempdir_in(scratch)?;
        repository.restore(&snapshot, directory.path())?;
        for saved in read_list(directory.path())?.into_iter().filter(|saved| names.contains(&saved.name)) {
            // Another image may have the tag now.
            install(store, &SavedImage { is_tagged: false, ..saved }, directory.path())
                .map_err(|error| io::Error::other(error.to_string()))?;
        }
    }
    Ok(())
}

/// The newest snapshots that have these images, each with the names of its images among them.
pub(crate) fn find_saved(
    repository: &Repository,
    mut names: Vec<&str>,
    scratch: &Path,
) -> io::Result<Vec<(Snapshot, Vec<String>)>> {
    let mut found = Vec::new();
    for snapshot in repository.snapshots()?.into_iter().rev().take(MAX_SEARCHED) {
        if names.is_empty() {
            break;
        }
        let directory = tempfile::tempdir_in(scratch)?;
        repository.restore_part(&snapshot, Some(LIST), directory.path())?;
        let saved = read_list(directory.path())?.into_iter().map(|saved| saved.name);
        let saved: Vec<String> = saved.filter(|name| names.contains(&name.as_str())).collect();
        names.retain(|name| saved.iter().all(|other| other != name));
        found.extend((!saved.is_empty()).then_some((snapshot, saved)));
    }
    Ok(found)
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
        let image = store.documents(digest_of(name))?;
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
    for saved in read_list(directory)? {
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
