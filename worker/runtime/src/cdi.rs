//! Container Device Interface (CDI): files in which vendors describe devices, such as GPUs.
//!
//! A name `vendor.com/class=name` stands for device nodes, mounts, variables and hooks. In `class=name`, the vendor is
//! omitted.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::spec::{ContainerSpec, Device, Hook, Mount};

/// Directories of CDI files. Files in the last directory take precedence.
pub const DIRECTORIES: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];
/// The largest CDI file, in bytes. The file for a GPU has a few thousand lines.
const MAX_FILE: u64 = 8 << 20;

/// Why a CDI device can't be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No file describes the device.
    #[error(
        "device {name} is not described in {directories}: let the vendor's tool write its description (for NVIDIA \
         \"nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml\")"
    )]
    Unknown {
        /// Name of the device.
        name: String,
        /// The directories that were searched.
        directories: String,
    },
    /// A file can't be read.
    #[error("failed to read the CDI device specification {path}: {why}")]
    File {
        /// Path of the file.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// The device needs a hook that is not supported.
    #[error("device {name} needs a {hook} hook, which is not supported: only createContainer hooks are")]
    Hook {
        /// Name of the device.
        name: String,
        /// Name of the hook.
        hook: String,
    },
}

/// A CDI file.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Description {
    kind: String,
    #[serde(default)]
    container_edits: Edits,
    #[serde(default)]
    devices: Vec<Described>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Described {
    name: String,
    #[serde(default)]
    container_edits: Edits,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Edits {
    env: Vec<String>,
    device_nodes: Vec<CdiDeviceNode>,
    mounts: Vec<Mounted>,
    hooks: Vec<CdiHook>,
    #[serde(rename = "additionalGids")]
    groups: Vec<u32>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct CdiDeviceNode {
    path: PathBuf,
    host_path: Option<PathBuf>,
    permissions: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Mounted {
    host_path: PathBuf,
    container_path: PathBuf,
    options: Vec<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct CdiHook {
    hook_name: String,
    path: PathBuf,
    args: Vec<String>,
    env: Vec<String>,
}

/// Replaces the names of CDI devices in a specification by what their files describe.
pub(crate) fn resolve(spec: &mut ContainerSpec, directories: &[PathBuf]) -> Result<(), Error> {
    let mut known = Vec::new();
    for directory in directories.iter().rev() {
        let files = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut files: Vec<PathBuf> = files.filter(|path| is_description(path)).collect();
        files.sort_unstable();
        for path in files {
            known.push(read(&path)?);
        }
    }
    apply(spec, &known).map_err(|error| match error {
        Error::Unknown { name, .. } => {
            let directories: Vec<_> = directories.iter().map(|path| path.to_string_lossy()).collect();
            Error::Unknown { name, directories: directories.join(" or ") }
        }
        other => other,
    })
}

fn is_description(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "json" || end == "yaml" || end == "yml")
}

fn read(path: &Path) -> Result<Description, Error> {
    let broken = |why: String| Error::File { path: path.to_owned(), why };
    let length = fs::metadata(path).map_err(|error| broken(error.to_string()))?.len();
    if length > MAX_FILE {
        return Err(broken(format!("it is larger than {MAX_FILE} bytes")));
    }
    let text = fs::read_to_string(path).map_err(|error| broken(error.to_string()))?;
    // JSON is a subset of YAML.
    serde_saphyr::from_str(&text).map_err(|error| broken(error.to_string()))
}

/// Applies the first description of each name. Pure.
fn apply(spec: &mut ContainerSpec, known: &[Description]) -> Result<(), Error> {
    let (names, devices) = std::mem::take(&mut spec.security.devices).into_iter().partition(Device::is_name);
    spec.security.devices = devices;
    let mut used: Vec<usize> = Vec::new();
    for device in names {
        let name = device.source.to_string_lossy().into_owned();
        let (kind, wanted) = name.split_once('=').unwrap_or((&name, ""));
        let has_kind = |description: &Description| {
            description.kind == kind || description.kind.split_once('/').is_some_and(|(_, class)| class == kind)
        };
        let found = known.iter().enumerate().find_map(|(number, description)| {
            let device = description.devices.iter().find(|device| device.name == wanted)?;
            has_kind(description).then_some((number, device))
        });
        let Some((number, described)) = found else {
            return Err(Error::Unknown { name, directories: String::new() });
        };
        if !used.contains(&number) {
            used.push(number);
            edit(spec, &known[number].container_edits, &name)?;
        }
        edit(spec, &described.container_edits, &name)?;
    }
    Ok(())
}

fn edit(spec: &mut ContainerSpec, edits: &Edits, name: &str) -> Result<(), Error> {
    spec.process.env.extend(edits.env.iter().cloned());
    spec.process.groups.extend(edits.groups.iter().filter(|group| **group != 0).map(ToString::to_string));
    for node in &edits.device_nodes {
        let source = node.host_path.clone().unwrap_or_else(|| node.path.clone());
        let access = node.permissions.clone().filter(|access| !access.is_empty()).unwrap_or_else(|| "rwm".to_owned());
        let device = Device { source, target: node.path.clone(), access };
        // Several GPUs can share a control device.
        if !spec.security.devices.contains(&device) {
            spec.security.devices.push(device);
        }
    }
    for mount in &edits.mounts {
        let read_only = mount.options.iter().any(|option| option == "ro");
        let mount = Mount::bind(&mount.host_path, &mount.container_path, read_only);
        if !spec.filesystem.mounts.contains(&mount) {
            spec.filesystem.mounts.push(mount);
        }
    }
    for hook in &edits.hooks {
        if hook.hook_name != "createContainer" {
            return Err(Error::Hook { name: name.to_owned(), hook: hook.hook_name.clone() });
        }
        spec.hooks.push(Hook { path: hook.path.clone(), args: hook.args.clone(), env: hook.env.clone() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const GPUS: &str = r#"
cdiVersion: 0.5.0
kind: vendor.com/gpu
containerEdits:
  env: [DRIVER=1]
  deviceNodes: [{path: /dev/control}]
devices:
- name: "0"
  containerEdits:
    deviceNodes: [{path: /dev/gpu0, hostPath: /dev/dri/card0, permissions: rw}, {path: /dev/control}]
- name: all
  containerEdits:
    mounts: [{hostPath: /usr/lib/gpu.so, containerPath: /usr/lib/gpu.so, options: [ro, bind]}]
    hooks: [{hookName: createContainer, path: /usr/bin/tool, args: [tool, hook]}]
- name: late
  containerEdits:
    hooks: [{hookName: poststop, path: /usr/bin/tool}]
"#;

    fn applied(names: &[&str]) -> Result<ContainerSpec, Error> {
        let device = |name: &&str| Device { source: name.into(), ..Device::default() };
        let mut spec = ContainerSpec::default();
        spec.security.devices = names.iter().map(device).collect();
        apply(&mut spec, &[serde_saphyr::from_str(GPUS).unwrap()]).map(|()| spec)
    }

    #[test]
    fn cdi_names_are_resolved() {
        let spec = applied(&["/dev/fuse", "vendor.com/gpu=0", "gpu=all"]).unwrap();
        let devices: Vec<_> = spec.security.devices.iter().map(|device| device.target.to_str().unwrap()).collect();
        // Edits that both device names need appear only once, and the path keeps its position.
        assert_eq!(devices, ["", "/dev/control", "/dev/gpu0"]);
        assert_eq!(spec.security.devices[2].source, Path::new("/dev/dri/card0"));
        assert_eq!((spec.process.env.len(), spec.filesystem.mounts.len(), spec.hooks.len()), (1, 1, 1));
    }

    #[test]
    fn unknown_cdi_devices_are_refused() {
        for (name, reason) in
            [("gpu=7", "gpu=7 is not described"), ("other.com/gpu=0", "other.com/gpu=0"), ("gpu=late", "poststop hook")]
        {
            let error = applied(&[name]).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
