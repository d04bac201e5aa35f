//! Mounts the file systems of volumes on the host while containers use them.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::io;
use std::net::ToSocketAddrs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags};

/// Where the files of a volume are stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// In the volume's own directory.
    Own,
    /// In another directory of the host.
    Directory(PathBuf),
    /// On a file system that must be mounted.
    FileSystem {
        /// File system type: `tmpfs`, `nfs`, `cifs`, …
        kind: String,
        /// Device or server: `:/exports/data`, `//server/share`, `/dev/sdb1`.
        device: String,
        /// Mount options, as after `-o` of mount(8).
        options: String,
    },
}

/// Why the options of a volume are invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The local driver has no option of this name.
    #[error("invalid option: {0:?}; use type, o and device")]
    Unknown(String),
    /// The device of a bind mount is a relative path.
    #[error("invalid device {0:?}: a bind mount needs an absolute path")]
    Relative(String),
    /// A file system needs both a type and a device.
    #[error("missing required option: {0:?}")]
    Missing(&'static str),
}

impl Source {
    /// Parses the options `type`, `o` and `device` of a volume.
    ///
    /// # Errors
    /// An option is unknown or missing.
    pub fn parse(options: &BTreeMap<String, String>) -> Result<Self, Error> {
        if let Some(name) = options.keys().find(|name| !["type", "o", "device"].contains(&name.as_str())) {
            return Err(Error::Unknown(name.clone()));
        }
        let option = |name: &str| options.get(name).cloned().unwrap_or_default();
        let (kind, device, options) = (option("type"), option("device"), option("o"));
        if options.split(',').any(|word| ["bind", "rbind"].contains(&word)) {
            let path = PathBuf::from(&device);
            return if path.is_absolute() { Ok(Source::Directory(path)) } else { Err(Error::Relative(device)) };
        }
        match (kind.is_empty(), device.is_empty()) {
            (true, true) if options.is_empty() => Ok(Source::Own),
            (false, false) => Ok(Source::FileSystem { kind, device, options }),
            (true, _) => Err(Error::Missing("type")),
            (_, true) => Err(Error::Missing("device")),
        }
    }
}

/// Mounts the file system of a volume, unless it is already mounted.
///
/// # Errors
/// The kernel or the server refuses the mount.
pub fn mount(source: &Source, target: &Path) -> io::Result<()> {
    let Source::FileSystem { kind, device, options } = source else { return Ok(()) };
    if is_mounted(target)? {
        return Ok(());
    }
    let (flags, data) = parse(options);
    let data = data.iter().map(|word| resolve(word)).collect::<io::Result<Vec<_>>>()?;
    let data = CString::new(data.join(","))?;
    Ok(rustix::mount::mount(device.as_str(), target, kind.as_str(), flags, data.as_c_str())?)
}

/// Unmounts the file system of a volume. Running containers keep their mounts.
///
/// # Errors
/// The kernel refuses to unmount it.
pub fn unmount(target: &Path) -> io::Result<()> {
    if is_mounted(target)? {
        rustix::mount::unmount(target, UnmountFlags::DETACH)?;
    }
    Ok(())
}

fn is_mounted(target: &Path) -> io::Result<bool> {
    let above = target.parent().unwrap_or(target);
    // A mount point is on another device than its parent directory.
    Ok(std::fs::metadata(target)?.dev() != std::fs::metadata(above)?.dev())
}

/// Splits mount options into the flags of mount(2) and the options of the file system.
fn parse(options: &str) -> (MountFlags, Vec<&str>) {
    let mut flags = MountFlags::empty();
    let mut data = Vec::new();
    for word in options.split(',').filter(|word| !word.is_empty()) {
        match word {
            "ro" => flags |= MountFlags::RDONLY,
            "nosuid" => flags |= MountFlags::NOSUID,
            "nodev" => flags |= MountFlags::NODEV,
            "noexec" => flags |= MountFlags::NOEXEC,
            "noatime" => flags |= MountFlags::NOATIME,
            "nodiratime" => flags |= MountFlags::NODIRATIME,
            "relatime" => flags |= MountFlags::RELATIME,
            "sync" => flags |= MountFlags::SYNCHRONOUS,
            "rw" | "suid" | "dev" | "exec" | "atime" | "async" | "defaults" => {}
            other => data.push(other),
        }
    }
    (flags, data)
}

/// Resolves the server's name, because the kernel expects an address.
fn resolve(word: &str) -> io::Result<String> {
    let Some(host) = word.strip_prefix("addr=") else { return Ok(word.to_owned()) };
    if host.parse::<std::net::IpAddr>().is_ok() {
        return Ok(word.to_owned());
    }
    let address = (host, 0).to_socket_addrs()?.next();
    let missing = || io::Error::new(io::ErrorKind::NotFound, format!("{host} has no address"));
    Ok(format!("addr={}", address.ok_or_else(missing)?.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_options_are_parsed() {
        let parse = |options: &[(&str, &str)]| {
            Source::parse(&options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect())
        };
        let share = |kind: &str, device: &str, options: &str| {
            Ok(Source::FileSystem { kind: kind.into(), device: device.into(), options: options.into() })
        };
        assert_eq!(parse(&[]), Ok(Source::Own));
        assert_eq!(parse(&[("type", "none"), ("o", "bind"), ("device", "/srv")]), Ok(Source::Directory("/srv".into())));
        assert_eq!(
            parse(&[("type", "tmpfs"), ("device", "tmpfs"), ("o", "size=1m")]),
            share("tmpfs", "tmpfs", "size=1m")
        );
        let nfs = [("type", "nfs"), ("device", ":/data"), ("o", "addr=10.0.0.1,ro")];
        assert_eq!(parse(&nfs), share("nfs", ":/data", "addr=10.0.0.1,ro"));
        let wrong: [&[(&str, &str)]; 4] = [
            &[("size", "1")],
            &[("type", "nfs")],
            &[("device", "/dev/sdb")],
            &[("type", "none"), ("o", "bind"), ("device", "srv")],
        ];
        for options in wrong {
            assert!(parse(options).is_err(), "{options:?}");
        }
    }

    #[test]
    fn mount_options_are_split() {
        let (flags, data) = parse("ro,addr=10.0.0.1,nosuid,vers=4.1,rw");
        assert_eq!((flags, data), (MountFlags::RDONLY | MountFlags::NOSUID, vec!["addr=10.0.0.1", "vers=4.1"]));
        assert_eq!(resolve("addr=10.0.0.1").ok().as_deref(), Some("addr=10.0.0.1"));
    }
}
