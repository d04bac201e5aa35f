//! Access to the files of a container, for `docker cp`, `export` and `diff`.

pub(super) mod mounted;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use skep_budget::{Budget, on_own_thread};
use skep_image::{Limits, Owners, PackEntry};
use skep_proto::v1::LocalContainer;
use skep_runtime::State;
use skep_tree::root::{self, Kind, Root, Stat};

use crate::container::Containers;
use crate::container::files::mounted::{Mounted, Mounts};
use crate::error::{Error, Result};
use crate::events::Action;

/// Maximum depth of directories.
const MAX_DEPTH: usize = 256;
/// The CPU time and the memory for the changes of a container: about 400,000 files.
const CHANGES_TIME: Duration = Duration::from_secs(60);
const CHANGES_BYTES: usize = 64 << 20;
/// Files that the runtime mounts in every container.
const MOUNTED: [&str; 3] = ["/etc/hosts", "/etc/hostname", "/etc/resolv.conf"];

/// The kind of access to a container's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

/// How a container has changed a file of its image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileChange {
    /// The file, or an entry of the directory, was changed.
    Modified,
    /// Not in the image.
    Added,
    /// Removed.
    Deleted,
}

/// A file of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PathStat {
    /// The last component of the requested path.
    pub name: String,
    /// Size in bytes.
    pub size: u64,
    /// Type and permissions, as stat(2) has them.
    pub mode: u32,
    /// Time of the last change of its content, in Unix seconds.
    pub modified: i64,
    /// The target of a symbolic link.
    pub link: String,
}

/// The files of a container as a request sees them.
struct View {
    /// The container's root directory, or one that is mounted in it.
    root: Root,
    /// The requested path, relative to `root`.
    path: PathBuf,
    /// The path in the container.
    cleaned: PathBuf,
    /// The other mounts, if the container has exited and `root` does not contain them.
    mounts: Option<Mounts>,
}

impl View {
    /// The mounts below the requested path.
    fn mounts(&self) -> Vec<&Mounted> {
        self.mounts.as_ref().map(|mounts| mounts.below(&self.cleaned)).unwrap_or_default()
    }

    /// The path with everything that is mounted below it, for an archive in which it has the name `shown`.
    fn entries(&self, shown: &Path) -> io::Result<Vec<PackEntry>> {
        let (directory, name) = place(&self.root, &self.path)?;
        let mut entries = vec![PackEntry { directory, name, shown: shown.to_owned() }];
        for mounted in self.mounts() {
            // If a source is missing, the container can't start, but its other files can be read.
            let Ok((root, inside)) = mounted.open(&mounted.target) else { continue };
            let (directory, name) = place(&root, &inside)?;
            let below = mounted.target.strip_prefix(&self.cleaned).unwrap_or(&mounted.target);
            entries.push(PackEntry { directory, name, shown: shown.join(below) });
        }
        Ok(entries)
    }
}

