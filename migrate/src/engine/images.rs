//! The images of an engine with the storage driver `overlay2`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use skep_image::{Digest, chain_ids};

use super::Engine;
use crate::{Error, Result, file};

/// Size limit of an image's configuration in bytes.
const MAX_CONFIG: u64 = 4 << 20;
/// Size limit of other small files in bytes.
const MAX_LINE: u64 = 4096;

/// An image as Docker's engine has stored it.
#[derive(Debug, Clone)]
pub struct Image {
    /// `sha256:…`
    pub id: String,
    /// The names of the image, each with a tag or a digest.
    pub names: Vec<String>,
    /// The image configuration as JSON. Its digest is the image id.
    pub config: Vec<u8>,
    /// The layers of the image, the base first.
    pub layers: Vec<Layer>,
}

/// A layer that Docker's engine has unpacked.
#[derive(Debug, Clone)]
pub struct Layer {
    /// The digest of the layer's tar.
    pub diff_id: Digest,
    /// The directory with the layer's files, ready for an overlay mount.
    pub files: PathBuf,
    /// Describes how the tar is put together from the files.
    pub(super) parts: PathBuf,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Repositories {
    repositories: BTreeMap<String, BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct Config {
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    #[serde(default)]
    diff_ids: Vec<Digest>,
}

impl Engine {
    /// The images, by id. An image whose files are incomplete is an error in the list.
    ///
    /// # Errors
    /// The list of names is damaged.
    pub fn images(&self) -> Result<Vec<Result<Image>>> {
        let directory = self.root().join("image/overlay2");
        let repositories: Option<Repositories> = file::json(&directory.join("repositories.json"))?;
        let mut names: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, id) in repositories.into_iter().flat_map(|all| all.repositories.into_values()).flatten() {
            names.entry(id).or_default().push(name);
        }
        let configs = directory.join("imagedb/content/sha256");
        let ids = file::names(&configs)?;
        Ok(ids.iter().map(|id| self.image(&directory, &configs.join(id), id, &names)).collect())
    }

    fn image(&self, directory: &Path, path: &Path, id: &str, names: &BTreeMap<String, Vec<String>>) -> Result<Image> {
        let config = file::read(path, MAX_CONFIG)?;
        let damaged = |error: serde_json::Error| Error::damaged(path, error.to_string());
        let diff_ids = serde_json::from_slice::<Config>(&config).map_err(damaged)?.rootfs.diff_ids;
        let mut layers = Vec::new();
        for (chain_id, diff_id) in chain_ids(&diff_ids).into_iter().zip(diff_ids) {
            let layer = directory.join("layerdb/sha256").join(chain_id.hex());
            let cache_id = layer.join("cache-id");
            let name = String::from_utf8_lossy(&file::read(&cache_id, MAX_LINE)?).trim().to_owned();
            if name.is_empty() || name.contains(['/', '.']) {
                return Err(Error::damaged(&cache_id, "the file does not contain a valid directory name"));
            }
            let files = self.root().join("overlay2").join(name).join("diff");
            layers.push(Layer { diff_id, files, parts: layer.join("tar-split.json.gz") });
        }
        let id = format!("sha256:{id}");
        Ok(Image { names: names.get(&id).cloned().unwrap_or_default(), id, config, layers })
    }
}
