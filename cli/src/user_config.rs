//! The user's Docker configuration, `~/.docker/config.json`, which is shared with the `docker` command.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_common::Hinted;
use skep_common::path::HOME_VARIABLE;
use skep_common::token::{PREFIX, TokenText};

/// The member with the name of the current context of `docker`.
const CURRENT_CONTEXT: &str = "currentContext";

/// The content of `config.json`.
pub(crate) struct UserConfig {
    /// Path of the file.
    pub(crate) path: PathBuf,
    /// The whole content, including members that Skep does not use.
    pub(crate) config: Value,
}

/// The configuration directory.
pub(crate) fn directory() -> Result<PathBuf> {
    let dir = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from);
    let home = || std::env::var_os(HOME_VARIABLE).map(|home| PathBuf::from(home).join(".docker"));
    dir.or_else(home).with_context(|| format!("neither DOCKER_CONFIG nor {HOME_VARIABLE} is set"))
}

impl UserConfig {
    /// Reads the file. If it does not exist, the configuration is empty.
    pub(crate) fn read() -> Result<Self> {
        let path = directory()?.join("config.json");
        let config = read_json(&path)?.unwrap_or_else(|| json!({}));
        Ok(Self { path, config })
    }

    /// The context that `docker` uses; empty for the default one.
    pub(crate) fn current_context(&self) -> &str {
        self.config[CURRENT_CONTEXT].as_str().unwrap_or_default()
    }

    /// Lets `docker` use its default context.
    pub(crate) fn clear_current_context(&mut self) {
        self.config[CURRENT_CONTEXT] = "".into();
    }

    /// Writes the file atomically.
    pub(crate) fn write(&self) -> Result<()> {
        write_json(&self.path, &self.config)
    }
}

/// Reads a JSON file; `None` if it does not exist.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    match std::fs::read(path) {
        Ok(bytes) => {
            serde_json::from_slice(&bytes).map(Some).with_context(|| format!("{} is not valid JSON", path.display()))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Replaces a file atomically. Only the owner can read it.
pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> Result<()> {
    write(path, format!("{}\n", serde_json::to_string_pretty(value)?).as_bytes())
}

/// Like [`write_json`], for any content.
pub(crate) fn write(path: &Path, content: &[u8]) -> Result<()> {
    let made = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    made.and_then(|()| skep_common::file::replace_durably(path, content))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// The user's token: `SKEP_TOKEN`, or else the one that the `docker` command sends.
pub(crate) fn token() -> Result<Option<TokenText>> {
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct WithHeaders {
        http_headers: std::collections::BTreeMap<String, String>,
    }

    // An empty value is an error too: the command would otherwise run with all rights of the socket.
    if let Some(text) = std::env::var_os("SKEP_TOKEN") {
        let invalid = || {
            Hinted::new(
                "SKEP_TOKEN is empty, or is not a token",
                format!("a token begins with {PREFIX}; \"skep token create\" makes one"),
            )
        };
        return text.to_str().and_then(TokenText::parse).map(Some).with_context(invalid);
    }
    let file = UserConfig::read().ok().and_then(|file| serde_json::from_value::<WithHeaders>(file.config).ok());
    let header = file
        .into_iter()
        .flat_map(|file| file.http_headers)
        .find(|(name, _)| name.eq_ignore_ascii_case("authorization"));
    Ok(header.and_then(|(_, value)| TokenText::parse(value.split_once(' ')?.1)))
}
