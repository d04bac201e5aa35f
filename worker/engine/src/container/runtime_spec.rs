//! Collects what the runtime's specification of a container needs from this node: layers, mounts, namespaces and DNS
//! settings. [`spec`] then builds the specification.

use std::path::PathBuf;
use std::sync::Arc;

use skep_image::Image;
use skep_proto::v1::{self, LocalContainer, LocalNetworkMode, MountType};
use skep_proto::{NamespaceMode, PathUse, RequiredPath};
use skep_runtime::{Namespace, Namespaces, State};
use tokio::task::spawn_blocking;

use crate::container::Containers;
use crate::container::networking::resolver;
use crate::container::state::ContainerEntry;
use crate::container::{log_driver, spec};
use crate::error::{Error, Result};

/// The node's own network namespace, as the shim of a container sees it.
pub(crate) const HOST_NETWORK: &str = "/proc/self/ns/net";

impl Containers {
    /// The network namespace that a container joins; `None`: a new, empty namespace.
    pub(crate) async fn network_namespace(&self, entry: &ContainerEntry) -> Result<Option<PathBuf>> {
        let record = entry.record();
        Ok(match record.network_mode() {
            LocalNetworkMode::Bridge => Some(self.0.networks.node.sandboxes().join(entry.sandbox_id())),
            LocalNetworkMode::Host => Some(PathBuf::from(HOST_NETWORK)),
            LocalNetworkMode::None => None,
            LocalNetworkMode::Container => {
                Some(PathBuf::from(format!("/proc/{}/ns/net", self.process_of(&record.network_container).await?)))
            }
        })
    }

    /// Builds the runtime's specification of a container. `netns`: the network namespace to join; `None`: a new, empty
    /// namespace.
    pub(crate) async fn runtime_spec(
        &self,
        container: &LocalContainer,
        image: &Image,
        netns: Option<PathBuf>,
    ) -> Result<skep_runtime::ContainerSpec> {
        let layers = self.layers(image).await?;
        // A container that shares the network of another container also uses its names.
        let other = match container.network_mode() {
            LocalNetworkMode::Container => self.find(&container.network_container).ok().map(|other| other.record()),
            _ => None,
        };
        let named = other.as_deref().unwrap_or(container);
        let on_host = named.network_mode() == LocalNetworkMode::Host;
        let without_resolver = on_host || container.network_mode() == LocalNetworkMode::None;
        let host_resolver = without_resolver.then(|| {
            let host = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
            spec::plain_resolv_conf(container, host)
        });
        let dns = Arc::clone(&self.0.dns.borrow());
        let (trees, ids) = self.mounted_images(container).await?;
        let given = spec::SpecInputs {
            image,
            layers,
            dns: &dns,
            named,
            gateway: self.node_address(named),
            host_resolver: host_resolver.or_else(|| resolver::direct(named, &dns)),
            mounts: self.mounts(container).await?,
            trees,
            namespaces: self.namespaces(container, netns).await?,
            log_server: log_driver::address(container.log_driver.as_ref()).await?,
        };
        let mut made = spec::of_container(container, given)?;
        let names = Vec::from_iter(container.spec.iter().flat_map(|spec| crate::volumes::names_of(&spec.mounts)));
        if !names.is_empty() {
            let volumes = self.0.volumes.clone();
            made.security.fence = spawn_blocking(move || volumes.fence_for(names.into_iter())).await?;
        }
        if on_host {
            made.names.base_hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
        }
        if !ids.is_empty() {
            made.labels.push((spec::MOUNTED_LABEL.to_owned(), ids.join(",")));
        }
        Ok(made)
    }

    /// The images that are mounted in a container, and their ids.
    async fn mounted_images(&self, container: &LocalContainer) -> Result<(Vec<skep_runtime::Tree>, Vec<String>)> {
        let (mut trees, mut ids) = (Vec::new(), Vec::new());
        let mounts = container.spec.iter().flat_map(|spec| &spec.mounts);
        for mount in mounts.filter(|mount| mount.r#type() == MountType::Image) {
            let source = skep_proto::image::pinned_source(mount);
            let name = if mount.image_id.is_empty() { &source } else { &mount.image_id };
            let image = self.image(skep_image::reference::by_source(name)).await?;
            trees.push(spec::tree(mount, self.layers(&image).await?)?);
            ids.push(image.id);
        }
        Ok((trees, ids))
    }

    /// The directories of an image's layers, the base first.
    async fn layers(&self, image: &Image) -> Result<Vec<PathBuf>> {
        let (store, id) = (Arc::clone(&self.0.images), image.id.clone());
        let layers = spawn_blocking(move || store.layers(&id)).await?;
        layers.map_err(|error| Error::failed(&format!("layers of image {}", image.id), &error))
    }

