//! SELinux: the labels of a container's processes and files.
//!
//! The node's policy defines the labels for containers. Each container gets two categories of its own. The shim labels
//! the container's mounts, and each program gets its label at exec (see `shim::security`).

use std::ffi::OsStr;
use std::hash::Hasher;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, XattrFlags, openat, statat};
use serde::{Deserialize, Serialize};
use skep_common::container::selinux_option;

const ATTRIBUTE: &str = "security.selinux";
/// Writing a label to this file fails if the policy doesn't have that label.
const CHECK: &str = "/sys/fs/selinux/context";
const SETTINGS: &str = "/etc/selinux/config";
/// The option for a container without a label.
const DISABLE: &str = "disable";
/// The number of categories in the policies of distributions.
const CATEGORIES: u64 = 1024;
/// System directories that must keep their labels.
const SYSTEM_DIRECTORIES: [&str; 17] = [
    "/", "/bin", "/boot", "/dev", "/etc", "/home", "/lib", "/lib64", "/opt", "/proc", "/root", "/run", "/sbin", "/sys",
    "/tmp", "/usr", "/var",
];

/// Why a container can't be labelled.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The node does not use SELinux.
    #[error(
        "this node gives containers no SELinux label, so label={0} has no effect: remove the option, or set `selinux = true` in \
         the node's settings"
    )]
    Disabled(String),
    /// The policy has no such label.
    #[error("the SELinux policy of this node has no label {0:?}")]
    Unknown(String),
}

/// Why the node's policy has no labels for containers.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    /// The file system of SELinux is not mounted.
    #[error("the kernel has no SELinux, or it is switched off")]
    Disabled,
    /// A file of the policy can't be read.
    #[error("{0}: {1}")]
    Unreadable(String, io::Error),
    /// That file lacks the line with this beginning.
    #[error("SELinux policy file {0} has no line that starts with {1}")]
    NoLine(String, String),
    /// The policy with this name lacks a label that its own files name.
    #[error("SELinux policy {0:?} has no label {1:?}: install the policy module for containers")]
    NoLabel(String, String),
}

/// The SELinux labels of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Labels {
    /// Label of its processes.
    pub process: String,
    /// Label of its files.
    pub files: String,
}

/// Which label the files of a volume get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Relabel {
    /// The files keep their labels.
    #[default]
    No,
    /// A label that all containers can access.
    Shared,
    /// Like `Shared`, but only if the volume's directory doesn't have that label yet. For volumes that the engine
    /// created: new files inherit the label.
    Once,
    /// A label that only this container can access.
    Private,
}

/// Reads the policy's labels for containers.
pub(crate) fn policy() -> Result<Labels, PolicyError> {
    if !Path::new(CHECK).exists() {
        return Err(PolicyError::Disabled);
    }
    let read = |path: &str| std::fs::read_to_string(path).map_err(|error| PolicyError::Unreadable(path.into(), error));
    let name = value(&read(SETTINGS)?, "SELINUXTYPE");
    let name = name.ok_or_else(|| PolicyError::NoLine(SETTINGS.into(), "SELINUXTYPE=".into()))?;
    let path = format!("/etc/selinux/{name}/contexts/lxc_contexts");
    let contexts = read(&path)?;
    let label = |key| value(&contexts, key).ok_or_else(|| PolicyError::NoLine(path.clone(), format!("{key} =")));
    let labels = Labels { process: label("process")?, files: label("file")? };
    if let Some(label) = [&labels.process, &labels.files].into_iter().find(|label| !is_known(label)) {
        return Err(PolicyError::NoLabel(name, label.clone()));
    }
    Ok(labels)
}

/// Parses the value of `key = "value"`.
fn value(text: &str, key: &str) -> Option<String> {
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let found = pairs.into_iter().find(|(name, _)| name.trim() == key)?;
    Some(found.1.trim().trim_matches('"').to_owned()).filter(|value| !value.is_empty())
}

fn is_known(label: &str) -> bool {
    std::fs::OpenOptions::new()
        .write(true)
        .open(CHECK)
        .and_then(|file| Ok(rustix::io::write(&file, label.as_bytes())?))
        .is_ok()
}

