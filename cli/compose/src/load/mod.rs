//! Makes one document of all files of a project: finds them, replaces their variables, and follows `include` and
//! `extends`.

mod complete;
mod long_forms;
mod merge;
pub(crate) mod short;
mod sources;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use skep_common::path::HOME_VARIABLE;

use crate::error::{Error, Problem, Result};
use crate::files::{BaseDirectory, LimitedFiles, PathKind};
use crate::model::{self, VALUE_KEY};
use crate::syntax::variables::{Environment, Interpolation};
use crate::syntax::yaml::{self, TaggedYaml};
use crate::syntax::{Yaml, env_file};
use crate::{Note, Project};
use long_forms::{LongForms, wrapped};
pub(crate) use sources::DEFAULT_FILES;
pub use sources::Sources;

/// How deep `include` and `extends` may lead from one file or service to the next.
const MAX_DEPTH: usize = 32;

/// Reads a project.
pub(crate) fn project(sources: &Sources<'_>) -> Result<Project> {
    let home = sources.variables.get(HOME_VARIABLE).map(PathBuf::from);
    let (missing, notes) = Default::default();
    let loader = ProjectLoader { files: LimitedFiles::new(sources.access), home, missing, notes };
    let chosen = sources.choose(&loader)?;
    let scope = ProjectScope { directory: &chosen.directory, variables: &chosen.variables, depth: 0 };
    let (mut file, mut other_keys) = model::read(loader.files(&chosen.files, scope)?)?;
    complete::select(&mut file, &chosen.profiles)?;
    complete::services(&mut file, &chosen.variables, &loader)?;
    other_keys.retain(|key| key.belongs_to(&file));
    let mut notes = loader.notes.into_inner();
    notes.retain(|note| file.services.keys().any(|name| note.place.starts_with(&format!("services.{name}."))));
    let unset_variables = loader.missing.into_inner().into_iter().collect();
    Ok(Project { file, other_keys, notes, unset_variables, directory: chosen.directory })
}

struct ProjectLoader<'a> {
    files: LimitedFiles<'a>,
    home: Option<PathBuf>,
    /// The variables that were used and have no value.
    missing: RefCell<BTreeSet<crate::UnsetVariable>>,
    notes: RefCell<Vec<Note>>,
}

/// What a file is read with. An included project has its own directory, and more variables.
#[derive(Clone, Copy)]
struct ProjectScope<'a> {
    directory: &'a Path,
    variables: &'a Environment,
    depth: usize,
}

impl ProjectScope<'_> {
    fn deeper(self) -> Result<Self, Problem> {
        if self.depth < MAX_DEPTH { Ok(Self { depth: self.depth + 1, ..self }) } else { Err(Problem::Circle) }
    }
}

/// The files that the services of one document extend.
type Extended = BTreeMap<PathBuf, Rc<TaggedYaml>>;

