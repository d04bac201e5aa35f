//! Chooses the files, variables and profiles of a project: from flags, from Compose's own variables, or by their
//! default names.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::ProjectLoader;
use crate::error::{Problem, Result};
use crate::files::{ProjectFiles, clean};
use crate::syntax::variables::Environment;

/// The names of a Compose file that the user has not named, in the order of precedence.
pub(crate) const DEFAULT_FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// The names of the file that is merged into it.
const OVERRIDE_FILES: [&str; 4] =
    ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"];
/// Separates the files of `COMPOSE_FILE`.
const SEPARATOR: &str = if cfg!(windows) { ";" } else { ":" };
const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

/// Where a project comes from.
pub struct Sources<'a> {
    /// The Compose files; later files override earlier ones. Empty: those of `COMPOSE_FILE`, or `compose.yaml` and its
    /// override.
    pub files: Vec<PathBuf>,
    /// Files with variables. Empty: those of `COMPOSE_ENV_FILES`, or `.env` in the directory of the first Compose file.
    pub env_files: Vec<PathBuf>,
    /// Services with one of these profiles are included. Empty: those of `COMPOSE_PROFILES`.
    pub profiles: Vec<String>,
    /// The user's variables, which have precedence over those in files.
    pub variables: BTreeMap<String, String>,
    /// The name of the stack, if it is known. Files can refer to it as `COMPOSE_PROJECT_NAME`.
    pub stack: Option<&'a str>,
    /// The absolute path of the current directory.
    pub current_directory: PathBuf,
    /// Reads the Compose files and all files that they refer to.
    pub access: &'a dyn ProjectFiles,
}

/// The sources of a project with all defaults applied.
pub(super) struct ChosenSources {
    pub(super) files: Vec<PathBuf>,
    /// The directory to which relative paths in the files refer.
    pub(super) directory: PathBuf,
    pub(super) variables: Environment,
    pub(super) profiles: Vec<String>,
}

impl Sources<'_> {
    pub(super) fn choose(&self, loader: &ProjectLoader<'_>) -> Result<ChosenSources> {
        let mut variables = self.variables.clone();
        variables.extend(self.stack.map(|stack| (PROJECT_NAME.to_owned(), stack.to_owned())));
        let env_files = or_listed(&self.env_files, &variables, "COMPOSE_ENV_FILES", ",");
        let is_disabled =
            variables.get("COMPOSE_DISABLE_ENV_FILE").is_some_and(|value| ["1", "true"].contains(&value.as_str()));
        let with_env_files = |known: Environment, directory: &Path| {
            if is_disabled && env_files.is_empty() {
                Ok(known)
            } else {
                loader.with_env_files(&known, &env_files, directory)
            }
        };
        let first_directory = self.directory_of(&self.files);
        variables = with_env_files(variables, &first_directory)?;
        let separator =
            variables.get("COMPOSE_PATH_SEPARATOR").filter(|text| !text.is_empty()).map_or(SEPARATOR, String::as_str);
        let mut files = or_listed(&self.files, &variables, "COMPOSE_FILE", separator);
        if self.files.is_empty() {
            files = files.iter().map(|file| self.current_directory.join(file)).collect();
        }
        if files.is_empty() {
            let find = |names: [&str; 4]| {
                names
                    .map(|name| self.current_directory.join(name))
                    .into_iter()
                    .find(|file| !loader.files.is_missing(file))
            };
            files.push(find(DEFAULT_FILES).ok_or(Problem::NoFile)?);
            files.extend(find(OVERRIDE_FILES));
        }
        let directory = self.directory_of(&files);
        // `COMPOSE_FILE` in the `.env` of the current directory may lead to a project with a `.env` of its own.
        if directory != first_directory && env_files.is_empty() {
            variables = with_env_files(variables, &directory)?;
        }
        let own_name = || directory.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        variables.entry(PROJECT_NAME.to_owned()).or_insert_with(own_name);
        let profiles = or_listed(&self.profiles, &variables, "COMPOSE_PROFILES", ",");
        Ok(ChosenSources { files, directory, variables, profiles })
    }

    fn directory_of(&self, files: &[PathBuf]) -> PathBuf {
        let parent = files.iter().find(|file| file.as_os_str() != "-").and_then(|file| file.parent());
        clean(&self.current_directory.join(parent.unwrap_or(Path::new(""))))
    }
}

/// The values of a flag, or else those that a variable lists.
fn or_listed<T: Clone + From<String>>(given: &[T], variables: &Environment, name: &str, separator: &str) -> Vec<T> {
    if !given.is_empty() {
        return given.to_vec();
    }
    let listed = variables.get(name).into_iter().flat_map(|list| list.split(separator)).map(str::trim);
    listed.filter(|item| !item.is_empty()).map(|item| item.to_owned().into()).collect()
}
