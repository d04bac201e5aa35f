//! Reads the files of a commit. They can refer to nothing else in the Git sync container.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use skep_common::Hinted;
use skep_compose::{CommitFiles, Converted, Problem, ProjectFiles};
use skep_model::source::FollowSettings;

use crate::flags::input;

/// The container has no files but the binary, and belongs to this process alone.
pub(super) const DIRECTORY: &str = skep_common::source::CHECKOUT_DIRECTORY;

/// The stack that the files describe. `variables`: further lines of `.env`.
pub(super) fn read(stack: &str, settings: &FollowSettings, variables: &str) -> Result<Converted> {
    let access = &CommitFiles::new(&CheckedOutFiles, Path::new(DIRECTORY), settings, variables);
    let project = access.load(stack).map_err(explain)?;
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

/// Reads no file outside of the commit.
struct CheckedOutFiles;

impl ProjectFiles for CheckedOutFiles {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        input::read_referenced(&inside(path)?)
    }
}