impl Containers {
    /// Runs a function on the files of a container, including its mounts.
    async fn with_files<T: Send + 'static>(
        &self,
        container: &LocalContainer,
        path: &str,
        access: Access,
        work: impl FnOnce(&View) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (runtime, id) = (&self.0.runtime, &container.id);
        let failed = |error: skep_runtime::Error| Error::failed("failed to open the container's file system", &error);
        // The lock prevents a start or removal meanwhile. A running container may take long to stop.
        let entry = self.find(id).ok().filter(|entry| !entry.phase().is_active());
        let _lock = match &entry {
            Some(entry) => Some(entry.lock().await),
            None => None,
        };
        let (mut created, mut ended) = (false, None);
        match runtime.state(id).await.map_err(failed)? {
            State::Running { .. } | State::Created => {}
            State::Exited(_) => {
                let mut mounts = self.mounts_of_ended(container).await?;
                let cleaned = PathBuf::from(root::clean(path));
                if let Some(around) = mounts.take_around(&cleaned) {
                    if access == Access::Write && around.read_only {
                        let target = around.target.display();
                        return Err(Error::Invalid(format!("mounted volume is marked read-only: {target}")));
                    }
                    let failed = |error| Error::failed("failed to open the volume", &error);
                    let (root, inside) = around.open(&cleaned).map_err(failed)?;
                    return on_own_thread(move || work(&View { root, path: inside, cleaned, mounts: Some(mounts) }))
                        .await?;
                }
                ended = Some(mounts);
                if access == Access::Write && container.spec.as_ref().is_some_and(|spec| spec.read_only) {
                    return Err(Error::Invalid("container rootfs is marked read-only".to_owned()));
                }
            }
            // The container has never run. Files that are written now exist when it starts.
            State::Missing => {
                // A task's container is created by its supervisor only.
                self.find_of_user(id)?;
                let image = self.image(&container.image_id).await?;
                runtime.create(&self.runtime_spec(container, &image, None).await?).await.map_err(failed)?;
                created = true;
            }
        }
        let root = runtime.root(id, true).await.map_err(failed);
        let (path, cleaned) = (PathBuf::from(path), PathBuf::from(root::clean(path)));
        let view = |root| View { root: Root::new(root), path, cleaned, mounts: ended };
        let done = match root.map(view) {
            Ok(view) => on_own_thread(move || work(&view)).await.map_err(Error::from).flatten(),
            Err(error) => Err(error),
        };
        if created {
            runtime.stop(id, Duration::ZERO).await.map_err(failed)?;
        }
        done
    }

    /// Returns the metadata of a path in a container. A symbolic link in the last component is not followed.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn stat(&self, reference: &str, path: &str) -> Result<PathStat> {
        let container = &self.find(reference)?.record();
        let (shown, name) = (path.to_owned(), container.name.clone());
        self.with_files(container, path, Access::Read, move |view| {
            let found = place(&view.root, &view.path).and_then(|(parent, name)| stat(parent.as_fd(), &name));
            let stat = found.map_err(|error| not_found(&shown, &name, error))?;
            Ok(PathStat { name: base(&shown), ..stat })
        })
        .await
    }

    /// Writes a file or directory of a container as a tar.
    ///
    /// # Errors
    /// `NotFound`, or a write error of `out`.
    pub async fn read_files(&self, reference: &str, path: &str, out: impl Write + Send + 'static) -> Result<()> {
        let container = &self.find(reference)?.record();
        let (shown, container_name) = (path.to_owned(), container.name.clone());
        self.emit(container, Action::CopyOut { path: path.to_owned() });
        let first = self.0.runtime.first_ids(&container.id).await.unwrap_or_default();
        self.with_files(container, path, Access::Read, move |view| {
            let entries = view.entries(Path::new(&base(&shown)));
            let entries = entries.map_err(|error| not_found(&shown, &container_name, error))?;
            skep_image::pack_entries(&entries, first, out)
                .map_err(|error| Error::failed(&format!("{shown} can't be read"), &error))
        })
        .await
    }

    /// Extracts a tar into a directory of a container. `keep_kind`: a directory is not replaced by a file, nor the
    /// other way round. `own`: the files belong to the container's user; otherwise they keep the owners in the tar.
    ///
    /// # Errors
    /// No such directory, or an archive that is refused.
    pub async fn write_files(
        &self,
        reference: &str,
        path: &str,
        archive: impl Read + Send + 'static,
        keep_kind: bool,
        own: bool,
    ) -> Result<()> {
        let container = &self.find(reference)?.record();
        let (uid, gid) = self.0.runtime.first_ids(&container.id).await.unwrap_or_default();
        let user = if own { self.0.runtime.user(&container.id).await.ok().flatten() } else { None };
        let owners = user.map_or(Owners::Archived(uid, gid), |user| Owners::One(user.0 + uid, user.1 + gid));
        let (shown, name) = (path.to_owned(), container.name.clone());
        self.emit(container, Action::CopyIn { path: path.to_owned() });
        self.with_files(container, path, Access::Write, move |view| {
            let target = view.root.directory(&view.path).map_err(|error| not_found(&shown, &name, error.into()))?;
            let (first, archive) =
                first_name(archive).map_err(|error| Error::failed("failed to read the archive", &error))?;
            if let Some(mounted) = view.mounts().iter().find(|mounted| mounted.target == view.cleaned.join(&first)) {
                let target = mounted.target.display();
                return Err(Error::Invalid(format!(
                    "{target} is mounted in container {name}, and can't be replaced: write to the file itself"
                )));
            }
            let unwritten = |error: io::Error| Error::failed("failed to copy files into the container", &error);
            let disk = target.try_clone().map_err(unwritten)?;
            let extract = || skep_image::extract_files(archive, target, owners, keep_kind, &Limits::default());
            let extracted =
                if (uid, gid) == (0, 0) { Ok(extract()) } else { skep_runtime::creating_as(uid, gid, extract) };
            let extracted =
                extracted.map_err(|error| Error::failed("failed to copy files into the container", &error))?;
            extracted.map_err(|error| Error::Invalid(skep_common::error_chain(&error)))?;
            rustix::fs::syncfs(disk).map_err(|errno| unwritten(errno.into()))
        })
        .await
    }

    /// Writes the file system of a container as a tar, without its mounts.
    ///
    /// # Errors
    /// A write error of `out`.
    pub async fn export(&self, reference: &str, out: impl Write + Send + 'static) -> Result<()> {
        let container = &self.find(reference)?.record();
        self.emit(container, Action::Export);
        // Creates the file system of a container that has never run.
        self.with_files(container, "/", Access::Read, |_| Ok(())).await?;
        let root = self.0.runtime.root(&container.id, false).await;
        let root = root.map_err(|error| Error::failed("failed to open the container's file system", &error))?;
        let first = self.0.runtime.first_ids(&container.id).await.unwrap_or_default();
        let packed = on_own_thread(move || skep_image::pack_files(&root, first, out)).await?;
        packed.map_err(|error| Error::failed("failed to export the container", &error))
    }

    /// Lists the files that a container has changed, compared with its image.
    ///
    /// # Errors
    /// Files that can't be read.
    pub async fn changes(&self, reference: &str) -> Result<BTreeMap<PathBuf, FileChange>> {
        let container = &self.find(reference)?.record();
        let runtime = &self.0.runtime;
        let (Ok(record), Ok(upper)) = (runtime.inspect(&container.id).await, runtime.writable_layer(&container.id))
        else {
            // The container has never run.
            return Ok(BTreeMap::new());
        };
        Budget::new(CHANGES_TIME, CHANGES_BYTES)
            .run_blocking(move || changes(&upper, &record.spec.filesystem.layers))
            .await?
            .map_err(|error| Error::failed("failed to list the container's changed files", &error))
    }
}

