//! The volumes and other mounts of a new container.

use std::path::{Component, Path};

use anyhow::{Context, Result};
use skep_model::docker::{ContainerCreateBody, Mount, MountType};

use crate::flags::parse;

#[derive(Debug, clap::Args)]
pub(super) struct StorageFlags {
    /// Bind mount a volume
    #[arg(short, long, value_parser = parse::volume)]
    volume: Vec<String>,
    /// Attach a filesystem mount to the container
    #[arg(long)]
    mount: Vec<String>,
    /// Mount a tmpfs directory
    #[arg(long)]
    tmpfs: Vec<String>,
    /// Mount volumes from the specified container(s)
    #[arg(long)]
    volumes_from: Vec<String>,
    /// Mount the container's root filesystem as read only
    #[arg(long)]
    read_only: bool,
    /// Size of /dev/shm
    #[arg(long)]
    shm_size: Option<String>,
}

impl StorageFlags {
    pub(super) fn apply(self, body: &mut ContainerCreateBody) -> Result<()> {
        let binds = self.volume.iter().filter_map(|volume| volume.split_once(':'));
        let binds = binds.map(|(source, rest)| Ok(format!("{}:{rest}", absolute_source(source)?)));
        let tmpfs = self.tmpfs.iter().map(|mount| {
            let (path, options) = mount.split_once(':').unwrap_or((mount, ""));
            (path.to_owned(), options.to_owned())
        });
        let host = body.host_config.get_or_insert_default();
        host.binds = Some(binds.collect::<Result<_>>()?);
        host.mounts = Some(parse::each(&self.mount, mount)?);
        host.tmpfs = Some(tmpfs.collect());
        host.volumes_from = Some(self.volumes_from);
        host.readonly_rootfs = Some(self.read_only);
        host.shm_size = parse::given(&self.shm_size, parse::bytes)?;
        body.volumes = Some(self.volume.into_iter().filter(|volume| !volume.contains(':')).collect());
        Ok(())
    }
}

/// Parses the value of `--mount`.
fn mount(text: &str) -> Result<Mount> {
    let mut mount = parse::mount(text)?;
    if let (Some(MountType::BIND), Some(source)) = (mount.typ, &mut mount.source) {
        *source = absolute_source(source)?;
    }
    Ok(mount)
}

/// Makes the source of a mount absolute if it starts with a dot, as `docker` does. No name of a volume starts with one.
fn absolute_source(source: &str) -> Result<String> {
    if !source.starts_with('.') {
        return Ok(source.to_owned());
    }
    anyhow::ensure!(cfg!(unix), "{source} is a Windows path, but nodes run Linux: use a volume, or a path on the node");
    let mut path = std::env::current_dir().context("the current directory can't be read")?;
    for component in Path::new(source).components() {
        match component {
            Component::ParentDir => _ = path.pop(),
            Component::Normal(name) => path.push(name),
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    Ok(path.display().to_string())
}
