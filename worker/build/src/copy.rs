//! Executes `COPY` and `ADD`: finds the sources, adds them to the cache key, and copies them if the cache has no
//! result.

use std::fs::File;
use std::path::{Path, PathBuf};

use skep_image::{Limits, Owners};

use skep_tree::{Owner, user};

use crate::content::CacheKey;
use crate::dockerfile::Copy;
use crate::files::CopyRules;
use crate::mode::ModeChange;
use crate::step_error::StepError;
use skep_patterns::{Excluded, Pattern, has_wildcards};
use skep_tree::root::{self, Root, clean, names};

/// A source file or directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SourceFile {
    /// Path in its root.
    pub(crate) path: PathBuf,
    /// With `--parents`: the parent directories to keep.
    parents: Option<String>,
    /// Whether the file was downloaded.
    pub(crate) downloaded: bool,
}

impl SourceFile {
    /// The root of this machine, for a downloaded file only.
    fn host(&self) -> std::io::Result<Option<Root>> {
        self.downloaded.then(|| Root::open_path(Path::new("/"))).transpose()
    }
}

/// A validated copy.
#[derive(Debug)]
pub(crate) struct Task {
    copy: Copy,
    /// The sources that were URLs, as paths of this machine.
    downloads: Vec<PathBuf>,
    /// Absolute path; ends with a slash if it is a directory.
    destination: String,
    is_add: bool,
}

impl Task {
    /// Validates the instruction.
    pub(crate) fn new(
        copy: Copy,
        downloads: Vec<PathBuf>,
        destination: String,
        is_add: bool,
    ) -> Result<Self, StepError> {
        let name = if is_add { "ADD" } else { "COPY" };
        if copy.sources.len() + copy.inline.len() + downloads.len() > 1 && !destination.ends_with('/') {
            return Err(StepError::SeveralSources(name));
        }
        Ok(Self { copy, downloads, destination, is_add })
    }

    /// Finds the sources in a context, a stage or an image. The downloads follow them.
    pub(crate) fn find(&self, from: &Root) -> Result<Vec<SourceFile>, StepError> {
        let mut all = Vec::new();
        for source in &self.copy.sources {
            // Parent directories before `/./` are not kept.
            let pivot = source.find("/./").filter(|_| self.copy.parents);
            let (base, rest) =
                pivot.map_or(("/".to_owned(), source.as_str()), |at| (clean(&source[..at]), &source[at + 3..]));
            let path = clean(&format!("{base}/{rest}"));
            let found =
                if has_wildcards(&path) { wildcard(from, &path, self.copy.parents)? } else { vec![path.clone()] };
            if found.is_empty() {
                return Err(StepError::NoMatch(source.to_owned()));
            }
            for path in found {
                skep_budget::checkpoint();
                let there = from.find(Path::new(&path))?;
                if there.is_none() {
                    return Err(StepError::NoSource(path));
                }
                let inner = path.strip_prefix(&base).unwrap_or(&path).trim_start_matches('/');
                let parents = inner.rsplit_once('/').map_or("", |(parents, _)| parents);
                let parents = self.copy.parents.then(|| parents.to_owned());
                all.push(SourceFile { path: PathBuf::from(path), parents, downloaded: false });
            }
        }
        all.extend(self.downloads.iter().map(|path| SourceFile {
            path: path.clone(),
            parents: None,
            downloaded: true,
        }));
        Ok(all)
    }

    /// Adds the sources and the options to the cache key.
    pub(crate) fn digest(
        &self,
        key: &mut CacheKey,
        from: &Root,
        found: &[SourceFile],
        owner: Option<Owner>,
    ) -> Result<(), StepError> {
        let excluded = self.excluded()?;
        key.add(self.destination.as_bytes());
        key.add(
            format!("{:?} {:?} {:?}", self.copy.chown, self.copy.chmod, (self.is_add, self.copy.unpack)).as_bytes(),
        );
        for inline in &self.copy.inline {
            skep_budget::checkpoint();
            key.add_all([inline.name.as_bytes(), inline.content.as_bytes()]);
        }
        for source in found {
            // The name is an input only if the copy gets the same name.
            let name = source.path.file_name().unwrap_or_default();
            key.add(name.as_encoded_bytes());
            key.add(source.parents.as_deref().unwrap_or_default().as_bytes());
            let host = source.host()?;
            let root = host.as_ref().unwrap_or(from);
            key.add_files(root, &source.path, &excluded, owner)?;
        }
        Ok(())
    }

