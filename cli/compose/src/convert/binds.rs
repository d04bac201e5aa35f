//! Bind mounts. For Compose, their source is on the machine that has the Compose file; a task may run on any node.
//!
//! Small files with a relative path therefore travel with the stack, as configs or secrets. Any other source is a path
//! on the task's node. It is created there only if it is a directory for data, and the plan says so. Otherwise a node
//! that lacks it rejects the task.

use std::collections::BTreeMap;
use std::hash::Hasher;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use skep_common::path::with_slashes;
use skep_model::docker::{Mount, MountBindOptions, MountTmpfsOptions, MountType};

use super::mounts::{ContainerFiles, DEFAULT_MODE, DataTarget, tmpfs};
use super::objects::DataKind;
use super::{Converter, given};
use crate::error::{Problem, Result};
use crate::files::{MAX_ENTRIES, PathInfo, PathKind};
use crate::model::{ComposeFile, ComposeMountType, ServiceMount, TextMap};

/// Maximum size of a file that travels: that of a secret.
const MAX_FILE_BYTES: u64 = 500 << 10;
/// Maximum size of all files of a directory that travels. Managers keep them in memory, for each revision that has
/// changed them.
const MAX_DIRECTORY_BYTES: u64 = 1 << 20;
/// Maximum length of the name of a secret or config.
const MAX_OBJECT_NAME: usize = 64;
/// Directories of a node whose content the system provides. An empty directory can't replace it.
const SYSTEM: [&str; 8] = ["/dev", "/etc", "/lib", "/proc", "/run", "/sys", "/usr", "/var/run"];
/// The permissions of users who are not the owner and not in the group.
const OTHERS_READ: u32 = 0o004;
const OTHERS_SEARCH: u32 = 0o001;

/// The relative sources of writable bind mounts, each with whether a mount says `:rw`.
pub(super) fn written_sources(file: &ComposeFile) -> BTreeMap<&Path, bool> {
    let mounts = file.services.values().flat_map(|service| &service.volumes);
    let mut written = BTreeMap::new();
    for mount in mounts.filter(|mount| mount.r#type == Some(ComposeMountType::Bind) && mount.is_relative) {
        if mount.read_only != Some(true) {
            *written.entry(Path::new(&mount.source)).or_default() |= mount.read_only.is_some();
        }
    }
    written
}

/// A file or an empty directory that travels with the stack.
struct CarriedFile {
    path: PathBuf,
    info: PathInfo,
    content: Vec<u8>,
}

/// What this machine has at the source of a relative bind mount.
enum LocalSource {
    File(CarriedFile),
    Directory(Vec<CarriedFile>),
    /// Nothing, or a directory without entries.
    Empty {
        exists: bool,
    },
    Stays(StayReason),
}

/// Why a relative source does not travel with the stack.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StayReason {
    Empty,
    TooLarge,
    Writable,
    Special,
}

impl StayReason {
    fn text(self) -> &'static str {
        match self {
            Self::Empty => "it is empty",
            Self::TooLarge => "it is too large to travel with the stack",
            Self::Writable => "a service can write to it",
            Self::Special => "links, sockets, devices and unreadable files do not travel with the stack",
        }
    }
}

