//! The dry run: takes all steps of a deployment on a copy of the state, and describes what differs afterwards.

use std::collections::BTreeSet;

use skep_admission::validate;
use skep_domain::allocate::is_mesh;
use skep_domain::services::canonical::{canonical, replaces_tasks};
use skep_domain::services::jobs::runs_once;
use skep_domain::services::target::tasks_to_replace;
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    NetworkSpec, Service, ServiceSpec, StackAction, StackChange, StackFile, StackObject, StackObjectKind as Kind,
    TaskState,
};
use skep_state::State;

use super::apply::{self, Goal};
use super::batch::{StepBatch, Stop};
use super::content::{self, FileVersion};
use super::document::MAX_OBJECTS;
use super::error::Error;
use super::{jobs, routes};

/// The largest config whose lines a plan shows, in bytes.
const MAX_SHOWN_TEXT: usize = 64 << 10;

/// What a deployment would do.
pub(super) struct Preview {
    /// The state when it has ended.
    pub(super) after: State,
    pub(super) changes: Vec<StackChange>,
    /// The number of objects of the revision that it does not change.
    pub(super) unchanged: u64,
    /// Those of the goal's removals that nothing else uses.
    pub(super) removals: Vec<StackObject>,
    pub(super) notes: Vec<String>,
    /// The notes that put data at risk.
    pub(super) risks: Vec<String>,
    /// The notes that are still true when it has ended.
    pub(super) lasting_notes: Vec<String>,
}

impl Preview {
    /// Whether the deployment changes the service.
    pub(super) fn changes_service(&self, name: &str) -> bool {
        self.changes.iter().any(|change| change.kind() == Kind::Service && change.name == name)
    }
}

/// Deploys on a copy of the state, as if each service became healthy at once. Fails with the first step that is not
/// possible.
pub(super) fn run(
    before: &State,
    goal: Goal<'_>,
    now: UnixTime,
    ids: &mut dyn FnMut() -> String,
) -> Result<Preview, Error> {
    let mut batch = StepBatch::of_dry_run(before.clone(), now);
    let (mut removals, mut lasting_notes) = (Vec::new(), Vec::new());
    let mut steps = || -> Result<(), Stop> {
        goal.put_objects(&mut batch, ids)?;
        for service in &goal.content.services {
            goal.put_service(&mut batch, service.spec(), ids)?;
        }
        for object in goal.removals {
            match apply::remove(&mut batch, goal.stack, object)? {
                Some(stays) => lasting_notes.push(stays),
                None => removals.push(object.clone()),
            }
        }
        Ok(())
    };
    match steps() {
        Err(Stop::Refused(error)) => return Err(error),
        result => debug_assert!(result.is_ok(), "a dry run has room for all steps"),
    }
    let (after, _) = batch.finish();
    let (mut changes, mut notes) = (Vec::new(), Vec::new());
    for network in &goal.content.networks {
        let (object, wanted) = (content::network_object(network), network.spec());
        match content::network(before, &object.name) {
            Some(existing) => notes.extend(network_note(&object, &existing.subnet, existing.spec(), wanted)),
            None => {
                let warning = Some(validate::network_warnings(wanted)).filter(|warning| !warning.is_empty());
                notes.extend(warning.map(|warning| format!("{object}: {warning}")));
                changes.push(change(&object, StackAction::Create));
            }
        }
    }
    changes.extend(goal.content.files.iter().filter_map(|file| file_change(before, file)));
    for name in goal.content.services.iter().map(|service| service.name()) {
        let Some(new) = content::service(&after, name) else { continue };
        let Some(found) = service_change(before, &after, &new) else { continue };
        changes.push(found);
        // The check in `put_service` does not see the services that come later in the stack.
        if let Some(old) = content::service(before, name) {
            validate::check_added_networks(&after, new.spec(), &old)
                .map_err(|why| apply::invalid(&StackObject::new(Kind::Service, name), why))?;
        }
        // Validation accepts what it has returned, and only its type has warnings.
        let warnings =
            validate::service(&after, new.spec().clone(), Some(&*new)).map(|valid| validate::warnings(&valid));
        let of_routes = validate::route_warnings(&after, new.spec(), content::service(before, name).as_deref());
        let warnings = warnings.unwrap_or_default().into_iter().chain(of_routes);
        let warnings = warnings.chain(validate::replica_limit_warning(before, new.spec()));
        notes.extend(warnings.map(|warning| format!("service {name}: {warning}")));
    }
    let unchanged = (content::objects(goal.content).len() - changes.len()) as u64;
    // These use a secret or config of the revision.
    let others = after.since(before).services.into_iter().filter_map(|(_, new)| new);
    let is_listed = |name: &str| goal.content.services.iter().any(|service| service.name() == name);
    let others = others.filter(|service| !service.removing && !is_listed(service.name()));
    let others: Vec<StackChange> = others.filter_map(|service| service_change(before, &after, &service)).collect();
    if !others.is_empty() && goal.content.services.len() + others.len() > MAX_OBJECTS {
        let message = format!(
            "the deployment affects more than {MAX_OBJECTS} services, including those outside the stack that \
                use its secrets or configs"
        );
        return Err(Error::refused(message, "give the secret or config another name in the file"));
    }
    changes.extend(others);
    changes.extend(removals.iter().map(|object| change(object, StackAction::Remove)));
    if goal.is_rollback {
        let services = changes.iter().filter(|change| change.kind() == Kind::Service);
        lasting_notes.extend(services.filter_map(|change| job_note(before, &after, &change.name)));
        lasting_notes
            .extend(goal.content.services.iter().filter_map(|service| constraint_note(&after, service.spec())));
    }
    notes.extend_from_slice(&lasting_notes);
    notes.extend(routes::removal_warning(before, &removals));
    notes.extend(awaited_jobs(before, goal, &changes, now));
    notes.extend(changes.iter().filter_map(port_note));
    Ok(Preview { after, changes, unchanged, removals, notes, risks: Vec::new(), lasting_notes })
}

