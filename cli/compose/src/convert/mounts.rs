//! What is mounted into the containers of a service: volumes, memory, images, secrets and configs. See [`super::binds`]
//! for files of the machine.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use skep_common::container::tmpfs_option;
use skep_model::docker::{
    Mount, MountImageOptions, MountTmpfsOptions, MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig,
    TaskSpecContainerSpecConfigs, TaskSpecContainerSpecFile, TaskSpecContainerSpecFile1, TaskSpecContainerSpecSecrets,
};

use super::objects::DataKind;
use super::{Converter, given, options};
use crate::error::{Problem, Result};
use crate::files::clean;
use crate::model::{ByteSize, ComposeMountType, ComposeService, DataReference, ServiceMount, TmpfsSettings};
use crate::syntax::cost::VALUE_BYTES;

/// Where the memory that processes share is mounted.
const SHARED_MEMORY: &str = "/dev/shm";
/// The permissions of a secret or config, if the file gives none.
pub(super) const DEFAULT_MODE: u32 = 0o444;

/// The mounts, secrets and configs of a container.
#[derive(Default)]
pub(super) struct ContainerFiles {
    pub(super) mounts: Vec<Mount>,
    pub(super) secrets: Vec<TaskSpecContainerSpecSecrets>,
    pub(super) configs: Vec<TaskSpecContainerSpecConfigs>,
    /// The paths at which the Compose file mounts something. That hides the content of a directory which is mounted
    /// above.
    pub(super) targets: BTreeSet<PathBuf>,
}

/// Where a container has a secret or config, and with which permissions.
pub(super) struct DataTarget {
    pub(super) path: String,
    pub(super) uid: String,
    pub(super) gid: String,
    pub(super) mode: u32,
}

impl ContainerFiles {
    /// Adds a secret or config. `object`: its name in the cluster.
    pub(super) fn add(&mut self, kind: DataKind, object: String, target: DataTarget) {
        let (name, uid, gid, mode) = (Some(target.path), Some(target.uid), Some(target.gid), Some(target.mode));
        match kind {
            DataKind::Secret => self.secrets.push(TaskSpecContainerSpecSecrets {
                file: Some(TaskSpecContainerSpecFile { name, uid, gid, mode }),
                secret_name: Some(object),
                secret_id: None,
            }),
            DataKind::Config => self.configs.push(TaskSpecContainerSpecConfigs {
                file: Some(TaskSpecContainerSpecFile1 { name, uid, gid, mode }),
                config_name: Some(object),
                ..TaskSpecContainerSpecConfigs::default()
            }),
        }
    }
}