/// The labels of the container `id`; `None`: the daemon's label. `options`: the user's options. `free`: whether the
/// container has no label by default.
pub(crate) fn labels(
    policy: Option<&Labels>,
    options: &[String],
    free: bool,
    id: &str,
) -> Result<Option<Labels>, Error> {
    if options.iter().any(|option| option == DISABLE) {
        return Ok(None);
    }
    let Some(policy) = policy else {
        return options.first().map_or(Ok(None), |option| Err(Error::Disabled(option.clone())));
    };
    if free && options.is_empty() {
        return Ok(None);
    }
    let labels = choose(policy, options, id);
    for label in [&labels.process, &labels.files] {
        if !options.is_empty() && !is_known(label) {
            return Err(Error::Unknown(label.clone()));
        }
    }
    Ok(Some(labels))
}

fn choose(policy: &Labels, options: &[String], id: &str) -> Labels {
    let option = |wanted: &str| {
        let mut given = options.iter().rev().filter_map(|option| selinux_option(option));
        given.find(|(part, _)| *part == wanted).map(|(_, value)| value)
    };
    let own = level(id);
    let label = |of_policy: &str, parts: [&str; 3]| {
        let known = of_policy.splitn(4, ':').zip(parts).map(|(known, part)| option(part).unwrap_or(known));
        known.chain([option("level").unwrap_or(&own)]).collect::<Vec<_>>().join(":")
    };
    // The role in a label of files is always object_r.
    Labels {
        process: label(&policy.process, ["user", "role", "type"]),
        files: label(&policy.files, ["user", "", "filetype"]),
    }
}

/// The container's two different categories, derived from its id, so that they never change.
fn level(id: &str) -> String {
    let mut hasher = fnv::FnvHasher::default();
    // The id is hashed twice, because its last characters would change only some of the bits.
    [id, id].iter().for_each(|id| hasher.write(id.as_bytes()));
    let hash = hasher.finish();
    let first = (hash >> 32) % CATEGORIES;
    let second = (first + 1 + (hash & 0xffff_ffff) % (CATEGORIES - 1)) % CATEGORIES;
    format!("s0:c{},c{}", first.min(second), first.max(second))
}

/// Labels the files of image layers and the writable layer. The mount has a label too, but when a program maps a file,
/// the kernel checks the file in the layer.
pub(crate) fn label_layers(layers: &[PathBuf], writable: &Path, labels: &Labels) -> io::Result<()> {
    let shared = shared(labels);
    for layer in layers {
        let layer = skep_tree::Root::open_path(layer)?.open(Path::new("."), OFlags::PATH)?;
        if !has(layer.as_fd(), &shared) {
            relabel_below(&layer, &shared)?;
        }
    }
    set(skep_tree::Root::open_path(writable)?.open(Path::new("."), OFlags::PATH)?.as_fd(), &labels.files)
}

/// The label of files that all containers may access. It has no categories.
fn shared(labels: &Labels) -> String {
    let parts: Vec<&str> = labels.files.splitn(4, ':').take(3).chain(["s0"]).collect();
    parts.join(":")
}

/// Labels a volume and all files in it. `path`: the volume's path on the host.
pub(crate) fn relabel(volume: &OwnedFd, path: &Path, labels: &Labels, how: Relabel) -> io::Result<()> {
    let label = match how {
        Relabel::No => return Ok(()),
        Relabel::Private => labels.files.clone(),
        Relabel::Once if has(volume.as_fd(), &shared(labels)) => return Ok(()),
        Relabel::Shared | Relabel::Once => shared(labels),
    };
    let path = path.canonicalize()?;
    if SYSTEM_DIRECTORIES.iter().any(|kept| path == Path::new(kept)) {
        let why = format!(
            "{} is a system directory and must keep its SELinux label: remove the options z and Z",
            path.display()
        );
        return Err(io::Error::other(why));
    }
    relabel_below(volume, &label)
}