pub(super) fn change(object: &StackObject, action: StackAction) -> StackChange {
    StackChange { kind: object.kind, name: object.name.clone(), action: action.into(), ..StackChange::default() }
}

/// Names the settings in which a network differs from the revision. `subnet`: the one that the network has.
fn network_note(object: &StackObject, subnet: &str, existing: &NetworkSpec, wanted: &NetworkSpec) -> Option<String> {
    let has_subnet = |wanted: &str| {
        wanted.is_empty() || wanted == subnet || existing.ipam().configs.iter().any(|config| config.subnet == wanted)
    };
    let driver = wanted.driver();
    let settings = [
        ("Driver", driver.name.is_empty() || driver.name == existing.driver().name),
        ("Internal", wanted.internal == existing.internal),
        ("Attachable", wanted.attachable == existing.attachable),
        ("EnableIPv6", wanted.ipv6 == existing.ipv6),
        ("Labels", wanted.annotations == existing.annotations),
        ("Options", driver.options == existing.driver().options),
        ("Subnet", wanted.ipam().configs.iter().all(|config| has_subnet(&config.subnet))),
    ];
    let differing: Vec<&str> = settings.into_iter().filter(|(_, is_same)| !is_same).map(|(name, _)| name).collect();
    (!differing.is_empty()).then(|| {
        let settings = differing.join(", ");
        format!("{object} differs from the file ({settings}), but networks can't be changed: give it another name")
    })
}

fn file_change(before: &State, file: &StackFile) -> Option<StackChange> {
    let object = content::file_object(file);
    let Some(old) = FileVersion::current(before, file.kind(), &object.name) else {
        return Some(change(&object, StackAction::Create));
    };
    let mut found = change(&object, StackAction::Update);
    if old.id != file.version_id {
        let new = FileVersion::by_id(before, file.kind(), &file.version_id);
        let texts: Vec<String> = [Some(&old), new.as_ref()].into_iter().flatten().filter_map(shown_text).collect();
        match texts.as_slice() {
            [old, new] if old != new => found.texts = texts,
            _ => found.details.push("new content".to_owned()),
        }
    }
    if old.annotations != *file.annotations() {
        found.details.push("labels changed".to_owned());
    }
    (!found.details.is_empty() || !found.texts.is_empty()).then_some(found)
}

fn shown_text(version: &FileVersion) -> Option<String> {
    let is_shown = version.kind == Kind::Config && version.data.len() <= MAX_SHOWN_TEXT;
    is_shown.then(|| String::from_utf8(version.data.to_vec()).ok()).flatten()
}