fn not_found(path: &str, container: &str, error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::NotFound => Error::NoFile { path: path.to_owned(), container: container.to_owned() },
        io::ErrorKind::NotADirectory => Error::Invalid(format!("{path}: not a directory")),
        _ => Error::failed(path, &error),
    }
}

impl Containers {
    /// Bytes that a container has written into its file system.
    ///
    /// # Errors
    /// Files that can't be read.
    pub async fn size(&self, reference: &str) -> Result<u64> {
        let container = &self.find(reference)?.record();
        match self.0.runtime.writable_layer(&container.id) {
            Ok(layer) => size_of(layer).await,
            Err(_) => Ok(0),
        }
    }

    /// Bytes that a volume holds.
    ///
    /// # Errors
    /// Files that can't be read.
    pub async fn size_of_volume(&self, name: &str) -> Result<u64> {
        size_of(self.0.volumes.mountpoint(name)).await
    }
}

async fn size_of(directory: PathBuf) -> Result<u64> {
    Ok(crate::volumes::usage_of(&directory).await?.size)
}

/// The name of a path in an archive: its last component.
fn base(path: &str) -> String {
    let whole = path.trim_end_matches('/');
    match whole.rsplit('/').next() {
        Some("") | None => "/".to_owned(),
        Some(name) => name.to_owned(),
    }
}

/// The name of the first entry of a tar, and the whole tar. Empty if it is compressed.
fn first_name(mut archive: impl Read) -> io::Result<(PathBuf, impl Read)> {
    let mut header = Vec::new();
    archive.by_ref().take(512).read_to_end(&mut header)?;
    let is_tar = header.get(257..262) == Some(b"ustar");
    let name = header.split(|byte| *byte == 0).next().filter(|name| is_tar && name.len() <= 100).unwrap_or_default();
    let name = root::inner(Path::new(OsStr::from_bytes(name)));
    Ok((name, io::Cursor::new(header).chain(archive)))
}

/// Splits a path into its parent directory and file name. A symbolic link in the last component is followed only if the
/// path ends with a slash.
fn place(root: &Root, path: &Path) -> io::Result<(OwnedFd, std::ffi::OsString)> {
    let text = path.to_string_lossy();
    let whole = text.ends_with('/') || text.ends_with("/.");
    match path.components().next_back() {
        Some(Component::Normal(name)) if !whole => {
            let parent = path.parent().unwrap_or(Path::new("/"));
            Ok((root.directory(parent)?, name.to_owned()))
        }
        _ => Ok((root.directory(path)?, ".".into())),
    }
}

fn stat(parent: std::os::fd::BorrowedFd<'_>, name: &OsStr) -> io::Result<PathStat> {
    let stat = root::lookup(parent, name)?.ok_or(io::ErrorKind::NotFound)?;
    let link = match root::kind(&stat) {
        Kind::Symlink => root::link(parent, name)?.to_string_lossy().into_owned(),
        _ => String::new(),
    };
    Ok(PathStat {
        name: String::new(),
        size: u64::try_from(stat.st_size).unwrap_or(0),
        mode: stat.st_mode,
        modified: stat.st_mtime,
        link,
    })
}

