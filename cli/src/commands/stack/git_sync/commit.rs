//! Reads the files of a commit. They can refer to nothing else in the Git sync container.

use std::cell::OnceCell;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use skep_common::Hinted;
use skep_compose::{Build, CommitFiles, Converted, PathInfo, Problem, ProjectFiles, UnsetVariable};
use skep_model::source::FollowSettings;

use super::placeholders;
use crate::builder;
use crate::flags::input;

/// The container has no files but the binary, and belongs to this process alone.
pub(super) const DIRECTORY: &str = skep_common::source::CHECKOUT_DIRECTORY;

/// The stack that the files describe. `variables`: further lines of `.env`.
pub(super) fn read(stack: &str, settings: &FollowSettings, variables: &str) -> Result<Converted> {
    let checkout = CheckedOutFiles::default();
    let converted = convert(stack, &CommitFiles::new(&checkout, Path::new(DIRECTORY), settings, variables));
    for build in converted.iter().flat_map(|converted| &converted.builds) {
        checkout.note_build(build)?;
    }
    // It comes first, because it is the cause of other errors, such as a missing file.
    if let Some(placeholder) = checkout.placeholder.into_inner() {
        bail!(placeholder);
    }
    converted
}

fn convert(stack: &str, access: &CommitFiles<'_>) -> Result<Converted> {
    let project = access.load(stack).map_err(explain)?;
    // Nobody sees a warning, and an empty password or host name is worse than a commit that waits.
    if let Some(unset) = project.unset_variables().first() {
        let hint = match unset {
            UnsetVariable::Named(name) => {
                format!("add it to the secret of --variables, or give it a default: ${{{name}:-}}")
            }
            UnsetVariable::InValueOf(_) => "correct it in its env file, or in the secret of --variables".to_owned(),
        };
        bail!(Hinted::new(unset.to_string(), hint));
    }
    let converted = project.convert(stack, access).map_err(explain)?;
    for build in &converted.builds {
        ensure!(
            build.ssh.is_empty(),
            "the build of {} needs an ssh agent, and a Git sync service has none",
            build.service
        );
        for path in build.dockerfile.iter().map(PathBuf::as_path).chain([Path::new(&build.context)]) {
            // Notes a path in a submodule, which would only seem to be missing.
            drop(access.inspect(path));
            inside(path).with_context(|| format!("can't build service {} from {}", build.service, path.display()))?;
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
    real.ok_or_else(|| io::Error::other("the path is outside of the repository"))
}

/// Reads no file outside of the commit.
#[derive(Default)]
struct CheckedOutFiles {
    /// The first path that the stack uses, and whose content was not fetched.
    placeholder: OnceCell<Hinted>,
}

impl CheckedOutFiles {
    fn note_use(&self, path: &Path) {
        if let Some(found) = placeholders::find(Path::new(DIRECTORY), path) {
            self.placeholder.get_or_init(|| found);
        }
    }

    fn note_build(&self, build: &Build) -> io::Result<()> {
        let context = Path::new(&build.context);
        self.note_use(context);
        let dockerfile = build.dockerfile.as_deref().and_then(|path| path.strip_prefix(context).ok()?.to_str());
        builder::context::visit_files(context, dockerfile.unwrap_or("Dockerfile"), |path, _| {
            self.note_use(path);
            Ok(())
        })
    }
}

impl ProjectFiles for CheckedOutFiles {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.note_use(path);
        input::read_referenced(&inside(path)?)
    }

    fn inspect(&self, path: &Path) -> io::Result<PathInfo> {
        self.note_use(path);
        PathInfo::of(path)
    }
}
