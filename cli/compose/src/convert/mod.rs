//! Converts a project to the document of a stack. The managers validate the values; this module refuses what a
//! specification can't express, and notes what a swarm does differently from Compose.

mod binds;
mod build;
mod container;
mod deploy;
mod mounts;
mod networks;
mod objects;
mod security;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::path::Path;

use skep_common::labels::HTTP;
use skep_model::docker::{ServiceSpec, TaskSpec};
use skep_model::stack::{DependencyCondition, Document, DocumentService, ServiceDependency};

use crate::error::{Error, Problem, Result};
use crate::files::{LimitedFiles, ProjectFiles};
use crate::model::other_keys::{KeyRule, OtherKey};
use crate::model::{ComposeCondition, ComposeFile, ComposeService, MAX_NAME, TextMap};
use crate::{NAMESPACE_LABEL, Note, Project, replace_ports};
pub use build::Build;

/// Label of a service with the image as the Compose file names it.
const IMAGE_LABEL: &str = "com.docker.stack.image";
/// Maximum number of errors that are reported at once.
const MAX_ERRORS: usize = 20;

/// A project as a stack.
pub struct Converted {
    /// What the managers deploy, with the notes for the plan.
    pub document: Document,
    /// The images to build first, in the order of `depends_on`: an image may start from that of another service.
    pub builds: Vec<Build>,
    /// The paths of the keys that have no effect, or only a partial one. The notes of the document name them, too.
    pub ignored: Vec<String>,
}

impl fmt::Debug for Converted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Converted").field("document", &self.document).finish_non_exhaustive()
    }
}

/// Converts a project. Reports the first error of each service and network.
pub(crate) fn stack(project: &Project, stack: &str, access: &dyn ProjectFiles) -> Result<Converted> {
    let is_valid = stack.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if !is_valid || !stack.starts_with(|first: char| first.is_ascii_alphanumeric()) || stack.len() > MAX_NAME {
        return Err(
            Problem::invalid("name of a stack", stack, "shop-2, with letters, digits, \"-\", \"_\" and \".\"").into()
        );
    }
    let file = &project.file;
    let order = start_order(file)?;
    let exposed = project.other_keys.iter().filter(|other| other.key == "expose" && other.is_set());
    let mut converter = Converter {
        stack,
        file,
        directory: &project.directory,
        files: LimitedFiles::new(access),
        links: networks::link_names(file)?,
        written: binds::written_sources(file),
        exposed: exposed.map(OtherKey::place).collect(),
        place: String::new(),
        notes: project.notes.clone(),
        document: Document {
            on_failure: file.extension.on_failure.unwrap_or_default(),
            on_late_failure: file.extension.on_late_failure,
            ..Document::default()
        },
        builds: BTreeMap::new(),
    };
    let mut errors = Vec::new();
    for other in project.other_keys.iter().filter(|other| other.is_set()) {
        match other.rule {
            KeyRule::WithoutEffect(reason) => {
                converter.notes.push(Note::without_effect(other.place(), no_effect(reason)))
            }
            KeyRule::Refused(advice) => errors.push(Problem::Unsupported(advice).at(other.place())),
        }
    }
    converter.objects(&mut errors);
    for (key, service) in &file.services {
        errors.extend(converter.within(format!("services.{key}"), |converter| converter.service(key, service)).err());
    }
    errors.truncate(MAX_ERRORS);
    Error::all(errors)?;
    Ok(converter.finish(&order))
}

struct Converter<'a> {
    stack: &'a str,
    file: &'a ComposeFile,
    /// The directory of the project.
    directory: &'a Path,
    files: LimitedFiles<'a>,
    links: networks::LinkNames<'a>,
    /// The relative sources of writable bind mounts.
    written: BTreeMap<&'a Path, bool>,
    /// The paths of the keys `expose`.
    exposed: BTreeSet<String>,
    /// The path of the object that is converted, such as `services.web`.
    place: String,
    notes: Vec<Note>,
    document: Document,
    /// By the key of the service.
    builds: BTreeMap<String, Build>,
}