/// The part of a path that is a file in an image, where a directory is needed.
pub(crate) fn file_on_the_way(layers: &[PathBuf], path: &Path) -> io::Result<Option<PathBuf>> {
    let below = layers.iter().rev().map(|layer| Root::open_path(layer)).collect::<io::Result<Vec<_>>>()?;
    for part in path.ancestors() {
        if under(part, &below)?.is_some_and(|stat| root::kind(&stat) == Kind::RegularFile) {
            return Ok(Some(part.to_owned()));
        }
    }
    Ok(None)
}

/// Compares a writable layer with the layers below it, the base first.
fn changes(upper: &Path, layers: &[PathBuf]) -> io::Result<BTreeMap<PathBuf, FileChange>> {
    let below = layers.iter().rev().map(|layer| Root::open_path(layer)).collect::<io::Result<Vec<_>>>()?;
    let mut found = BTreeMap::new();
    let upper = Root::open_path(upper)?.directory(Path::new("/"))?;
    compare(&upper, Path::new("/"), &below, &mut found, 0)?;
    for path in MOUNTED {
        found.remove(Path::new(path));
    }
    // The parent directories of changed files count as modified.
    for path in found.keys().cloned().collect::<Vec<_>>() {
        skep_budget::check()?;
        for directory in path.ancestors().skip(1).filter(|directory| directory.parent().is_some()) {
            found.entry(directory.to_owned()).or_insert(FileChange::Modified);
        }
    }
    Ok(found)
}

fn compare(
    directory: &OwnedFd,
    path: &Path,
    below: &[Root],
    found: &mut BTreeMap<PathBuf, FileChange>,
    depth: usize,
) -> io::Result<()> {
    if depth > MAX_DEPTH {
        return Err(io::Error::other(format!("{} is more than {MAX_DEPTH} directories deep", path.display())));
    }
    for name in root::names(directory)? {
        skep_budget::check()?;
        let Some(stat) = root::lookup(directory.as_fd(), &name)? else { continue };
        let path = path.join(&name);
        if root::is_whiteout(&stat) {
            found.insert(path, FileChange::Deleted);
            continue;
        }
        let is_directory = root::kind(&stat) == Kind::Directory;
        match under(&path, below)? {
            None => drop(found.insert(path.clone(), FileChange::Added)),
            Some(old) if is_directory && same_directory(&path, &old, &stat) => {}
            Some(_) => drop(found.insert(path.clone(), FileChange::Modified)),
        }
        if is_directory {
            compare(&root::open_directory(directory.as_fd(), &name)?, &path, below, found, depth + 1)?;
        }
    }
    Ok(())
}

/// Looks up a path in the topmost layer that has an entry for it.
fn under(path: &Path, below: &[Root]) -> io::Result<Option<Stat>> {
    for layer in below {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(None) };
        let Ok(parent) = layer.directory(parent) else { continue };
        if let Some(stat) = root::lookup(parent.as_fd(), name)? {
            return Ok((!root::is_whiteout(&stat)).then_some(stat));
        }
    }
    Ok(None)
}

/// Whether a directory is as in the image. The files that the runtime mounts change only the time of their directory.
fn same_directory(path: &Path, old: &Stat, new: &Stat) -> bool {
    let has_mounts = MOUNTED.iter().any(|mounted| Path::new(mounted).parent() == Some(path));
    let times = |stat: &Stat| (stat.st_mtime, stat.st_mtime_nsec);
    old.st_mode == new.st_mode && (has_mounts || times(old) == times(new))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{fs, slice};

    use super::*;

    #[test]
    fn archives_name_what_was_asked_for() {
        for (path, name) in [("/etc/hosts", "hosts"), ("/etc/", "etc"), ("/", "/"), ("/etc/.", "."), ("a", "a")] {
            assert_eq!(base(path), name, "{path}");
        }
    }

    #[test]
    fn changes_are_found_with_their_directories() {
        let dir = tempfile::tempdir().unwrap();
        let (lower, upper) = (dir.path().join("lower"), dir.path().join("upper"));
        for file in
            ["lower/etc/app/conf", "lower/etc/old", "upper/etc/app/conf", "upper/new/file", "untouched/etc/hosts"]
        {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, file).unwrap();
        }
        let untouched = changes(&dir.path().join("untouched"), slice::from_ref(&lower)).unwrap();
        assert_eq!(untouched, BTreeMap::new(), "mounted files are no changes");
        let found = changes(&upper, &[lower]).unwrap();
        let found: Vec<_> = found.iter().map(|(path, change)| (path.to_str().unwrap(), *change)).collect();
        let (modified, added) = (FileChange::Modified, FileChange::Added);
        let expected = [
            ("/etc", modified),
            ("/etc/app", modified),
            ("/etc/app/conf", modified),
            ("/new", added),
            ("/new/file", added),
        ];
        assert_eq!(found, expected);
    }
}