impl ProjectLoader<'_> {
    fn interpolation<'a>(&'a self, scopes: &'a [&'a Environment]) -> Interpolation<'a> {
        Interpolation { scopes, missing: &self.missing, budget: &self.files.budget }
    }

    /// `known` with the variables of files, or else of `.env` in the directory. Known variables keep their values.
    fn with_env_files(&self, known: &Environment, files: &[PathBuf], directory: &Path) -> Result<Environment> {
        let default = [directory.join(".env")];
        // `.env` is optional, and Python projects have a directory of this name.
        let exists =
            || self.files.files.inspect(&default[0]).is_ok_and(|found| !matches!(found.kind, PathKind::Directory(_)));
        let mut found = Environment::new();
        for file in if files.is_empty() && exists() { &default[..] } else { files } {
            let parsed = env_file::parse(&self.files.text(file)?, self.interpolation(&[known]), &mut found);
            parsed.map_err(|problem| problem.in_file(file))?;
        }
        self.files.budget.spend(known.iter().map(|(name, value)| name.len() + value.len()).sum())?;
        found.extend(known.clone());
        Ok(found)
    }

    /// Merges the files of one project, with all that they include.
    fn files(&self, files: &[PathBuf], scope: ProjectScope<'_>) -> Result<Yaml> {
        let mut all = Yaml::mapping([]);
        for file in files {
            for mut document in self.documents(file, scope)? {
                let mut own =
                    self.included(document.value.remove("include"), scope).map_err(|error| at_file(error, file))?;
                self.extend_services(&mut document, scope).map_err(|error| at_file(error, file))?;
                document.remove_replaced(&mut all, &[]);
                document.remove_replaced(&mut own, &[]);
                merge::document(&mut own, document.value);
                merge::document(&mut all, own);
            }
        }
        self.bind_to_project(&mut all, scope)?;
        Ok(all)
    }

    /// The documents of a file, with their variables replaced and in long forms.
    fn documents(&self, file: &Path, scope: ProjectScope<'_>) -> Result<Vec<TaggedYaml>> {
        let budget = &self.files.budget;
        let mut documents = yaml::parse(&self.files.text(file)?, budget).map_err(|problem| problem.in_file(file))?;
        documents.retain(|document| document.value != Yaml::Null);
        let prepare = |document: &mut Yaml| -> Result<()> {
            if document.members_mut().is_none() {
                return Err(Problem::Expected("a Compose file: a mapping with the key \"services\"").into());
            }
            self.interpolation(&[scope.variables]).document(document)?;
            budget.spend_value(document)?;
            let base = BaseDirectory { directory: scope.directory, home: self.home.as_deref() };
            LongForms { base, budget, notes: &mut self.notes.borrow_mut() }.document(document)?;
            Ok(budget.spend_value(document)?)
        };
        documents
            .iter_mut()
            .try_for_each(|document| prepare(&mut document.value))
            .map_err(|error| error.in_file(file))?;
        Ok(documents)
    }

    /// The projects of `include: [PATH]` or `include: [{ path, project_directory, env_file }]`.
    fn included(&self, entries: Option<Yaml>, scope: ProjectScope<'_>) -> Result<Yaml> {
        let base = BaseDirectory { directory: scope.directory, home: self.home.as_deref() };
        let mut all = Yaml::mapping([]);
        for entry in entries.unwrap_or_default().into_items() {
            let mut entry = wrapped(entry, "path");
            let [files, directory, env_files] = ["path", "project_directory", "env_file"].map(|key| {
                let items = entry.remove(key).unwrap_or_default().into_items();
                items.iter().filter_map(Yaml::scalar).map(|path| base.resolve(&path)).collect::<Vec<_>>()
            });
            let directory = directory.first().map(PathBuf::as_path).or_else(|| files.first()?.parent());
            let Some(directory) = directory.filter(|_| !files.is_empty() && entry == Yaml::mapping([])) else {
                return Err(
                    Problem::Expected("a path, or a mapping with path, project_directory and env_file").at("include")
                );
            };
            let variables = &self.with_env_files(scope.variables, &env_files, directory)?;
            let depth = scope.deeper().map_err(|problem| problem.at("include"))?.depth;
            let mut project = self.files(&files, ProjectScope { directory, variables, depth })?;
            project.remove("name");
            merge::document(&mut project, all);
            all = project;
        }
        Ok(all)
    }

    /// Merges each service of a document with the service that it extends.
    fn extend_services(&self, document: &mut TaggedYaml, scope: ProjectScope<'_>) -> Result<()> {
        let extending = document.value.each_mut("services").filter(|(_, service)| service.get("extends").is_some());
        let names: Vec<String> = extending.map(|(name, _)| name.clone()).collect();
        let mut others = Extended::new();
        for name in names {
            let service = self.extended(document, &name, scope, &mut others);
            let service = service.map_err(|error| placed(error, || format!("services.{name}.extends")))?;
            document.value.get_mut("services").into_iter().for_each(|services| services.set(&name, service.clone()));
        }
        Ok(())
    }

    /// A service of a document, merged with all that it extends.
    fn extended(
        &self,
        document: &TaggedYaml,
        name: &str,
        scope: ProjectScope<'_>,
        others: &mut Extended,
    ) -> Result<Yaml> {
        let service = document.value.get("services").and_then(|services| services.get(name));
        let service = service.ok_or_else(|| Problem::NoService(name.to_owned()))?;
        self.files.budget.spend_value(service)?;
        let mut service = service.clone();
        let Some(extends) = service.remove("extends") else { return Ok(service) };
        let base = extends.text_of("service").ok_or(Problem::Expected("the name of a service"))?;
        let mut merged = match extends.text_of("file").map(PathBuf::from) {
            None => self.extended(document, &base, scope.deeper()?, others)?,
            Some(file) => {
                let other = self.extended_file(&file, scope, others)?;
                self.extended(&other, &base, scope.deeper()?, others)?
            }
        };
        document.remove_replaced(&mut merged, &["services".to_owned(), name.to_owned()]);
        merge::service(&mut merged, service);
        Ok(merged)
    }

    fn extended_file(&self, file: &Path, scope: ProjectScope<'_>, others: &mut Extended) -> Result<Rc<TaggedYaml>> {
        if let Some(document) = others.get(file) {
            return Ok(Rc::clone(document));
        }
        let scope = ProjectScope { directory: file.parent().unwrap_or(scope.directory), ..scope };
        let document = Rc::new(self.documents(file, scope)?.into_iter().next().unwrap_or_default());
        others.insert(file.to_owned(), Rc::clone(&document));
        Ok(document)
    }

    /// Inserts what depends on the directory and the variables of a project, before another project includes it.
    fn bind_to_project(&self, document: &mut Yaml, scope: ProjectScope<'_>) -> Result<(), Problem> {
        let value_of = |name: &str| -> Result<Yaml, Problem> {
            let value = scope.variables.get(name).map(|value| Yaml::from(value.as_str())).unwrap_or_default();
            self.files.budget.spend_value(&value).map(|()| value)
        };
        for (_, service) in document.each_mut("services") {
            for (name, value) in service.each_mut("environment").filter(|(_, value)| **value == Yaml::Null) {
                *value = value_of(name)?;
            }
            let Some(build) = service.get_mut("build") else { continue };
            for (name, value) in build.each_mut("args").filter(|(_, value)| **value == Yaml::Null) {
                *value = value_of(name)?;
            }
            if build.get("context").is_none() {
                build.set("context", scope.directory.to_owned());
            }
        }
        for kind in ["secrets", "configs"] {
            for (_, object) in document.each_mut(kind).filter(|(_, object)| object.get(VALUE_KEY).is_none()) {
                if let Some(name) = object.text_of("environment") {
                    object.set(VALUE_KEY, value_of(&name)?);
                }
            }
        }
        Ok(())
    }
}

/// Gives an error a place, unless it has one.
fn placed(error: Error, place: impl FnOnce() -> String) -> Error {
    if error.place.is_empty() { error.problem.at(place()) } else { error }
}

/// Adds the name of a file to an error about its keys. An error in another file starts with that file's absolute path.
fn at_file(error: Error, file: &Path) -> Error {
    if Path::new(&error.place).is_absolute() { error } else { error.in_file(file) }
}
