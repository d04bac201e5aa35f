//! Refuses containers that could never run, before anything is created.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use skep_common::container::NodeNamespaces;
use skep_image::Image;
use skep_proto::NamespaceMode;
use skep_proto::v1::{FineLimits, LocalContainer, LocalNetworkMode, MountType};
use tokio::task::spawn_blocking;

use crate::container::{Containers, cpus, files, spec};
use crate::error::{Error, Result};
use crate::network::dns::NodeDns;

/// Validates a container. Returns the first error.
pub(crate) fn container(record: &LocalContainer, image: &Image) -> Result<()> {
    spec::check_log(record.log_driver.as_ref())?;
    let limits = record.resources.and_then(|resources| resources.limits).unwrap_or_default();
    cpus::check_share(limits.nano_cpus)?;
    if let Some(spec) = &record.spec {
        cpus::check_sets(spec.fine_limits.as_ref().unwrap_or(&FineLimits::default()))?;
        let network = record.network_mode() == LocalNetworkMode::Host;
        let shared = NodeNamespaces { network, ipc: NamespaceMode::of(&spec.ipc_mode) == NamespaceMode::Host };
        let checked = spec.sysctls.keys().try_for_each(|name| shared.check_sysctl(name));
        checked.map_err(|error| Error::Invalid(error.to_string()))?;
    }
    let mut mounts = Vec::new();
    let mut trees = Vec::new();
    for mount in record.spec.iter().flat_map(|spec| &spec.mounts) {
        if mount.r#type() == MountType::Image {
            trees.push(spec::tree(mount, vec![PathBuf::from("/")])?);
            continue;
        }
        let bind = mount.r#type() == MountType::Bind;
        if bind && !mount.create_source && !std::path::Path::new(&mount.source).exists() {
            let path = &mount.source;
            let text = format!("invalid mount config for type \"bind\": bind source path does not exist: {path}");
            return Err(Error::Invalid(text));
        }
        mounts.push(spec::mount(mount, PathBuf::from(if bind { &mount.source } else { "/" }))?);
    }
    let given = spec::SpecInputs {
        image,
        layers: vec![PathBuf::from("/")],
        dns: &NodeDns::default(),
        named: record,
        gateway: Ipv4Addr::LOCALHOST.to_string(),
        host_resolver: None,
        mounts,
        trees,
        namespaces: skep_runtime::Namespaces::default(),
        log_server: None,
    };
    spec::of_container(record, given)?.validate().map_err(|error| Error::Invalid(error.to_string()))
}

impl Containers {
    /// Refuses a container that shares namespaces with one that does not exist, or is linked to it.
    pub(super) fn check_references(&self, record: &LocalContainer) -> Result<()> {
        let modes = record.spec.iter().flat_map(|spec| [&spec.pid_mode, &spec.ipc_mode]);
        let shared = modes.filter_map(|mode| NamespaceMode::of(mode).container());
        let linked = record.links.iter().map(|link| link.split_once(':').map_or(link.as_str(), |(name, _)| name));
        for name in shared.chain(linked) {
            // Not `NotFound`: clients would assume that the image is missing, and pull it.
            self.find(name).map_err(|_| Error::Invalid(format!("No such container: {name}")))?;
        }
        Ok(())
    }

    /// Refuses a working directory that is a file in the image.
    pub(super) async fn check_directory(&self, record: &LocalContainer, image: &Image, path: &str) -> Result<()> {
        let path = PathBuf::from(skep_tree::root::clean(path));
        let is_mounted = |mount: &skep_proto::v1::Mount| path.starts_with(&mount.target);
        if path.parent().is_none() || record.spec.iter().flat_map(|spec| &spec.mounts).any(is_mounted) {
            return Ok(());
        }
        let (store, id) = (Arc::clone(&self.0.images), image.id.clone());
        let found = spawn_blocking(move || files::file_on_the_way(&store.layers(&id).ok()?, &path).ok()?).await?;
        match found {
            // Read errors are reported when the container starts.
            None => Ok(()),
            Some(file) => Err(Error::Invalid(format!("Cannot mkdir: {} is not a directory", file.display()))),
        }
    }
}