fn service_change(before: &State, after: &State, new: &Service) -> Option<StackChange> {
    let object = StackObject::new(Kind::Service, new.name());
    let Some(old) = before.service(new.id()) else { return Some(change(&object, StackAction::Create)) };
    if *old == *new {
        return None;
    }
    let (old_spec, new_spec) = (old.spec(), new.spec());
    let [old_container, new_container] = [old_spec, new_spec].map(|spec| spec.task().container());
    let old_files = content::files_of(old_spec);
    let is_new = |(file, id): &(StackObject, &str)| old_files.iter().any(|(old, old_id)| old == file && old_id != id);
    let files = content::files_of(new_spec).into_iter().filter(is_new);
    let mut details: Vec<String> = files.map(|(file, _)| format!("new content of {file}")).collect();
    for mount in &new_container.mounts {
        let mut same =
            old_container.mounts.iter().filter(|former| former.target == mount.target && former.source == mount.source);
        if same.any(|former| former.image_digest != mount.image_digest) {
            details.push(format!("new digest of the mounted image {}", mount.source));
        }
    }
    if old_container.registry_auth != new_container.registry_auth {
        details.push("registry credentials changed".to_owned());
    }
    if old_spec.task().force_update != new_spec.task().force_update {
        details.push("it failed and will be restarted".to_owned());
    } else if old.is_yielding() {
        details.push(format!("it was stopped for service {} and will be restarted", old.yields_to));
    } else if old_spec == new_spec {
        details.push("its paused update resumes".to_owned());
    }
    let has_other_image = skep_proto::image::digest(old_container) != skep_proto::image::digest(new_container);
    let digests = [old_container, new_container].map(|container| skep_plan::images::label(before, container));
    let shown = |state: &State, spec: &ServiceSpec| Some(canonical(&content::portable(state, spec)));
    Some(StackChange {
        replaces_tasks: if new.is_job() {
            runs_once(new_spec) && !new.has_run && replaces_tasks(old_spec, new_spec)
        } else {
            tasks_to_replace(before, &old, new_spec) > 0
        },
        before: shown(before, old_spec),
        after: shown(after, new_spec),
        digests: if has_other_image { digests.into() } else { Vec::new() },
        details,
        ..change(&object, StackAction::Update)
    })
}

/// Says that a rollback leaves the work of a job, if it removes the job or gives it another specification.
fn job_note(before: &State, after: &State, name: &str) -> Option<String> {
    let job = content::service(before, name).filter(|service| service.is_job())?;
    let is_left = content::service(after, name).is_none_or(|new| replaces_tasks(job.spec(), new.spec()));
    let has_started = |state: TaskState| state >= TaskState::Running && state != TaskState::Rejected;
    let has_run = before.tasks_of_service(job.id()).any(|task| job.is_in_run(task) && has_started(task.observed()));
    (is_left && has_run).then(|| format!("job {name} already ran, and the rollback does not undo its work"))
}

/// Says that a rollback does not give a service the constraints of its revision.
fn constraint_note(after: &State, wanted: &ServiceSpec) -> Option<String> {
    let service = content::service(after, &wanted.annotations().name)?;
    (service.spec().task().placement().constraints != wanted.task().placement().constraints).then(|| {
        format!(
            "service {} keeps its constraints: the previous ones exclude the node that has its data",
            service.name()
        )
    })
}

/// Names the jobs for whose runs the deployment waits.
fn awaited_jobs(before: &State, goal: Goal<'_>, changes: &[StackChange], now: UnixTime) -> BTreeSet<String> {
    let changed = changes.iter().filter(|change| change.kind() == Kind::Service);
    let awaited = changed.filter_map(|change| jobs::before_change(before, goal, goal.spec_of(&change.name)?, now));
    let notes = awaited.chain(jobs::before_removals(before, goal)).map(|job| {
        let (name, slot) = (job.name(), if job.is_global() { "NODE" } else { "1" });
        format!("job {name} is still running and must finish first; to interrupt it: skep kill {name}.{slot}")
    });
    notes.collect()
}

/// Says that a published port leads to another port of the containers before their update has ended.
fn port_note(change: &StackChange) -> Option<String> {
    let (old, new) = (change.before.as_ref()?.endpoint(), change.after.as_ref()?.endpoint());
    let moved =
        new.ports.iter().filter(|port| change.replaces_tasks && is_mesh(port) && port.published_port != 0).find(
            |port| {
                let mut former = old.ports.iter().filter(|old_port| {
                    (old_port.published_port, old_port.protocol) == (port.published_port, port.protocol)
                });
                former.any(|former| former.target_port != port.target_port)
            },
        )?;
    let (name, published, target) = (&change.name, moved.published_port, moved.target_port);
    Some(format!(
        "service {name}: port {published} switches to {target} immediately; old tasks that don't listen there fail requests"
    ))
}
