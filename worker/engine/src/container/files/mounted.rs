//! The mounts of a stopped container: volumes, bind mounts and the files that the runtime writes. They are not part of
//! the container's file system, but `docker cp` must reach them.

use std::io;
use std::path::{Path, PathBuf};

use skep_proto::v1::{LocalContainer, MountType};
use skep_tree::root::{self, Root};
use tempfile::TempDir;

use crate::container::Containers;
use crate::error::{Error, Result};

/// A mount of a container.
#[derive(Debug)]
pub(in crate::container) struct Mounted {
    /// Its path in the container.
    pub(in crate::container) target: PathBuf,
    /// The file or directory of the node.
    source: PathBuf,
    /// A subdirectory of the source. Symbolic links can't lead out of the source.
    subpath: PathBuf,
    pub(in crate::container) read_only: bool,
}

impl Mounted {
    /// Opens a path of the container that is in this mount: a root directory, and the path below it.
    pub(in crate::container) fn open(&self, path: &Path) -> io::Result<(Root, PathBuf)> {
        let inside = path.strip_prefix(&self.target).unwrap_or(Path::new(""));
        if let (Some(parent), Some(name), true) = (self.source.parent(), self.source.file_name(), self.source.is_file())
        {
            // Without the slash that joining an empty path adds.
            let inside = if inside.as_os_str().is_empty() { name.into() } else { Path::new(name).join(inside) };
            return Ok((Root::open_path(parent)?, inside));
        }
        let root = Root::open_path(&self.source)?.directory(&self.subpath)?;
        Ok((Root::new(root), Path::new("/").join(inside)))
    }
}

/// All mounts of a container.
#[derive(Debug)]
pub(in crate::container) struct Mounts {
    all: Vec<Mounted>,
    /// The files that the runtime writes, with their present content.
    _files: Option<TempDir>,
}

impl Mounts {
    /// Removes and returns the innermost mount that a path is in.
    pub(in crate::container) fn take_around(&mut self, path: &Path) -> Option<Mounted> {
        let around = self.all.iter().enumerate().filter(|(_, mounted)| path.starts_with(&mounted.target));
        let (index, _) = around.max_by_key(|(_, mounted)| mounted.target.components().count())?;
        Some(self.all.swap_remove(index))
    }

    /// The mounts below a directory, the outer ones first.
    pub(in crate::container) fn below(&self, directory: &Path) -> Vec<&Mounted> {
        let mut below: Vec<_> = self.all.iter().filter(|mounted| mounted.target.starts_with(directory)).collect();
        below.sort_by(|one, other| one.target.cmp(&other.target));
        below
    }
}

impl Containers {
    /// The mounts of a container that has ended.
    pub(in crate::container) async fn mounts_of_ended(&self, container: &LocalContainer) -> Result<Mounts> {
        let mut all = Vec::new();
        for mount in container.spec.iter().flat_map(|spec| &spec.mounts) {
            let source = match mount.r#type() {
                MountType::Bind => PathBuf::from(&mount.source),
                MountType::Volume => self.0.volumes.content_path(&mount.source)?,
                MountType::Tmpfs | MountType::Image => continue,
            };
            let subpath = mount.volume.as_ref().map(|options| PathBuf::from(&options.subpath)).unwrap_or_default();
            let target = PathBuf::from(root::clean(&mount.target));
            all.push(Mounted { target, source, subpath, read_only: mount.read_only });
        }
        let failed = |error: io::Error| Error::failed("failed to write the container's files", &error);
        let files = match self.0.runtime.inspect(&container.id).await {
            Ok(record) => Some((tempfile::tempdir().map_err(failed)?, skep_runtime::network_files(&record.spec))),
            Err(_) => None,
        };
        for (target, content) in files.iter().flat_map(|(_, files)| files) {
            let target = PathBuf::from(target);
            let (Some((directory, _)), Some(name)) = (&files, target.file_name()) else { continue };
            let source = directory.path().join(name);
            std::fs::write(&source, content).map_err(failed)?;
            if !all.iter().any(|mounted| mounted.target == target) {
                all.push(Mounted { target, source, subpath: PathBuf::new(), read_only: false });
            }
        }
        Ok(Mounts { all, _files: files.map(|(directory, _)| directory) })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    #[test]
    fn paths_lead_into_the_innermost_mount() {
        let node = tempfile::tempdir().unwrap();
        fs::create_dir(node.path().join("dir")).unwrap();
        fs::write(node.path().join("dir/file"), "in the directory").unwrap();
        fs::write(node.path().join("file"), "the file").unwrap();
        let mounted = |target: &str, source: &str| Mounted {
            target: target.into(),
            source: node.path().join(source),
            subpath: PathBuf::new(),
            read_only: false,
        };
        let mounts = || Mounts {
            all: vec![mounted("/data", "dir"), mounted("/data/own", "file"), mounted("/database", "dir")],
            _files: None,
        };
        for (path, content) in [
            ("/data/file", Some("in the directory")),
            ("/data/own", Some("the file")),
            ("/data/own/x", None),
            ("/other", None),
        ] {
            let path = Path::new(path);
            let found = mounts().take_around(path).and_then(|mounted| {
                let (root, inside) = mounted.open(path).unwrap();
                root.read(&inside, 100).unwrap()
            });
            assert_eq!(found.as_deref(), content.map(str::as_bytes), "{path:?}");
        }
        let mounts = mounts();
        let below: Vec<_> = mounts.below(Path::new("/data")).iter().map(|mounted| mounted.target.clone()).collect();
        assert_eq!(below, ["/data", "/data/own"].map(PathBuf::from));
    }
}
