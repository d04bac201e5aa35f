//! Reads the commit of a repository that a stack follows. Git sync and the dashboard both use this, so they agree.

use std::io;
use std::path::{Path, PathBuf};

use skep_model::source::FollowSettings;

use crate::Project;
use crate::error::Error;
use crate::files::{PathInfo, PathKind, ProjectFiles, clean};
use crate::load::Sources;

/// The files of a commit, with more lines in `.env`. These are never written, so no build context has them.
pub struct CommitFiles<'a> {
    checkout: &'a dyn ProjectFiles,
    settings: &'a FollowSettings,
    variables: &'a str,
    directory: PathBuf,
    compose_files: Vec<PathBuf>,
    env_file: PathBuf,
}

impl<'a> CommitFiles<'a> {
    /// `checkout` has the files below `root`. `variables`: the further lines of `.env`.
    pub fn new(checkout: &'a dyn ProjectFiles, root: &Path, settings: &'a FollowSettings, variables: &'a str) -> Self {
        let is_directory = |path| checkout.inspect(path).is_ok_and(|info| matches!(info.kind, PathKind::Directory(_)));
        let paths: Vec<PathBuf> = settings.paths.iter().map(|path| clean(&root.join(path))).collect();
        let (directory, compose_files) = match &paths[..] {
            [only] if is_directory(only) => (only.clone(), Vec::new()),
            _ => (root.to_owned(), paths.clone()),
        };
        let env_file = compose_files.first().and_then(|file| file.parent()).unwrap_or(&directory).join(".env");
        Self { checkout, settings, variables, directory, compose_files, env_file }
    }

    /// Reads the project that the settings name.
    ///
    /// # Errors
    /// See [`Project::load`].
    pub fn load(&self, stack: &str) -> Result<Project, Error> {
        Project::load(&Sources {
            files: self.compose_files.clone(),
            env_files: Vec::new(),
            profiles: self.settings.profiles.clone(),
            variables: Default::default(),
            stack: Some(stack),
            current_directory: self.directory.clone(),
            access: self,
        })
    }

    /// The first Compose file, if it exists.
    pub fn main_file(&self) -> Option<PathBuf> {
        let mut defaults = crate::load::DEFAULT_FILES.iter().map(|name| self.directory.join(name));
        self.compose_files.first().cloned().or_else(|| defaults.find(|path| self.checkout.inspect(path).is_ok()))
    }

    fn has_variables(&self, path: &Path) -> bool {
        path == self.env_file && !self.variables.is_empty()
    }
}

impl ProjectFiles for CommitFiles<'_> {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        match self.checkout.read(path) {
            own if !self.has_variables(path) => own,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(self.variables.into()),
            own => Ok([&own?[..], b"\n", self.variables.as_bytes()].concat()),
        }
    }

    fn inspect(&self, path: &Path) -> io::Result<PathInfo> {
        match self.has_variables(path) {
            true => Ok(PathInfo { kind: PathKind::File(self.read(path)?.len() as u64), mode: 0o644, uid: 0, gid: 0 }),
            false => self.checkout.inspect(path),
        }
    }
}
