//! The volumes of an engine.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;
use skep_model::docker::VolumeCreateRequest;

use super::Engine;
use super::bolt::Database;
use crate::{Error, Result, file};

const LOCAL: &str = "local";

/// A volume as Docker's engine has stored it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Volume {
    /// The name of the volume.
    pub name: String,
    /// `local`, or the name of a plugin.
    pub driver: String,
    /// The labels that users gave to the volume.
    #[serde(deserialize_with = "or_empty")]
    pub labels: BTreeMap<String, String>,
    /// `type`, `o` and `device`, for a file system that is mounted.
    #[serde(deserialize_with = "or_empty")]
    pub options: BTreeMap<String, String>,
    /// The directory with its content. Volumes of plugins have none.
    #[serde(skip)]
    pub content: Option<PathBuf>,
}

/// Docker writes `null` for an empty map.
fn or_empty<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> std::result::Result<BTreeMap<String, String>, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

impl Volume {
    /// Whether Skep has the driver.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.driver.is_empty() || self.driver == LOCAL
    }

    /// The body of the request that creates the volume.
    #[must_use]
    pub fn request(&self) -> VolumeCreateRequest {
        VolumeCreateRequest {
            name: Some(self.name.clone()),
            driver: Some(LOCAL.to_owned()),
            driver_opts: Some(self.options.clone().into_iter().collect()),
            labels: Some(self.labels.clone().into_iter().collect()),
            cluster_volume_spec: None,
        }
    }
}

impl Engine {
    /// The volumes, by name.
    ///
    /// # Errors
    /// A file that is damaged.
    pub fn volumes(&self) -> Result<Vec<Volume>> {
        let directory = self.root().join("volumes");
        let path = directory.join("metadata.db");
        let entries = Database::read(&path)?.map_or(Ok(Vec::new()), |database| database.bucket("volumes"))?;
        let mut volumes: BTreeMap<String, Volume> = BTreeMap::new();
        for (name, value) in entries {
            let name = String::from_utf8_lossy(&name).into_owned();
            let volume: Volume = serde_json::from_slice(&value)
                .map_err(|error| Error::damaged(&path, format!("volume {name}: {error}")))?;
            volumes.insert(name.clone(), Volume { name, ..volume });
        }
        for name in file::names(&directory)? {
            let content = directory.join(&name).join("_data");
            if content.is_dir() {
                // Early versions of Docker stored no metadata for volumes.
                let volume = volumes.entry(name.clone()).or_insert_with(|| Volume { name, ..Volume::default() });
                volume.content = Some(content);
            }
        }
        Ok(volumes.into_values().collect())
    }
}
