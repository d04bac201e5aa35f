//! Compose files: reads them as Compose does, and describes them as the document of a stack.
//!
//! [`Project::load`] replaces the variables, follows `include` and `extends`, merges the files, and reads the result
//! into types. [`Project::convert`] makes the document for the managers. Each key is honoured, refused, or named as
//! without effect.
//!
//! The reference is `docker compose config`: the tests give both programs the same files. The published crates for
//! Compose files have types for the final document only, and variables, merging and `extends` come before that.
//!
//! # Walk: a Compose file
//!
//! 1. `cli/compose/src/load/` finds the files, replaces their variables, writes short forms as long ones, and merges
//!    them. `cli/compose/src/syntax/` has the rules of Compose for scalars, variables and command lines.
//! 2. `cli/compose/src/model/read.rs` reads the result into types. Each key is a field, a row of
//!    `cli/compose/src/model/other_keys.rs`, or an error.
//! 3. `cli/compose/src/convert/` makes the document of the stack, with notes for the plan.
//!    `cli/compose/src/convert/binds.rs` decides which files travel with it.
//! 4. `cli/compose/src/tests/reference/` compares the result of step 2 with `docker compose config`.
#![forbid(unsafe_code)]

mod budget;
mod commit;
mod convert;
mod error;
mod files;
mod load;
mod locate;
mod memory;
mod model;
mod ports;
mod print;
mod syntax;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

pub use commit::CommitFiles;
pub use convert::{Build, Converted};
pub use error::{Error, Problem};
pub use files::{DirectoryEntry, PathInfo, PathKind, ProjectFiles};
pub use load::Sources;
pub use locate::line_of;
pub use memory::MemoryFiles;
pub use model::is_remote;
pub use ports::{NewPort, replace_ports};
pub use syntax::env_file::merge_variables;
pub use syntax::variables::UnsetVariable;

/// Label of all objects of a stack, with the stack's name.
pub const NAMESPACE_LABEL: &str = "com.docker.stack.namespace";

/// All Compose files of an application, merged.
pub struct Project {
    file: model::ComposeFile,
    other_keys: Vec<model::other_keys::OtherKey>,
    notes: Vec<Note>,
    unset_variables: Vec<UnsetVariable>,
    /// The directory of the first file.
    directory: PathBuf,
}

impl Project {
    /// Reads a project.
    ///
    /// # Errors
    /// A file can't be read, or is not valid for Compose.
    pub fn load(sources: &Sources<'_>) -> Result<Self, Error> {
        load::project(sources)
    }

    /// The variables that the files use without a default, and that have no value. They were replaced with an empty
    /// text.
    pub fn unset_variables(&self) -> &[UnsetVariable] {
        &self.unset_variables
    }

    /// The directory of the first file.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Empties the secrets that services use, for a caller that gets their data in another way.
    ///
    /// # Errors
    /// The project itself has the data of a secret: in its text, or in a variable.
    pub fn clear_secrets(&mut self) -> Result<(), Error> {
        let references = self.file.services.values().flat_map(|service| &service.secrets);
        let used: BTreeSet<&String> = references.map(|reference| &reference.source).collect();
        let mut errors = Vec::new();
        for (key, secret) in self.file.secrets.iter_mut().filter(|(_, secret)| !secret.external) {
            if secret.content.is_some() || secret.value.is_some() {
                errors.push(Problem::ReadableSecret.at(format!("secrets.{key}")));
            }
            if used.contains(key) || !secret.file.is_empty() {
                (secret.file, secret.environment, secret.content) = (String::new(), String::new(), Some(String::new()));
            }
        }
        Error::all(errors)
    }

    /// The project as a stack of this name. Reads the files of secrets, configs and bind mounts.
    ///
    /// # Errors
    /// A swarm can't honour a key, a file can't be read, or a service refers to something that the project does not
    /// define.
    pub fn convert(&self, stack: &str, access: &dyn ProjectFiles) -> Result<Converted, Error> {
        convert::stack(self, stack, access)
    }
}

impl fmt::Debug for Project {
    /// Shows only the names of the services, because variables are often secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Project").field("services", &self.file.services.keys()).finish_non_exhaustive()
    }
}

/// Something that a swarm does differently from Compose, for the plan.
#[derive(Clone)]
struct Note {
    /// The path of the key, such as `services.web.ports`.
    place: String,
    text: String,
    /// Whether the key, or a part of its value, is dropped.
    is_without_effect: bool,
}

impl Note {
    fn new(place: impl Into<String>, text: impl Into<String>) -> Self {
        Self { place: place.into(), text: text.into(), is_without_effect: false }
    }

    fn without_effect(place: impl Into<String>, text: impl Into<String>) -> Self {
        Self { is_without_effect: true, ..Self::new(place, text) }
    }
}
