//! Contexts: names for nodes. They are shared with the `docker` command, but each program has its own selection: over
//! ssh, `docker` would reach the server's Docker engine, and not Skep.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use skep_client::{Certificates, DEFAULT_HOST, NodeAddress};
use skep_common::Hinted;

use crate::flags::input;
use crate::user_config::{self, UserConfig};

/// The context that is used if the user has selected none.
pub(crate) const DEFAULT: &str = "default";

/// The file in the configuration directory that has the name of the selected context.
const SELECTION: &str = "skep-context.json";

/// The content of a context's `meta.json`.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContextFile {
    pub(crate) name: String,
    metadata: Option<Metadata>,
    endpoints: Endpoints,
}

#[derive(Default, Serialize, Deserialize)]
struct Metadata {
    #[serde(rename = "Description", skip_serializing_if = "Option::is_none")]
    description: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Endpoints {
    docker: DockerEndpoint,
}

#[derive(Default, Serialize, Deserialize)]
struct DockerEndpoint {
    #[serde(rename = "Host", default)]
    host: String,
    /// Only for `docker`: Skep always verifies the node.
    #[serde(rename = "SkipTLSVerify", skip_serializing_if = "Option::is_none")]
    skip_tls_verify: Option<bool>,
}

impl ContextFile {
    pub(crate) fn description(&self) -> Option<&String> {
        self.metadata.as_ref()?.description.as_ref()
    }

    /// The address of the node.
    pub(crate) fn host(&self) -> &String {
        &self.endpoints.docker.host
    }

    /// The default context, which has no file.
    fn of_environment() -> Self {
        let endpoints = Endpoints { docker: DockerEndpoint { host: default_host(), skip_tls_verify: None } };
        Self { name: DEFAULT.to_owned(), metadata: Some(Metadata::default()), endpoints }
    }
}

/// The directories of a context.
struct Directories {
    meta: PathBuf,
    tls: PathBuf,
}

impl Directories {
    fn of(name: &str) -> Result<Self> {
        let id = hex::encode(Sha256::digest(name));
        let contexts = user_config::directory()?.join("contexts");
        Ok(Self { meta: contexts.join("meta").join(&id), tls: contexts.join("tls").join(&id) })
    }

    fn certificates(&self) -> Certificates {
        Certificates::in_directory(&self.tls.join("docker"))
    }
}

/// Reads a context: as a [`ContextFile`], or with all fields for `inspect`.
pub(crate) fn read<T: DeserializeOwned>(name: &str) -> Result<T> {
    if name == DEFAULT {
        return Ok(serde_json::from_value(serde_json::to_value(ContextFile::of_environment())?)?);
    }
    user_config::read_json(&Directories::of(name)?.meta.join("meta.json"))?.with_context(|| {
        Hinted::new(format!("context {name:?} does not exist"), "`skep context ls` lists the contexts")
    })
}

/// The node's address from the environment, which has precedence over the current context.
pub(crate) fn host_of_environment() -> Option<String> {
    let mut hosts = ["SKEP_HOST", "DOCKER_HOST"].into_iter().filter_map(|name| std::env::var(name).ok());
    hosts.find(|host| !host.is_empty())
}

/// The address of the default context.
pub(crate) fn default_host() -> String {
    host_of_environment().unwrap_or_else(|| DEFAULT_HOST.to_owned())
}

/// The current context: that of the environment, or else the selected one.
pub(crate) fn current() -> Result<String> {
    if host_of_environment().is_some() {
        return Ok(DEFAULT.to_owned());
    }
    std::env::var("DOCKER_CONTEXT").ok().filter(|name| !name.is_empty()).map_or_else(selected, Ok)
}

fn selected() -> Result<String> {
    Ok(user_config::read_json(&user_config::directory()?.join(SELECTION))?.unwrap_or_else(|| DEFAULT.to_owned()))
}

/// The address of a context; `None`: of the current one.
pub(crate) fn address(name: Option<&str>) -> Result<NodeAddress> {
    let name = name.map_or_else(current, |name| Ok(name.to_owned()))?;
    let context: ContextFile = read(&name)?;
    let certificates = Some(Directories::of(&name)?.certificates()).filter(|files| files.authority.exists());
    NodeAddress::parse(&context.endpoints.docker.host, certificates).with_context(|| format!("context {name}"))
}

/// All contexts, in the order of their names.
pub(crate) fn all() -> Result<Vec<ContextFile>> {
    let mut contexts = vec![ContextFile::of_environment()];
    for entry in std::fs::read_dir(user_config::directory()?.join("contexts/meta")).into_iter().flatten() {
        contexts.extend(user_config::read_json::<ContextFile>(&entry?.path().join("meta.json"))?);
    }
    contexts.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(contexts)
}

/// Selects a context for Skep.
pub(crate) fn choose(name: &str) -> Result<()> {
    user_config::write_json(&user_config::directory()?.join(SELECTION), &name)
}

/// Whether a new context can have this name.
pub(crate) fn is_valid_name(name: &str) -> bool {
    let valid = |byte: u8| byte.is_ascii_alphanumeric() || b"_.+-".contains(&byte);
    name.len() > 1 && name.bytes().all(valid) && name.as_bytes()[0].is_ascii_alphanumeric() && name != DEFAULT
}

/// Stores a new context, with copies of the files for TLS.
pub(crate) fn create(name: &str, description: &str, host: &str, tls: Option<Certificates>) -> Result<()> {
    ensure!(is_valid_name(name), "invalid name {name:?}: use letters, digits, and after the first one also _ . + -");
    let directories = Directories::of(name)?;
    ensure!(!directories.meta.exists(), Hinted::new(format!("context {name:?} already exists"), "remove it first"));
    NodeAddress::parse(host, None)?;
    if let Some(Certificates { authority, certificate, key }) = tls {
        let read = |path: PathBuf| input::read(&path).with_context(|| format!("{} can't be read", path.display()));
        let to = directories.certificates();
        let files = [(to.authority, read(authority)?), (to.certificate, read(certificate)?), (to.key, read(key)?)];
        for (path, content) in files {
            user_config::write(&path, &content)?;
        }
    }
    let context = ContextFile {
        name: name.to_owned(),
        metadata: Some(Metadata { description: Some(description.to_owned()) }),
        endpoints: Endpoints { docker: DockerEndpoint { host: host.to_owned(), skip_tls_verify: Some(false) } },
    };
    user_config::write_json(&directories.meta.join("meta.json"), &context)
}

/// Removes a context. `force`: even one that Skep or `docker` has selected.
pub(crate) fn remove(name: &str, force: bool) -> Result<()> {
    ensure!(name != DEFAULT, "context \"default\" cannot be removed");
    read::<ContextFile>(name)?;
    let mut docker = UserConfig::read()?;
    let (is_own, is_dockers) = (selected()? == name, docker.current_context() == name);
    for (program, is_used) in [("skep", is_own), ("docker", is_dockers)] {
        let hint = format!("select another one with `{program} context use`, or give --force");
        ensure!(force || !is_used, Hinted::new(format!("context {name:?} is in use"), hint));
    }
    if is_own {
        choose(DEFAULT)?;
    }
    if is_dockers {
        docker.clear_current_context();
        docker.write()?;
    }
    let Directories { meta, tls } = Directories::of(name)?;
    for directory in [meta, tls] {
        match std::fs::remove_dir_all(&directory) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("failed to remove {}", directory.display()));
            }
            _ => {}
        }
    }
    Ok(())
}