    /// The address at which a container reaches the node. It belongs to a bridge that exists while the container runs.
    fn node_address(&self, container: &LocalContainer) -> String {
        let first = container.networks.first().and_then(|at| self.0.networks.local.find(&at.network_id).ok());
        match first {
            Some(network) => network.gateway.split('/').next().unwrap_or_default().to_owned(),
            None if container.network_mode() == LocalNetworkMode::Host => std::net::Ipv4Addr::LOCALHOST.to_string(),
            None => self.0.networks.node.gateway().map(|gateway| gateway.to_string()).unwrap_or_default(),
        }
    }

    /// Prepares the mounts of a container: opens its volumes, and creates missing source directories if requested.
    async fn mounts(&self, container: &LocalContainer) -> Result<Vec<skep_runtime::Mount>> {
        let mut mounts = container.spec.as_ref().map(|spec| spec.mounts.clone()).unwrap_or_default();
        mounts.retain(|mount| mount.r#type() != MountType::Image);
        let open = |containers: &Containers, id: &str, mount: &v1::Mount| {
            let source = match mount.r#type() {
                MountType::Volume => containers.0.volumes.open_for(id, &mount.source)?,
                MountType::Bind => PathBuf::from(&mount.source),
                MountType::Tmpfs | MountType::Image => PathBuf::new(),
            };
            if mount.r#type() == MountType::Bind {
                prepare_source(id, &source, mount.create_source)?;
            }
            let is_own =
                mount.r#type() == MountType::Volume && source == containers.0.volumes.mountpoint(&mount.source);
            let mut made = spec::mount(mount, source)?;
            if let skep_runtime::Mount::Bind { of_the_node, .. } = &mut made {
                // A volume may be a directory of the node.
                *of_the_node = !is_own;
            }
            Ok(made)
        };
        if mounts.iter().all(|mount| mount.r#type() == MountType::Tmpfs) {
            return mounts.iter().map(|mount| open(self, &container.id, mount)).collect();
        }
        let (containers, id) = (self.clone(), container.id.clone());
        spawn_blocking(move || mounts.iter().map(|mount| open(&containers, &id, mount)).collect()).await?
    }

    /// The namespaces that a container shares.
    async fn namespaces(&self, container: &LocalContainer, net: Option<PathBuf>) -> Result<Namespaces> {
        let spec = container.spec.as_ref();
        let mode = |read: fn(&v1::ContainerSpec) -> &String| spec.map(read).map_or("", String::as_str);
        Ok(Namespaces {
            net,
            pid: self.namespace(mode(|spec| &spec.pid_mode), "pid").await?,
            ipc: self.namespace(mode(|spec| &spec.ipc_mode), "ipc").await?,
            uts: self.namespace(mode(|spec| &spec.uts_mode), "uts").await?,
            users: None,
            host_users: mode(|spec| &spec.userns_mode) == "host",
            host_cgroups: spec.is_some_and(|spec| spec.host_cgroup_namespace),
        })
    }

    async fn namespace(&self, mode: &str, kind: &str) -> Result<Namespace> {
        Ok(match NamespaceMode::of(mode) {
            NamespaceMode::Container(other) => {
                Namespace::Of(PathBuf::from(format!("/proc/{}/ns/{kind}", self.process_of(other).await?)))
            }
            NamespaceMode::Host => Namespace::Host,
            NamespaceMode::Own | NamespaceMode::WithoutShm => Namespace::Own,
        })
    }

    /// The first process of a container that runs.
    async fn process_of(&self, reference: &str) -> Result<i32> {
        let id = self.find(reference).map(|entry| entry.record().id.clone());
        if let Ok(State::Running { pid, .. }) = self.0.runtime.state(id.as_deref().unwrap_or(reference)).await {
            return Ok(pid);
        }
        id?;
        Err(self.not_running(reference, format!("cannot join the namespace of a non running container: {reference}")))
    }
}

/// Makes sure that the source of a bind mount exists. An empty directory may hide that the data is on another node, so
/// it is created only on request, and logged.
fn prepare_source(container_id: &str, source: &std::path::Path, create: bool) -> Result<()> {
    let shown = source.display();
    if source.exists() {
        return Ok(());
    }
    if !create {
        return Err(missing_path(&RequiredPath { used_as: PathUse::BindSource, path: shown.to_string() }));
    }
    std::fs::create_dir_all(source)
        .map_err(|error| Error::failed(&format!("mount source {shown} can't be created"), &error))?;
    tracing::warn!(container.id = container_id, path = %shown, "the source of a bind mount was missing; created an empty directory");
    Ok(())
}

/// The error for a container that needs a path which this node lacks.
pub(crate) fn missing_path(RequiredPath { used_as, path }: &RequiredPath) -> Error {
    let advice = if *used_as == PathUse::BindSource { "create it here, or " } else { "" };
    Error::Invalid(format!(
        "{used_as} does not exist on this node: {path}; {advice}run the container on a node that has it"
    ))
}