impl Converter<'_> {
    /// `common`: the mount with its target and whether it is read-only.
    pub(super) fn bind(&mut self, mount: &ServiceMount, common: Mount, files: &mut ContainerFiles) -> Result<()> {
        if mount.source.is_empty() {
            return Err(Problem::Expected("the path of a file or directory").at("volumes.source"));
        }
        let (source, settings) = (Path::new(&mount.source), mount.bind.clone().unwrap_or_default());
        let shown = if mount.is_relative { self.relative(source) } else { mount.source.clone() };
        let is_read_only = mount.read_only == Some(true);
        let is_for_data = !is_read_only || mount.is_relative && self.is_written(source);
        let is_system = !mount.is_relative && SYSTEM.iter().any(|directory| source.starts_with(directory));
        let mut creates = settings
            .create_host_path
            .unwrap_or(mount.bind.is_some() && is_for_data && !is_system && !is_named_like_a_file(source));
        if mount.is_relative {
            let target = common.target.as_deref().unwrap_or_default();
            match self.local_source(source, is_read_only)? {
                LocalSource::File(file) => {
                    let kind = self.carry(file, target.to_owned(), files);
                    self.note(
                        "volumes",
                        format!("{shown} travels with the stack as a {}, and is read-only", kind.word()),
                    );
                    return Ok(());
                }
                LocalSource::Directory(found) => {
                    self.carry_directory(source, found, target, files);
                    self.note("volumes", format!("the files in {shown} travel with the stack as configs or secrets"));
                    return Ok(());
                }
                LocalSource::Empty { .. } if creates => {}
                LocalSource::Empty { exists: false } => return Err(Problem::MissingSource(shown).at("volumes")),
                LocalSource::Empty { exists: true } => self.note_path_of_node(&shown, source, StayReason::Empty),
                LocalSource::Stays(reason) => {
                    creates = false;
                    self.note_path_of_node(&shown, source, reason);
                }
            }
        }
        if cfg!(windows) && !mount.source.starts_with('/') {
            return Err(Problem::WindowsSource(shown).at("volumes"));
        }
        if creates {
            self.note(
                "volumes",
                format!("{shown} is a directory of the task's node, and starts empty on a node that lacks it"),
            );
        }
        let invalid = |_| {
            Problem::NotOneOf(&["private", "rprivate", "shared", "rshared", "slave", "rslave"])
                .at("volumes.bind.propagation")
        };
        let bind_options = given(MountBindOptions {
            propagation: given(settings.propagation).map(|text| text.parse()).transpose().map_err(invalid)?,
            create_mountpoint: given(creates),
            ..MountBindOptions::default()
        });
        files.mounts.push(Mount {
            typ: Some(MountType::BIND),
            source: Some(mount.source.clone()),
            bind_options,
            ..common
        });
        Ok(())
    }

    fn note_path_of_node(&mut self, shown: &str, source: &Path, reason: StayReason) {
        let advice = if reason == StayReason::Writable { "; small files with :ro travel with the stack" } else { "" };
        let text = format!(
            "{shown} stays on this machine, because {}: only a node that has {} can run the task{advice}",
            reason.text(),
            source.display()
        );
        self.note("volumes", text);
    }

    /// A path relative to the project, which is the same in each copy of the project.
    fn relative(&self, path: &Path) -> String {
        let found =
            self.directory.ancestors().enumerate().find_map(|(up, above)| Some((up, path.strip_prefix(above).ok()?)));
        let (up, rest) = found.unwrap_or((0, path));
        format!("{}{}", if up == 0 { "./".to_owned() } else { "../".repeat(up) }, with_slashes(rest))
    }

    /// Whether a service can write to a path or to something in it.
    fn is_written(&self, path: &Path) -> bool {
        let first_below = self.written.range::<&Path, _>(path..).next();
        first_below.is_some_and(|(written, _)| written.starts_with(path)) || self.is_in_written_directory(path)
    }

    fn is_in_written_directory(&self, path: &Path) -> bool {
        path.ancestors().skip(1).any(|above| self.written.contains_key(above))
    }

    fn local_source(&self, path: &Path, is_read_only: bool) -> Result<LocalSource> {
        let info = match self.files.files.inspect(path) {
            Ok(info) => info,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(LocalSource::Empty { exists: false }),
            Err(_) => {
                return Ok(LocalSource::Stays(if is_read_only { StayReason::Special } else { StayReason::Writable }));
            }
        };
        let is_file = matches!(info.kind, PathKind::File(_));
        let is_data = if is_file { self.is_in_written_directory(path) } else { self.is_written(path) };
        match &info.kind {
            PathKind::Directory(entries) if entries.is_empty() => return Ok(LocalSource::Empty { exists: true }),
            PathKind::File(_) | PathKind::Directory(_) if is_data => {
                return Ok(LocalSource::Stays(StayReason::Writable));
            }
            _ => {}
        }
        let mut found = match self.small_files(path, info) {
            Ok(found) => found,
            Err(reason) => return Ok(LocalSource::Stays(reason)),
        };
        found.iter().try_for_each(|file| self.files.budget.spend_file(&file.content))?;
        Ok(match found.pop_if(|_| is_file) {
            Some(file) if self.written.get(path).is_some_and(|is_explicit| *is_explicit || holds_data(&file)) => {
                LocalSource::Stays(StayReason::Writable)
            }
            Some(file) => LocalSource::File(file),
            None => LocalSource::Directory(found),
        })
    }

    /// The file at a path, or all files below it in the order of their paths. The error is the reason why they do not
    /// travel.
    fn small_files(&self, path: &Path, info: PathInfo) -> Result<Vec<CarriedFile>, StayReason> {
        let (mut pending, mut found, mut entries, mut bytes) = (vec![(path.to_owned(), info)], Vec::new(), 0, 0);
        while let Some((path, info)) = pending.pop() {
            match &info.kind {
                PathKind::File(size) if *size > MAX_FILE_BYTES || bytes + size > MAX_DIRECTORY_BYTES => {
                    return Err(StayReason::TooLarge);
                }
                PathKind::File(size) => {
                    bytes += size;
                    found.push(CarriedFile {
                        content: self.files.files.read(&path).map_err(|_| StayReason::Special)?,
                        path,
                        info,
                    });
                }
                PathKind::Directory(more) if more.is_empty() => {
                    found.push(CarriedFile { path, info, content: Vec::new() })
                }
                PathKind::Directory(more) if entries + more.len() > MAX_ENTRIES => return Err(StayReason::TooLarge),
                PathKind::Directory(more) => {
                    entries += more.len();
                    for entry in more {
                        // A link could lead to any file of this machine.
                        let mut below = self
                            .files
                            .files
                            .inspect(&entry.path)
                            .ok()
                            .filter(|_| !entry.is_link)
                            .ok_or(StayReason::Special)?;
                        if info.mode & OTHERS_SEARCH == 0 {
                            below.mode &= 0o770;
                        }
                        pending.push((entry.path.clone(), below));
                    }
                }
                PathKind::Special => return Err(StayReason::Special),
            }
        }
        found.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(found)
    }

    fn carry_directory(&mut self, source: &Path, found: Vec<CarriedFile>, target: &str, files: &mut ContainerFiles) {
        // Like the bind mount, this hides what the image has in the directory. The files are mounted on it, and its
        // mode makes it read-only afterwards.
        let directory =
            |path: &str| tmpfs(path, MountTmpfsOptions { size_bytes: Some(4096), mode: Some(0o555), options: None });
        files.mounts.push(directory(target));
        for file in found {
            let below = Path::new(target).join(file.path.strip_prefix(source).unwrap_or(&file.path));
            let is_hidden = below
                .ancestors()
                .take_while(|ancestor| *ancestor != Path::new(target))
                .any(|ancestor| files.targets.contains(ancestor));
            match file.info.kind {
                _ if is_hidden => {}
                PathKind::Directory(_) => files.mounts.push(directory(&with_slashes(&below))),
                PathKind::File(_) | PathKind::Special => _ = self.carry(file, with_slashes(&below), files),
            }
        }
    }

    /// Mounts a file as a config. One that not everybody may read is a secret, and keeps its owner.
    fn carry(
        &mut self,
        CarriedFile { path, info, content }: CarriedFile,
        target: String,
        files: &mut ContainerFiles,
    ) -> DataKind {
        self.note_missing_modes();
        let is_public = info.mode & OTHERS_READ != 0;
        // A secret can't be empty.
        let kind = if is_public || content.is_empty() { DataKind::Config } else { DataKind::Secret };
        let (uid, gid, mode) = match (is_public, info.mode & 0o111 != 0) {
            (true, false) => (0, 0, DEFAULT_MODE),
            (true, true) => (0, 0, 0o555),
            (false, _) => (info.uid, info.gid, (info.mode & 0o550) | 0o400),
        };
        let name = object_name(self.stack, &self.relative(&path));
        let is_added = match kind {
            DataKind::Secret => self.document.secrets.iter().any(|secret| secret.name.as_ref() == Some(&name)),
            DataKind::Config => self.document.configs.iter().any(|config| config.name.as_ref() == Some(&name)),
        };
        if !is_added {
            self.add_data(kind, name.clone(), &TextMap::new(), &content, None);
        }
        files.add(kind, name, DataTarget { path: target, uid: uid.to_string(), gid: gid.to_string(), mode });
        kind
    }
}