impl Converter<'_> {
    pub(super) fn container_files(&mut self, service: &ComposeService) -> Result<ContainerFiles> {
        let mut files = ContainerFiles::default();
        for kind in [DataKind::Secret, DataKind::Config] {
            for reference in kind.references(service) {
                let (name, target) =
                    self.reference(kind, reference).map_err(|error| error.below(&format!("{}s", kind.word())))?;
                files.targets.insert(clean(Path::new(&target.path)));
                files.add(kind, name, target);
            }
        }
        let in_memory = service.tmpfs.iter().filter_map(|entry| entry.split(':').next());
        let targets = service.volumes.iter().map(|mount| mount.target.as_str()).chain(in_memory);
        files.targets.extend(targets.map(|target| clean(&Path::new("/").join(target))));
        for mount in &service.volumes {
            self.mount(mount, &mut files)?;
        }
        for entry in &service.tmpfs {
            files.mounts.push(short_tmpfs(entry)?);
        }
        // A mount of the user has precedence.
        let is_mounted = files.mounts.iter().any(|mount| mount.target.as_deref() == Some(SHARED_MEMORY));
        if let Some(size) = given(service.shm_size.0).filter(|_| !is_mounted) {
            files
                .mounts
                .push(tmpfs(SHARED_MEMORY, MountTmpfsOptions { size_bytes: Some(size), mode: None, options: None }));
        }
        Ok(files)
    }

    fn reference(&self, kind: DataKind, reference: &DataReference) -> Result<(String, DataTarget)> {
        let DataReference { source, target, uid, gid, mode } = reference;
        let undefined = || Problem::Undefined { kind: kind.word(), name: source.clone() };
        let data = kind.defined(self.file).get(source).ok_or_else(undefined)?;
        let mode = mode.map_or(DEFAULT_MODE, |mode| mode.0);
        if mode == 0 {
            return Err(
                Problem::Unsupported("nodes take 0 for the default, which all users can read; use 0400").at("mode")
            );
        }
        let or = |value: &str, default: &str| if value.is_empty() { default.to_owned() } else { value.to_owned() };
        let target = DataTarget { path: or(target, source), uid: or(uid, "0"), gid: or(gid, "0"), mode };
        Ok((self.name(source, &data.name, data.external)?, target))
    }

    fn mount(&mut self, mount: &ServiceMount, files: &mut ContainerFiles) -> Result<()> {
        if mount.target.is_empty() {
            return Err(Problem::Expected("the path in the container").at("volumes.target"));
        }
        let target = skep_common::path::clean(&mount.target);
        let common =
            Mount { target: Some(target.clone()), read_only: mount.read_only.and_then(given), ..Mount::default() };
        let kind = mount.r#type.unwrap_or(ComposeMountType::Volume);
        // These settings limit a mount, and the other types would ignore them.
        for (key, own_type, is_set) in [
            ("volumes.volume.subpath", ComposeMountType::Volume, !mount.volume.subpath.is_empty()),
            ("volumes.image.subpath", ComposeMountType::Image, !mount.image.subpath.is_empty()),
            ("volumes.tmpfs", ComposeMountType::Tmpfs, mount.tmpfs != TmpfsSettings::default()),
        ] {
            if is_set && kind != own_type {
                return Err(Problem::Contradicts("the type of the mount").at(key));
            }
        }
        let converted = match kind {
            ComposeMountType::Bind => return self.bind(mount, common, files),
            ComposeMountType::Volume => self.volume(mount, common)?,
            ComposeMountType::Tmpfs => {
                let (size_bytes, mode) = (given(mount.tmpfs.size.0), mount.tmpfs.mode.map(i64::from));
                Mount {
                    read_only: common.read_only,
                    ..tmpfs(&target, MountTmpfsOptions { size_bytes, mode, options: None })
                }
            }
            ComposeMountType::Image => Mount {
                typ: Some(MountType::IMAGE),
                source: Some(mount.source.clone()),
                image_options: given(MountImageOptions { subpath: given(mount.image.subpath.clone()) }),
                ..common
            },
        };
        files.mounts.push(converted);
        Ok(())
    }

    /// The first task creates a volume, so each mount has the settings and the labels of the volume, with the name of
    /// the stack.
    fn volume(&mut self, mount: &ServiceMount, common: Mount) -> Result<Mount> {
        let mut settings = MountVolumeOptions {
            no_copy: given(mount.volume.nocopy),
            subpath: given(mount.volume.subpath.clone()),
            labels: Some(self.labels(&mount.volume.labels)),
            driver_config: None,
        };
        let mut source = None;
        if !mount.source.is_empty() {
            let undefined = || Problem::Undefined { kind: "volume", name: mount.source.clone() }.at("volumes");
            let volume = self.file.volumes.get(&mount.source).ok_or_else(undefined)?;
            let name = self.name(&mount.source, &volume.name, volume.external)?;
            if volume.external {
                self.document.external_volumes.push(name.clone());
                settings.labels = None;
            } else {
                let texts =
                    volume.labels.iter().chain(&volume.driver_opts).map(|(name, value)| name.len() + value.len());
                self.files.budget.spend(volume.driver.len() + texts.map(|bytes| VALUE_BYTES + bytes).sum::<usize>())?;
                let labels = volume.labels.clone().into_iter().chain(settings.labels.take().unwrap_or_default());
                settings.labels = Some(labels.collect());
                settings.driver_config = (!volume.driver.is_empty() || !volume.driver_opts.is_empty()).then(|| {
                    let name = given(volume.driver.clone()).or_else(|| Some("local".to_owned()));
                    MountVolumeOptionsDriverConfig { name, options: options(&volume.driver_opts) }
                });
            }
            source = Some(name);
        }
        Ok(Mount { typ: Some(MountType::VOLUME), source, volume_options: given(settings), ..common })
    }
}

pub(super) fn tmpfs(target: &str, options: MountTmpfsOptions) -> Mount {
    Mount {
        typ: Some(MountType::TMPFS),
        target: Some(target.to_owned()),
        tmpfs_options: given(options),
        ..Mount::default()
    }
}

/// A mount for `/run:size=1m,mode=700`.
fn short_tmpfs(entry: &str) -> Result<Mount> {
    let (target, written) = entry.split_once(':').unwrap_or((entry, ""));
    let (mut settings, mut others, mut is_read_only, mut can_execute) =
        (MountTmpfsOptions::default(), Vec::new(), false, false);
    for option in written.split_terminator(',') {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        match (name, ByteSize::parse(value), u32::from_str_radix(value, 8)) {
            ("size", Some(size), _) => settings.size_bytes = Some(size.0),
            ("mode", _, Ok(mode @ 1..)) => settings.mode = Some(mode.into()),
            ("ro" | "rw", ..) => is_read_only = name == "ro",
            ("exec" | "noexec", ..) => can_execute = name == "exec",
            // These are the defaults. They only matter after an option that they may undo.
            ("nosuid" | "nodev", ..) if others.is_empty() => {}
            _ if tmpfs_option(option).is_some() => others.push(option),
            _ => return Err(Problem::invalid("option", option, "/run:size=1m,mode=700,uid=1000,exec").at("tmpfs")),
        }
    }
    let others = can_execute.then_some("exec").into_iter().chain(others);
    settings.options = given(others.map(|option| option.splitn(2, '=').map(str::to_owned).collect()).collect());
    Ok(Mount { read_only: given(is_read_only), ..tmpfs(target, settings) })
}