    fn excluded(&self) -> Result<Excluded, StepError> {
        Ok(Excluded::new(self.copy.exclude.iter().map(String::as_str))?)
    }

    /// Copies all sources into a file system. `owner`: owner of copies without `--chown`; `None` = that of the
    /// original.
    pub(crate) fn execute(
        &self,
        from: &Root,
        found: &[SourceFile],
        into: &Root,
        owner: Option<Owner>,
    ) -> Result<(), StepError> {
        let owner = match &self.copy.chown {
            None => owner,
            Some(owner) => Some(user::owner(owner, into)?),
        };
        let mode = self.copy.chmod.as_deref().map(ModeChange::parse).transpose()?;
        let rules = CopyRules { owner, mode, excluded: self.excluded()? };
        for inline in &self.copy.inline {
            let to = if self.destination.ends_with('/') {
                format!("{}{}", self.destination, inline.name)
            } else {
                self.destination.clone()
            };
            skep_tree::write(
                into,
                &to,
                inline.content.as_bytes(),
                &CopyRules { owner: rules.owner.or(Some(Owner::default())), ..rules.clone() },
            )?;
        }
        for source in found {
            skep_budget::checkpoint();
            let host = source.host()?;
            let root = host.as_ref().unwrap_or(from);
            if self.unpack(root, source, into, &rules)? {
                continue;
            }
            match &source.parents {
                None => skep_tree::copy(root, &source.path, into, &self.destination, &rules)?,
                Some(parents) => {
                    let name = source.path.file_name().unwrap_or_default().to_string_lossy();
                    let directory = format!("{}/{parents}", self.destination.trim_end_matches('/'));
                    into.make_directory(Path::new(&directory), rules.owner.unwrap_or_default())?;
                    skep_tree::copy(root, &source.path, into, &format!("{directory}/{name}"), &rules)?;
                }
            }
        }
        Ok(())
    }

    /// Unpacks an archive of the context for `ADD`. Returns whether the source was an archive.
    fn unpack(&self, root: &Root, source: &SourceFile, into: &Root, rules: &CopyRules) -> Result<bool, StepError> {
        if !self.is_add || !self.copy.unpack.unwrap_or(!source.downloaded) {
            return Ok(false);
        }
        let Ok(file) = root.open_file(&source.path) else { return Ok(false) };
        let file = File::from(file);
        if !skep_image::is_archive(&file)? {
            return Ok(false);
        }
        let target = Path::new(&self.destination);
        let directory = into.make_directory(target, rules.owner.unwrap_or_default())?;
        // Unpacked files keep their owners, also with `--chown`, like in BuildKit.
        skep_image::extract_files(file, directory, Owners::default(), false, &Limits::default())?;
        Ok(true)
    }
}

/// Sorted paths that match a pattern. A matching directory includes its content.
fn wildcard(from: &Root, pattern: &str, deep: bool) -> Result<Vec<String>, StepError> {
    let wanted = pattern.trim_start_matches('/');
    let parsed = Pattern::parse(wanted, deep).ok_or_else(|| crate::InvalidPattern(pattern.to_owned()))?;
    // Only files below the part without wildcards can match.
    let fixed: Vec<&str> = wanted.split('/').take_while(|part| !has_wildcards(part)).collect();
    let levels = if deep && wanted.contains("**") { skep_tree::MAX_DEPTH } else { wanted.split('/').count() };
    let (mut found, mut open) = (Vec::new(), vec![fixed.join("/")]);
    while let Some(directory) = open.pop() {
        let Ok(entries) = from.directory(Path::new(&directory)) else { continue };
        let mut inner = Vec::new();
        for name in names(&entries)? {
            let name = name.to_string_lossy();
            let path = if directory.is_empty() { name.into_owned() } else { format!("{directory}/{name}") };
            if parsed.matches(&path) {
                found.push(format!("/{path}"));
            } else if path.split('/').count() < levels && is_directory(&entries, &path) {
                inner.push(path);
            }
        }
        open.extend(inner.into_iter().rev());
    }
    found.sort_unstable();
    Ok(found)
}

fn is_directory(parent: &std::os::fd::OwnedFd, path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    let stat = root::lookup(std::os::fd::AsFd::as_fd(parent), name.as_ref());
    stat.is_ok_and(|stat| stat.is_some_and(|stat| root::kind(&stat) == rustix::fs::FileType::Directory))
}