/// The name of the config for a file: `shop_app.conf-1a2b3c4d`. The hash of the path tells files of the same name
/// apart.
fn object_name(stack: &str, relative: &str) -> String {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(format!("{stack}/{relative}").as_bytes());
    let hash = format!("-{:08x}", hasher.finish() as u32);
    let file = relative.rsplit('/').next().unwrap_or_default();
    let allowed = |character: &char| character.is_ascii_alphanumeric() || "-_.".contains(*character);
    let start: String = format!("{stack}_{file}").chars().filter(allowed).take(MAX_OBJECT_NAME - hash.len()).collect();
    start + &hash
}

/// Whether a writable file is a place for data. Most are settings that lack only `:ro`, but not an empty or binary
/// file, a log, or the certificates of Traefik.
fn holds_data(CarriedFile { path, content, .. }: &CarriedFile) -> bool {
    content.is_empty()
        || content.contains(&0)
        || path.ends_with("acme.json")
        || path.extension().is_some_and(|end| end == "log")
}

/// Whether a path ends like that of a file, such as `app.conf` or `Caddyfile`, and not like `conf.d`, `pg16.4` or
/// `example.com`.
fn is_named_like_a_file(path: &Path) -> bool {
    const ENDINGS: &str = "cfg cnf conf crt db env html ini js json key log pem php properties py sh sock sql sqlite sqlite3 toml txt xml yaml yml";
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.ends_with("file") && name.starts_with(char::is_uppercase)
        || name.rsplit_once('.').is_some_and(|(_, ending)| ENDINGS.split(' ').any(|known| known == ending))
}