impl Converter<'_> {
    /// Converts one object. Its errors and notes name keys relative to `place`.
    fn within(&mut self, place: String, convert: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        self.files.budget.spend(place.len())?;
        self.place = place;
        // An error in another file has the absolute path of that file.
        convert(self).map_err(|error| {
            if Path::new(&error.place).is_absolute() {
                error.in_file(Path::new(&self.place))
            } else {
                error.below(&self.place)
            }
        })
    }

    fn note(&mut self, key: &str, text: impl Into<String>) {
        self.notes.push(Note::new(format!("{}.{key}", self.place), text));
    }

    /// Call it for files that reach a container with their modes. The plan shows equal notes once.
    fn note_missing_modes(&mut self) {
        if cfg!(windows) {
            let text = "files have no modes here, so bound and built ones are executable and readable by all, and \
                        differ from those that another system deploys; declare a private key under secrets";
            self.notes.push(Note::new("Windows", text));
        }
    }

    fn ignore(&mut self, key: &str, reason: &str) {
        self.notes.push(Note::without_effect(format!("{}.{key}", self.place), no_effect(reason)));
    }

    /// The name that a network, volume, secret or config has in the cluster.
    fn name(&self, key: &str, name: &str, is_external: bool) -> Result<String> {
        let name = match (name, is_external) {
            ("", true) => key.to_owned(),
            ("", false) => format!("{}_{key}", self.stack),
            (name, _) => name.to_owned(),
        };
        if name.len() > MAX_NAME { Err(Problem::TooMany(MAX_NAME, "bytes in a name").into()) } else { Ok(name) }
    }

    /// Labels with the one that names the stack.
    fn labels(&self, labels: &TextMap) -> HashMap<String, String> {
        labels.clone().into_iter().chain([(NAMESPACE_LABEL.to_owned(), self.stack.to_owned())]).collect()
    }

    fn service(&mut self, key: &str, service: &ComposeService) -> Result<()> {
        let name = self.name(key, "", false)?;
        let image = self.image(key, service)?;
        let mut labels = self.labels(&service.deploy.labels);
        labels.insert(IMAGE_LABEL.to_owned(), image.clone());
        let is_awaited = self.is_awaited(key, ComposeCondition::ServiceCompletedSuccessfully);
        let restart = deploy::default_restart(service, is_awaited, self.is_server(key, service));
        let task = TaskSpec {
            container_spec: Some(self.container(image, service)?),
            networks: Some(self.attachments(key, service)?),
            resources: deploy::resources(service)?,
            restart_policy: deploy::restart_policy(service, restart)?,
            placement: deploy::placement(service)?,
            log_driver: container::log_driver(&service.logging),
            ..TaskSpec::default()
        };
        let mut spec = ServiceSpec {
            name: Some(name),
            labels: Some(labels),
            task_template: Some(task),
            mode: Some(deploy::mode(service, is_awaited)?),
            update_config: deploy::update_config(&service.deploy.update_config),
            rollback_config: deploy::rollback_config(&service.deploy.rollback_config)?,
            endpoint_spec: deploy::endpoint(&service.deploy),
            networks: None,
        };
        replace_ports(&mut spec, |_| false, self.ports(service)?);
        let depends_on = self.dependencies(service);
        let never_pull = service.pull_policy == "never";
        self.document.services.push(DocumentService { spec, depends_on, never_pull, ..DocumentService::default() });
        Ok(())
    }

    /// Whether the file shows that others expect the service to keep running.
    fn is_server(&self, key: &str, service: &ComposeService) -> bool {
        let place = format!("services.{key}.expose");
        !service.ports.is_empty()
            || self.exposed.contains(&place)
            || service.deploy.labels.keys().chain(service.labels.keys()).any(|name| name.starts_with(HTTP.name))
            || service.healthcheck.as_ref().is_some_and(|check| !container::is_disabled(check))
            || self.is_awaited(key, ComposeCondition::ServiceHealthy)
    }

    /// Whether another service waits for this condition of the service.
    fn is_awaited(&self, key: &str, condition: ComposeCondition) -> bool {
        let mut dependencies = self.file.services.values().filter_map(|other| other.depends_on.get(key));
        dependencies.any(|dependency| dependency.condition == Some(condition))
    }

    fn dependencies(&self, service: &ComposeService) -> Vec<ServiceDependency> {
        let converted = service.depends_on.iter().map(|(other, dependency)| ServiceDependency {
            service: format!("{}_{other}", self.stack),
            condition: match dependency.condition {
                None | Some(ComposeCondition::ServiceStarted) => DependencyCondition::Started,
                Some(ComposeCondition::ServiceHealthy) => DependencyCondition::Healthy,
                Some(ComposeCondition::ServiceCompletedSuccessfully) => DependencyCondition::Completed,
            },
        });
        converted.collect()
    }

    fn finish(mut self, order: &[&String]) -> Converted {
        let lines: BTreeSet<String> = self.notes.iter().map(|note| format!("{}: {}", note.place, note.text)).collect();
        self.document.notes = lines.into_iter().collect();
        self.document.external_volumes.sort();
        self.document.external_volumes.dedup();
        let ignored: BTreeSet<_> =
            self.notes.into_iter().filter(|note| note.is_without_effect).map(|note| note.place).collect();
        let builds = order.iter().filter_map(|key| self.builds.remove(*key)).collect();
        Converted { document: self.document, builds, ignored: ignored.into_iter().collect() }
    }
}

fn no_effect(reason: &str) -> String {
    format!("it has no effect: {reason}")
}

/// The keys of the services, each after those that it waits for. Refuses services that wait for each other.
fn start_order(file: &ComposeFile) -> Result<Vec<&String>> {
    let mut order = Vec::new();
    let mut waiting: BTreeMap<&String, &ComposeService> = file.services.iter().collect();
    while !waiting.is_empty() {
        let can_start = |service: &ComposeService| !service.depends_on.keys().any(|other| waiting.contains_key(other));
        let next: Vec<&String> =
            waiting.iter().filter(|(_, service)| can_start(service)).map(|(name, _)| *name).collect();
        if next.is_empty() {
            return Err(Problem::Deadlock(waiting.into_keys().cloned().collect()).at("depends_on"));
        }
        for name in next {
            waiting.remove(name);
            order.push(name);
        }
    }
    Ok(order)
}

/// A value, unless it is the default. The cluster's defaults apply to what a specification leaves out.
fn given<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

/// Options as the Engine API has them.
fn options(options: &TextMap) -> Option<HashMap<String, String>> {
    given(options.clone().into_iter().collect())
}
