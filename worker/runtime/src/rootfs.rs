//! The root file system of a container: mounting the overlay, and resolving paths in it safely.
//!
//! Images can be hostile: an image whose kernel directories are symbolic links is refused, and symbolic links in place
//! of files such as /etc/hosts are replaced. Every path is resolved with [`skep_tree::Root`]. The shim calls this in a
//! separate mount namespace, before any program of the image runs.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, mkdirat, open, openat, statat, unlinkat};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount, mount_change, move_mount,
    open_tree, unmount,
};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};

/// Why the root file system could not be prepared.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{what} {path}: {source}")]
    Io { what: &'static str, path: PathBuf, source: io::Error },
    /// The image has a file of the wrong type, or a dangerous symbolic link.
    #[error("the image's {path} {problem}; use another image")]
    Hostile { path: PathBuf, problem: &'static str },
    #[error("the image's {path} is larger than {limit} bytes")]
    TooLarge { path: PathBuf, limit: usize },
}

fn io_error<E: Into<io::Error>>(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(E) -> Error {
    let path = path.into();
    move |source| Error::Io { what, path, source: source.into() }
}

/// The most symbolic links to missing directories in one path: the kernel's limit for links.
const MAX_LINKS: usize = 40;

/// Directories and files that every container needs as mount points.
const SKELETON: (&[&str], &[&str]) =
    // Programs look for the last file to find out that they run in a container.
    (&["dev", "etc", "proc", "sys"], &["etc/hosts", "etc/hostname", "etc/resolv.conf", ".dockerenv"]);

/// Creates the layer below every image. It contains the usual mount points, because creating them in every writable
/// layer takes most of the disk writes of a start. Files of the image hide those of this layer.
pub(crate) fn make_skeleton(at: &Path) -> io::Result<()> {
    for name in [""].iter().chain(SKELETON.0) {
        let path = at.join(name);
        fs::DirBuilder::new().recursive(true).create(&path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    }
    for name in SKELETON.1 {
        let file = fs::OpenOptions::new().append(true).create(true).open(at.join(name))?;
        file.set_permissions(fs::Permissions::from_mode(0o644))?;
    }
    // Programs that don't know /proc read the mount table here.
    match std::os::unix::fs::symlink("/proc/mounts", at.join("etc/mtab")) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Mounts an overlay of `layers` (lowest first) and a writable layer at `target`.
///
/// The options refer to directories by descriptor: so paths may contain any character, many layers fit into the
/// options' limit of one page, and the mount table doesn't show the host's paths.
///
/// `devices`: whether device nodes in it can be opened. Images may contain such nodes. `users`: the user namespace for
/// the id mapping. `label`: the SELinux label of all files.
pub(crate) fn mount_overlay(
    layers: &[PathBuf],
    upper: &Path,
    work: &Path,
    target: &Path,
    devices: bool,
    users: Option<&OwnedFd>,
    label: Option<&str>,
) -> Result<(), Error> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = |path: &Path| -> Result<OwnedFd, Error> {
        let Some(users) = users else { return open(path, flags, Mode::empty()).map_err(io_error("open layer", path)) };
        let tree = detached(path, 0).map_err(io_error("open layer", path))?;
        map_owners(&tree, users).map_err(io_error("translate the owners of layer", path))?;
        // An id-mapped layer must be mounted somewhere. The overlay will cover this mount, but the descriptor still
        // refers to it.
        let place = open(target, flags, Mode::empty()).map_err(io_error("open", target))?;
        attach(&tree, &place, target)?;
        Ok(tree)
    };
    let lower = layers.iter().rev().map(|path| directory(path)).collect::<Result<Vec<_>, _>>()?;
    let (upper, work) = match upper.parent().filter(|parent| users.is_some() && work.parent() == Some(parent)) {
        None => (directory(upper)?, directory(work)?),
        // Both directories must be on the same mount.
        Some(parent) => {
            let both = directory(parent)?;
            let inner = |path: &Path| {
                let name = path.file_name().unwrap_or_default();
                openat(&both, name, flags, Mode::empty()).map_err(io_error("open layer", path))
            };
            (inner(upper)?, inner(work)?)
        }
    };
    let named = |fd: &OwnedFd| format!("/proc/self/fd/{}", fd.as_raw_fd());
    let lower: Vec<String> = lower.iter().map(named).collect();
    // `redirect_dir=off` copies renamed directories: redirects would be lost when the writable layer becomes a layer of
    // an image.
    let label = label.map(|label| format!(",context=\"{label}\"")).unwrap_or_default();
    let (lower, upper, work) = (lower.join(":"), named(&upper), named(&work));
    let options = format!("redirect_dir=off,lowerdir={lower},upperdir={upper},workdir={work}{label}\0");
    let options = std::ffi::CStr::from_bytes_with_nul(options.as_bytes()).ok();
    let flags = if devices { MountFlags::empty() } else { MountFlags::NODEV };
    mount("overlay", target, "overlay", flags, options).map_err(io_error("mount overlay at", target))
}

/// Mounts an overlay of `layers` (lowest first) and a writable layer, and returns its root directory. The mount is
/// detached, and exists until the last descriptor of a file in it is closed.
///
/// # Errors
/// The overlay can't be mounted.
pub fn merge(layers: &[PathBuf], upper: &Path, work: &Path) -> io::Result<OwnedFd> {
    on_disposable_thread("merge", || {
        // SAFETY: the thread ends here, and the other threads keep their directories and mounts.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS | UnshareFlags::NEWNS) }?;
        mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
        mount_overlay(layers, upper, work, work, false, None, None).map_err(io::Error::other)?;
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let tree = open_tree(rustix::fs::CWD, work, flags)?;
        Ok(openat(&tree, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
    })
}

/// The root directory of a process, without the mounts in it.
pub(crate) fn plain_root(pid: i32) -> io::Result<OwnedFd> {
    let namespace = open(format!("/proc/{pid}/ns/mnt"), OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    let root = open(format!("/proc/{pid}/root"), OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    on_disposable_thread("root", || {
        // SAFETY: the thread ends here, and the other threads keep their directories.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS) }?;
        // A mount can only be cloned in its own mount namespace.
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        let tree = open_tree(&root, "", flags)?;
        Ok(openat(&tree, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
    })
}

/// Renews the bind mount at `target` in a running container, after its source file on the host was replaced. Returns
/// false if the container already has the current file.
///
/// # Errors
/// The process has ended, or one of the files does not exist.
pub fn renew_file_mount(pid: i32, source: &Path, target: &Path, read_only: bool) -> io::Result<bool> {
    let namespace = open(format!("/proc/{pid}/ns/mnt"), OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    let tree = detached(source, if read_only { libc::MOUNT_ATTR_RDONLY } else { 0 })?;
    let wanted = rustix::fs::fstat(&tree)?;
    let find = || open(target, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
    on_disposable_thread("mount", || {
        // SAFETY: the thread ends here, and the other threads keep their directories.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS) }?;
        // From here on, paths start at the container's root.
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
        let shown = rustix::fs::fstat(find()?)?;
        if (shown.st_dev, shown.st_ino) == (wanted.st_dev, wanted.st_ino) {
            return Ok(false);
        }
        // Fails if the container has unmounted it.
        let _ = unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
        attach(&tree, &find()?, target).map_err(io::Error::other)?;
        Ok(true)
    })
}

/// Runs work that changes the namespaces or the ids of its thread, so that the daemon's other threads keep theirs.
pub(crate) fn on_disposable_thread<T: Send>(name: &str, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name(name.into()).spawn_scoped(scope, work)?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other(format!("the thread {name:?} panicked"))))
    })
}

/// The root directory of a container. All lookups stay below it.
#[derive(Debug)]
pub(crate) struct Root {
    tree: skep_tree::Root,
    path: PathBuf,
}

impl Root {
    /// Opens a mounted root file system.
    pub(crate) fn open(path: &Path) -> Result<Self, Error> {
        let fd = open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
            .map_err(io_error("open root file system", path))?;
        Ok(Root { tree: skep_tree::Root::new(fd), path: path.to_owned() })
    }

    /// Refuses an image in which /proc, /sys or /dev is not a directory, because the mounts on them would be
    /// redirected.
    pub(crate) fn check_kernel_directories(&self) -> Result<(), Error> {
        for name in ["proc", "sys", "dev"] {
            match statat(&self.tree, name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => {}
                Ok(stat) if FileType::from_raw_mode(stat.st_mode) == FileType::Directory => {}
                Ok(_) => {
                    return Err(Error::Hostile { path: Path::new("/").join(name), problem: "is not a directory" });
                }
                Err(errno) => return Err(io_error("look at", Path::new("/").join(name))(errno)),
            }
        }
        Ok(())
    }

    /// Reads a regular file of at most `limit` bytes; `None`: the file doesn't exist.
    pub(crate) fn read(&self, path: &str, limit: usize) -> Result<Option<Vec<u8>>, Error> {
        // Opening a pipe or terminal must not block.
        let file = match self.resolve(Path::new(path), OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY) {
            Ok(fd) => fs::File::from(fd),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            Err(errno) => return Err(io_error("open in the image", path)(errno)),
        };
        let stat = rustix::fs::fstat(&file).map_err(io_error("look at", path))?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
            return Err(Error::Hostile { path: path.into(), problem: "is not a regular file" });
        }
        let mut bytes = Vec::new();
        file.take(limit as u64 + 1).read_to_end(&mut bytes).map_err(io_error("read in the image", path))?;
        if bytes.len() > limit {
            return Err(Error::TooLarge { path: path.into(), limit });
        }
        Ok(Some(bytes))
    }

    /// Resolves a path in the root. Returns the result as an absolute path of this mount namespace.
    pub(crate) fn real_path(&self, path: &Path) -> Result<PathBuf, Error> {
        let place = self.resolve(path, OFlags::PATH).map_err(io_error("open in the layers", path))?;
        let link = format!("/proc/self/fd/{}", place.as_raw_fd());
        fs::read_link(link).map_err(io_error("look at", path))
    }

    /// Creates a directory and its missing parents. Follows symbolic links to missing directories, because images
    /// contain `/run -> /var/run` without `/var/run`.
    ///
    /// Fails if a symbolic link leads to a kernel file system, such as `/app -> /proc/self/fd/7`.
    pub(crate) fn make_directory(&self, path: &Path) -> Result<(), Error> {
        self.make_directories(path, None, MAX_LINKS)
    }

    /// `link`: the symbolic link that led to `path`. It must not even pass through a kernel file system, where a name
    /// can later refer to another directory.
    fn make_directories(&self, path: &Path, link: Option<&Path>, links: usize) -> Result<(), Error> {
        let mut done = PathBuf::from("/");
        let mut parent =
            self.resolve(&done, OFlags::PATH | OFlags::DIRECTORY).map_err(io_error("open in the image", &done))?;
        for component in path.components() {
            let (Component::Normal(_) | Component::ParentDir) = component else { continue };
            let (name, outer) = (component.as_os_str(), done.clone());
            done.push(name);
            parent = match self.resolve(&done, OFlags::PATH | OFlags::DIRECTORY) {
                Err(Errno::NOENT) => {
                    match self.link_text(&done) {
                        Some(_) if links == 0 => return Err(io_error("make directory", &done)(Errno::LOOP)),
                        Some(text) => {
                            self.make_directories(&outer.join(text), Some(link.unwrap_or(&done)), links - 1)?
                        }
                        None => mkdirat(&parent, name, Mode::from_raw_mode(0o755))
                            .map_err(io_error("make directory", &done))?,
                    }
                    self.resolve(&done, OFlags::PATH | OFlags::DIRECTORY)
                        .map_err(io_error("open in the image", &done))?
                }
                other => other.map_err(io_error("open in the image", &done))?,
            };
            self.check_inside(&parent, link.unwrap_or(&done))?;
        }
        Ok(())
    }

    /// Creates an empty regular file at `path` as a mount point. Replaces a symbolic link, because a mount on it would
    /// be redirected.
    pub(crate) fn make_plain_file(&self, path: &Path) -> Result<(), Error> {
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };
        self.make_directory(directory)?;
        let parent = self
            .resolve(directory, OFlags::PATH | OFlags::DIRECTORY)
            .map_err(io_error("open in the image", directory))?;
        match statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile => return Ok(()),
            Ok(stat) if FileType::from_raw_mode(stat.st_mode) == FileType::Directory => {
                return Err(Error::Hostile { path: path.to_owned(), problem: "is a directory" });
            }
            Ok(_) => unlinkat(&parent, name, AtFlags::empty()).map_err(io_error("remove in the image", path))?,
            Err(Errno::NOENT) => {}
            Err(errno) => return Err(io_error("look at", path)(errno)),
        }
        create_file(parent.as_fd(), name, path)
    }

    /// Opens the mount point at `path`. Creates missing directories and files, and follows symbolic links within the
    /// root.
    ///
    /// Fails if a symbolic link leads to a kernel file system or to the root directory.
    pub(crate) fn mount_point(&self, path: &Path, directory: bool) -> Result<OwnedFd, Error> {
        let path = skep_common::container::normalize(path).unwrap_or_else(|| path.to_owned());
        self.place(&path, directory, None, MAX_LINKS)
    }

    fn place(&self, path: &Path, directory: bool, link: Option<&Path>, links: usize) -> Result<OwnedFd, Error> {
        let shown = link.unwrap_or(path);
        if self.resolve(path, OFlags::PATH).is_err_and(|errno| errno == Errno::NOENT) {
            let (Some(parent), Some(name), false) = (path.parent(), path.file_name(), directory) else {
                self.make_directories(path, link, links)?;
                return self.checked_place(path, directory, shown);
            };
            self.make_directories(parent, link, links)?;
            match self.link_text(path) {
                Some(_) if links == 0 => return Err(io_error("make file", path)(Errno::LOOP)),
                Some(text) => return self.place(&parent.join(text), directory, Some(shown), links - 1),
                None => {}
            }
            let parent = self.resolve(parent, OFlags::PATH | OFlags::DIRECTORY);
            create_file(parent.map_err(io_error("open in the image", path))?.as_fd(), name, path)?;
        }
        self.checked_place(path, directory, shown)
    }

    fn checked_place(&self, path: &Path, directory: bool, shown: &Path) -> Result<OwnedFd, Error> {
        let place = self.resolve(path, OFlags::PATH).map_err(io_error("open in the image", shown))?;
        self.check_inside(&place, shown)?;
        let hostile = |problem| Err(Error::Hostile { path: shown.to_owned(), problem });
        if self.is_root(&place) {
            return hostile("is a link to the root");
        }
        let stat = rustix::fs::fstat(&place).map_err(io_error("look at", shown))?;
        match (FileType::from_raw_mode(stat.st_mode) == FileType::Directory, directory) {
            (true, false) => hostile("is a directory, and a file can't be mounted on it"),
            (false, true) => hostile("is not a directory, and a directory can't be mounted on it"),
            _ => Ok(place),
        }
    }

    /// The target of a symbolic link; `None`: the path is not a symbolic link.
    fn link_text(&self, link: &Path) -> Option<PathBuf> {
        let fd = self.resolve(link, OFlags::PATH | OFlags::NOFOLLOW).ok()?;
        let text = rustix::fs::readlinkat(&fd, "", Vec::new()).ok()?;
        Some(PathBuf::from(OsStr::from_bytes(text.as_bytes())))
    }

    fn is_root(&self, place: &OwnedFd) -> bool {
        let id = |file: BorrowedFd<'_>| rustix::fs::fstat(file).map(|stat| (stat.st_dev, stat.st_ino));
        matches!((id(place.as_fd()), id(self.tree.as_fd())), (Ok(place), Ok(root)) if place == root)
    }

    pub(crate) fn resolve(&self, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
        self.tree.open(path, flags)
    }

    /// Fails if a symbolic link leads to /proc, /sys or /dev.
    fn check_inside(&self, directory: &OwnedFd, shown: &Path) -> Result<(), Error> {
        let real =
            fs::read_link(format!("/proc/self/fd/{}", directory.as_raw_fd())).map_err(io_error("look at", shown))?;
        let inner = real.strip_prefix(&self.path).unwrap_or(Path::new(""));
        let direct = shown.strip_prefix("/").unwrap_or(shown);
        // A direct path is allowed, for example a secret in /dev/shm. A symbolic link could be an attack.
        if ["proc", "sys", "dev"].iter().any(|kernel| inner.starts_with(kernel) && !direct.starts_with(kernel)) {
            return Err(Error::Hostile { path: shown.to_owned(), problem: "is a link into a kernel file system" });
        }
        Ok(())
    }
}

/// Creates a detached bind mount with these `MOUNT_ATTR_` flags.
pub(crate) fn detached(source: &Path, flags: u64) -> Result<OwnedFd, Errno> {
    let tree = open_tree(rustix::fs::CWD, source, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
    set_attributes(&tree, flags, 0, false)?;
    Ok(tree)
}

/// Sets `MOUNT_ATTR_` flags and the propagation of a mount (0: unchanged). `below`: also for the mounts below it.
pub(crate) fn set_attributes(mount: &OwnedFd, flags: u64, propagation: u64, below: bool) -> Result<(), Errno> {
    // The kernel replaces the mode of access times only as a whole.
    let replaced = if flags & libc::MOUNT_ATTR_NOATIME == 0 { 0 } else { libc::MOUNT_ATTR__ATIME };
    set(mount, libc::mount_attr { attr_set: flags, attr_clr: replaced, propagation, userns_fd: 0 }, below)
}

/// Applies the id mapping of a user namespace to a detached mount: files of user 0 on disk belong to the namespace's
/// root user.
pub(crate) fn map_owners(mount: &OwnedFd, users: &OwnedFd) -> Result<(), Errno> {
    let userns_fd = u64::from(users.as_raw_fd().unsigned_abs());
    set(mount, libc::mount_attr { attr_set: libc::MOUNT_ATTR_IDMAP, attr_clr: 0, propagation: 0, userns_fd }, false)
}

fn set(mount: &OwnedFd, attributes: libc::mount_attr, below: bool) -> Result<(), Errno> {
    let recursive = if below { libc::AT_RECURSIVE } else { 0 };
    // SAFETY: the path is empty and ends with a zero; the kernel reads the structure, whose size it is told.
    let done = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH | recursive,
            &raw const attributes,
            size_of_val(&attributes),
        )
    };
    if done == 0 { Ok(()) } else { Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::INVAL)) }
}

/// Attaches a detached mount to a mount point.
pub(crate) fn attach(tree: &OwnedFd, place: &OwnedFd, shown: &Path) -> Result<(), Error> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    move_mount(tree, "", place, "", flags).map_err(io_error("mount on", shown))
}

