//! Read access to the layers below the current one. A layer can refer to their files and directories.

use std::ffi::OsString;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::fs::{FileType, Stat, fgetxattr, fstat};
use rustix::io::Errno;
use skep_tree::root;

use super::tree::LayerTree;

const CAPABILITY: &str = "security.capability";

pub(super) struct Parents {
    /// Topmost first.
    layers: Vec<LayerTree>,
}

impl Parents {
    pub(super) fn new(layers: Vec<OwnedFd>) -> Self {
        Self { layers: layers.into_iter().map(LayerTree::new).collect() }
    }

    /// Finds a path in the topmost layer that contains it.
    fn find(&self, path: &[u8]) -> Option<(&LayerTree, Stat)> {
        for layer in &self.layers {
            match layer.node(path) {
                Ok(node) => {
                    let stat = fstat(node).ok()?;
                    return (!root::is_whiteout(&stat)).then_some((layer, stat));
                }
                Err(Errno::NOENT | Errno::NOTDIR) => {}
                Err(_) => return None,
            }
        }
        None
    }

    pub(super) fn directory(&self, path: &[u8]) -> Option<Stat> {
        let (_, stat) = self.find(path)?;
        (root::kind(&stat) == FileType::Directory).then_some(stat)
    }

    /// Opens a regular file for reading.
    pub(super) fn file(&self, path: &[u8]) -> Option<(OwnedFd, Stat)> {
        let (layer, stat) = self.find(path)?;
        if root::kind(&stat) != FileType::RegularFile {
            return None;
        }
        Some((layer.file(path).ok()?, stat))
    }

    /// All names in the roots of the layers.
    pub(super) fn root_names(&self) -> Vec<Vec<u8>> {
        let mut names: Vec<_> = self
            .layers
            .iter()
            .filter_map(|layer| layer.directory(b"").ok())
            .filter_map(|dir| root::names(dir).ok())
            .flatten()
            .map(OsString::into_encoded_bytes)
            .collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}

/// The capabilities of a file, in the format of archives.
pub(super) fn capability(file: BorrowedFd<'_>) -> Vec<(Vec<u8>, Vec<u8>)> {
    // The largest revision of the attribute has 24 bytes.
    let mut value = [0_u8; 64];
    match fgetxattr(file, CAPABILITY, &mut value) {
        Ok(length) => vec![(CAPABILITY.into(), value[..length].to_vec())],
        Err(_) => Vec::new(),
    }
}