/// Labels a file, or a directory after its entries. So a label on a directory means that all its entries are labelled.
/// Uses descriptors, so that a container can't redirect the traversal.
fn relabel_below(file: &OwnedFd, label: &str) -> io::Result<()> {
    if FileType::from_raw_mode(rustix::fs::fstat(file)?.st_mode) == FileType::Directory {
        let directory = openat(file, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        for name in skep_tree::root::names(&directory)? {
            relabel_entry(directory.as_fd(), &name, label)?;
        }
    }
    set(file.as_fd(), label)
}

fn relabel_entry(directory: BorrowedFd<'_>, name: &OsStr, label: &str) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match openat(directory, name, flags, Mode::empty()) {
        // The file was removed in the meantime.
        Err(rustix::io::Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
        // A symbolic link has no content to protect, and can't be labelled through a descriptor.
        Ok(_)
            if FileType::from_raw_mode(statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode)
                == FileType::Symlink =>
        {
            Ok(())
        }
        Ok(file) => relabel_below(&file, label),
    }
}

fn has(file: BorrowedFd<'_>, label: &str) -> bool {
    let mut found = [0_u8; 512];
    let length = rustix::fs::getxattr(path(file), ATTRIBUTE, &mut found).unwrap_or(0);
    found[..length].strip_suffix(b"\0").unwrap_or(&found[..length]) == label.as_bytes()
}

/// The path of a descriptor, because the functions for extended attributes don't accept `O_PATH` descriptors.
fn path(file: BorrowedFd<'_>) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Labels a file, unless it already has that label.
pub(crate) fn set(file: BorrowedFd<'_>, label: &str) -> io::Result<()> {
    if has(file, label) {
        return Ok(());
    }
    match rustix::fs::setxattr(path(file), ATTRIBUTE, label.as_bytes(), XattrFlags::empty()) {
        // Some file systems have one label for all files.
        Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
        result => Ok(result?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy() -> Labels {
        Labels {
            process: "system_u:system_r:container_t:s0".into(),
            files: "system_u:object_r:container_file_t:s0".into(),
        }
    }

    #[test]
    fn labels_by_option() {
        let own = level("a");
        for (options, process, files) in [
            (
                &[][..],
                format!("system_u:system_r:container_t:{own}"),
                format!("system_u:object_r:container_file_t:{own}"),
            ),
            (
                &["type:spc_t"],
                format!("system_u:system_r:spc_t:{own}"),
                format!("system_u:object_r:container_file_t:{own}"),
            ),
            (
                &["user:u", "role:r", "type:t", "filetype:f", "level:s0:c1,c2"],
                "u:r:t:s0:c1,c2".into(),
                "u:object_r:f:s0:c1,c2".into(),
            ),
        ] {
            let options: Vec<String> = options.iter().map(|&option| option.to_owned()).collect();
            assert_eq!(choose(&policy(), &options, "a"), Labels { process, files }, "{options:?}");
        }
    }

    #[test]
    fn containers_without_labels() {
        let (known, disable) = (policy(), vec![DISABLE.to_owned()]);
        assert_eq!(labels(Some(&known), &disable, false, "a").ok(), Some(None));
        assert_eq!(labels(None, &disable, false, "a").ok(), Some(None));
        assert_eq!(labels(Some(&known), &[], true, "a").ok(), Some(None), "privileged");
        assert!(labels(Some(&known), &[], false, "a").is_ok_and(|labels| labels.is_some()));
        assert_eq!(labels(None, &[], false, "a").ok(), Some(None));
        let refused = labels(None, &["type:spc_t".to_owned()], false, "a").map_err(|error| error.to_string());
        assert!(refused.is_err_and(|why| why.contains("label=type:spc_t has no effect")));
    }

    #[test]
    fn categories_are_different() {
        let ids: Vec<String> = (0..1000).map(|number| level(&format!("container{number}"))).collect();
        for level in &ids {
            let (first, second) = level.strip_prefix("s0:c").and_then(|both| both.split_once(",c")).unwrap_or_default();
            let number = |text: &str| text.parse::<u64>().unwrap_or(CATEGORIES);
            assert!(number(first) < number(second) && number(second) < CATEGORIES, "{level}");
        }
        let different: std::collections::BTreeSet<&String> = ids.iter().collect();
        assert!(different.len() > 990, "{}", different.len());
    }

    #[test]
    fn policy_files_are_parsed() {
        let text = "# SELINUXTYPE=x\nprocess = \"a:b:c:s0\"\nSELINUXTYPE=default\nempty =\n";
        assert_eq!(value(text, "process").as_deref(), Some("a:b:c:s0"));
        assert_eq!(value(text, "SELINUXTYPE").as_deref(), Some("default"));
        assert_eq!((value(text, "empty"), value(text, "other")), (None, None));
    }
}