fn create_file(parent: rustix::fd::BorrowedFd<'_>, name: &OsStr, shown: &Path) -> Result<(), Error> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, name, flags, Mode::from_raw_mode(0o644)).map(drop).map_err(io_error("make file", shown))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
    use std::os::unix::fs::symlink;

    use super::*;

    fn image() -> (tempfile::TempDir, Root) {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("root")).unwrap();
        fs::write(dir.path().join("outside"), "untouched").unwrap();
        let root = Root::open(&dir.path().join("root")).unwrap();
        (dir, root)
    }

    #[test]
    fn the_skeleton_has_mount_points() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("skeleton");
        for _ in 0..2 {
            make_skeleton(&at).unwrap();
        }
        let root = Root::open(&at).unwrap();
        root.check_kernel_directories().unwrap();
        for name in ["etc/hosts", "etc/hostname", "etc/resolv.conf"] {
            assert_eq!(root.read(name, 10).unwrap().unwrap(), b"", "{name}");
            assert_eq!(fs::metadata(at.join(name)).unwrap().permissions().mode() & 0o777, 0o644, "{name}");
        }
        assert_eq!(fs::metadata(&at).unwrap().permissions().mode() & 0o777, 0o755);
    }

    #[test]
    fn links_stay_in_the_root() {
        let (dir, root) = image();
        let inside = dir.path().join("root");
        symlink("../../../../outside", inside.join("up")).unwrap();
        symlink(dir.path().join("outside"), inside.join("absolute")).unwrap();
        assert_eq!(root.read("up", 100).unwrap(), None);
        assert_eq!(root.read("absolute", 100).unwrap(), None);
        symlink("/", inside.join("self")).unwrap();
        root.make_directory(Path::new("/self/a/b")).unwrap();
        assert!(inside.join("a/b").is_dir());
    }

    #[test]
    fn links_to_missing_directories_are_followed_within_the_image() {
        let (dir, root) = image();
        let inside = dir.path().join("root");
        fs::create_dir(inside.join("usr")).unwrap();
        for (link, target) in [
            ("etc", "/private/etc"),
            ("run", "var/run"),
            ("usr/lib", "../../../lib/x"),
            ("a", "b"),
            ("b", "a"),
            ("p", "/proc/x"),
            ("up", "/proc/x/../.."),
        ] {
            symlink(target, inside.join(link)).unwrap();
        }
        root.make_plain_file(Path::new("/etc/hosts")).unwrap();
        root.make_directory(Path::new("/run/secrets")).unwrap();
        root.make_directory(Path::new("/usr/lib/y")).unwrap();
        for made in ["private/etc/hosts", "var/run/secrets", "lib/x/y"] {
            assert!(inside.join(made).exists(), "{made}");
        }
        assert!(root.make_directory(Path::new("/a/c")).is_err(), "a circle");
        for name in ["/p/c", "/up"] {
            assert!(root.make_directory(Path::new(name)).is_err(), "{name} leads through a kernel file system");
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "nothing is made outside");
    }

    #[test]
    fn only_small_regular_files_are_read() {
        let (dir, root) = image();
        let inside = dir.path().join("root");
        fs::write(inside.join("big"), vec![b'x'; 101]).unwrap();
        assert!(matches!(root.read("big", 100), Err(Error::TooLarge { .. })));
        assert_eq!(root.read("big", 101).unwrap().unwrap().len(), 101);
        rustix::fs::mknodat(rustix::fs::CWD, inside.join("pipe"), FileType::Fifo, Mode::from_raw_mode(0o600), 0)
            .unwrap();
        assert!(matches!(root.read("pipe", 100), Err(Error::Hostile { .. })), "a pipe would block for ever");
    }

    #[test]
    fn links_are_replaced_by_files() {
        let (dir, root) = image();
        let inside = dir.path().join("root");
        fs::create_dir(inside.join("etc")).unwrap();
        symlink(dir.path().join("outside"), inside.join("etc/hosts")).unwrap();
        root.make_plain_file(Path::new("/etc/hosts")).unwrap();
        assert!(inside.join("etc/hosts").symlink_metadata().unwrap().is_file());
        root.make_plain_file(Path::new("/run/secrets/one")).unwrap();
        assert!(inside.join("run/secrets/one").is_file());
        assert_eq!(fs::read_to_string(dir.path().join("outside")).unwrap(), "untouched");
    }

    #[test]
    fn mount_points_follow_links_in_the_root() {
        let (dir, root) = image();
        let inside = dir.path().join("root");
        fs::create_dir(inside.join("etc")).unwrap();
        symlink("/usr/share/zone", inside.join("etc/localtime")).unwrap();
        symlink("/proc/x", inside.join("etc/trap")).unwrap();
        symlink("loop", inside.join("etc/loop")).unwrap();
        root.mount_point(Path::new("/etc/localtime"), false).unwrap();
        assert!(inside.join("usr/share/zone").is_file());
        for path in ["/etc/trap", "/etc/loop", "/etc"] {
            assert!(root.mount_point(Path::new(path), false).is_err(), "{path}");
        }
        assert!(root.mount_point(Path::new("/etc/localtime"), true).is_err(), "a directory on a file");
    }

    #[test]
    fn links_to_kernel_file_systems_are_refused() {
        let (dir, root) = image();
        let inside = dir.path().join("root");
        root.check_kernel_directories().unwrap();
        for name in ["proc", "sys", "dev"] {
            symlink("/tmp", inside.join(name)).unwrap();
            assert!(root.check_kernel_directories().is_err(), "{name} as a link");
            fs::remove_file(inside.join(name)).unwrap();
            fs::create_dir(inside.join(name)).unwrap();
        }
        root.check_kernel_directories().unwrap();
        for (name, fine) in [
            ("proc", false),
            ("sys", false),
            ("dev", false),
            ("proc/sys", false),
            ("tmp", true),
            ("new", true),
            ("", false),
        ] {
            fs::create_dir_all(inside.join("tmp")).unwrap();
            symlink(Path::new("/").join(name), inside.join("app")).unwrap();
            let place = |path: &str| root.mount_point(Path::new(path), true);
            assert_eq!(place("/app").is_ok(), fine, "a mount led to /{name}");
            assert_eq!(place("/app/x").is_ok(), fine || name.is_empty(), "a mount led below /{name}");
            assert_eq!(place("/tmp/../app").is_ok(), fine);
            fs::remove_file(inside.join("app")).unwrap();
        }
        root.mount_point(Path::new("/dev/shm/said/openly"), true).unwrap();
        symlink("/proc/self/fd/7", inside.join("work")).unwrap();
        fs::create_dir_all(inside.join("proc/self/fd/7")).unwrap();
        assert!(root.make_directory(Path::new("/work")).is_err(), "a working directory by descriptor");
    }
}
