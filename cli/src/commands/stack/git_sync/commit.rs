//! Reads the files of a commit. They can refer to nothing else in the Git sync container.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use skep_common::Hinted;
use skep_compose::{Converted, PathInfo, PathKind, Problem, Project, ProjectFiles, Sources};
use skep_model::source::FollowSettings;

use crate::flags::input;

/// The container has no files but the binary, and belongs to this process alone.
pub(super) const DIRECTORY: &str = "/tmp/repository";

/// The stack that the files describe. `variables`: further lines of `.env`.
pub(super) fn read(stack: &str, settings: &FollowSettings, variables: &str) -> Result<Converted> {
    let root = Path::new(DIRECTORY);
    let (current_directory, files) = match Vec::from_iter(settings.paths.iter().map(|path| root.join(path))) {
        paths if paths.len() == 1 && paths[0].is_dir() => (paths[0].clone(), Vec::new()),
        paths => (root.to_owned(), paths),
    };
    let env_file = files.first().and_then(|file| file.parent()).unwrap_or(&current_directory).join(".env");
    let access = &CommitFiles { env_file, variables };
    let project = Project::load(&Sources {
        files,
        env_files: Vec::new(),
        profiles: settings.profiles.clone(),
        variables: Default::default(),
        stack: Some(stack),
        current_directory,
        access,
    })
    .map_err(explain)?;
    // Nobody sees a warning, and an empty password or host name is worse than a commit that waits.
    if let Some(name) = project.unset_variables().first() {
        let hint = format!("add it to the secret of --variables, or give it a default: ${{{name}:-}}");
        bail!(Hinted::new(format!("the variable {name} is not set"), hint));
    }
    let converted = project.convert(stack, access).map_err(explain)?;
    for build in &converted.builds {
        ensure!(
            build.ssh.is_empty(),
            "the build of {} needs an ssh agent, and a Git sync service has none",
            build.service
        );
        for path in build.dockerfile.iter().map(PathBuf::as_path).chain([Path::new(&build.context)]) {
            inside(path).with_context(|| format!("the build of {} can't use {}", build.service, path.display()))?;
        }
    }
    Ok(converted)
}

/// Names the flags of `stack follow` that help.
fn explain(error: skep_compose::Error) -> anyhow::Error {
    match error.problem {
        Problem::NoFile => Hinted::new("there is no compose.yaml", "name its directory with --path").into(),
        Problem::Unreadable(_) if Path::new(&error.place).ends_with(".env") => {
            Hinted::new(error.to_string(), "put it into a secret, and name that with --variables").into()
        }
        _ => error.into(),
    }
}

/// The real path of a file of the commit.
fn inside(path: &Path) -> io::Result<PathBuf> {
    let real = Some(path.canonicalize()?).filter(|real| real.starts_with(DIRECTORY));
    real.ok_or_else(|| io::Error::other("it is outside of the repository"))
}

/// The files of the commit, with more lines in `.env`. These are never written, so no build context has them.
struct CommitFiles<'a> {
    env_file: PathBuf,
    variables: &'a str,
}

impl CommitFiles<'_> {
    fn has_variables(&self, path: &Path) -> bool {
        path == self.env_file && !self.variables.is_empty()
    }
}

impl ProjectFiles for CommitFiles<'_> {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        match inside(path).and_then(|real| input::read_referenced(&real)) {
            own if !self.has_variables(path) => own,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(self.variables.into()),
            own => Ok([&own?[..], b"\n", self.variables.as_bytes()].concat()),
        }
    }

    fn inspect(&self, path: &Path) -> io::Result<PathInfo> {
        match self.has_variables(path) {
            true => Ok(PathInfo { kind: PathKind::File(self.read(path)?.len() as u64), mode: 0o644, uid: 0, gid: 0 }),
            false => PathInfo::of(path),
        }
    }
}
