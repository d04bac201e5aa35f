//! The flags that select the Compose files of a stack, and the access to these files.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use skep_compose::{Converted, Project, ProjectFiles, Sources};

use crate::flags::input;
use crate::ui::output::{self, note};

/// Flags that select the Compose files.
#[derive(Debug, clap::Args)]
pub(crate) struct ComposeFlags {
    /// Path to a Compose file, or "-" to read from STDIN. Repeat to merge several files (default: compose.yaml and
    /// compose.override.yaml)
    #[arg(short = 'c', short_alias = 'f', long = "compose-file", visible_alias = "file", value_name = "FILE")]
    files: Vec<PathBuf>,
    /// File with variables for the Compose file (default: .env next to the Compose file)
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// Enable the services of a Compose profile, repeatable
    #[arg(long = "profile", value_name = "PROFILE")]
    profiles: Vec<String>,
    /// Fail if the Compose file has a key that Skep ignores
    #[arg(long)]
    strict: bool,
}

impl ComposeFlags {
    /// The stack that the files describe, and the directory of the first file.
    pub(super) fn read(&self, stack: &str) -> Result<(Converted, PathBuf)> {
        let project = self.project(Some(stack))?;
        let converted = project.convert(stack, &LocalFiles(self))?;
        let ignored = converted.ignored.join(", ");
        ensure!(!self.strict || ignored.is_empty(), "these keys have no effect in a swarm: {ignored}");
        Ok((converted, project.directory().to_owned()))
    }

    /// Prints the merged files.
    pub(super) fn print_config(&self) -> Result<()> {
        output::raw(self.project(None)?.to_yaml()?.as_bytes())
    }

    fn project(&self, stack: Option<&str>) -> Result<Project> {
        let variables =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let project = Project::load(&Sources {
            files: self.files.clone(),
            env_files: self.env_files.clone(),
            profiles: self.profiles.clone(),
            variables: variables.collect(),
            stack,
            current_directory: std::env::current_dir().context("the current directory can't be found")?,
            access: &LocalFiles(self),
        })?;
        for unset in project.unset_variables() {
            note(format!("WARNING: {unset}; it defaults to an empty string"));
        }
        Ok(project)
    }
}

/// Reads the files of this machine. Those that the flags name may be pipes that take any time.
struct LocalFiles<'a>(&'a ComposeFlags);

impl ProjectFiles for LocalFiles<'_> {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        match path {
            path if path.as_os_str() == "-" => input::read_all(io::stdin().lock()),
            path if self.0.files.iter().chain(&self.0.env_files).any(|named| named == path) => input::read(path),
            path => input::read_referenced(path),
        }
    }
}
