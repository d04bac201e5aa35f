//! Validates labels: their names, those that the table of [`skep_common::labels`] defines, and whether they fit the
//! rest of a service.

use skep_common::Hinted;
use skep_common::labels::{
    self, Callers, IMAGE_FOLLOW, Labels, Object, REBALANCE, Rebalance, SCHEDULE, ServiceSettings,
};
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{Service, ServiceSpec};

use super::error::{Error, invalid};

/// Checks the labels of an object. `stored`: the labels that it has, and had in earlier revisions.
pub(super) fn check(object: Object, labels: &Labels, stored: &[&Labels]) -> Result<(), Error> {
    let field = match object {
        Object::ServiceContainer => "TaskTemplate.ContainerSpec.Labels",
        Object::Volume => "TaskTemplate.ContainerSpec.Mounts.VolumeOptions.Labels",
        _ => "Labels",
    };
    // Earlier versions stored the labels of volumes with any name.
    if object != Object::Volume {
        check_names(field, labels)?;
    }
    labels::check(object, labels, stored).map_err(|error| invalid(field, error.to_string()))
}

fn check_names(field: &str, labels: &Labels) -> Result<(), Error> {
    if labels.keys().any(|name| name.trim().is_empty()) {
        return Err(invalid(field, "a label has an empty name: write it as NAME=VALUE"));
    }
    match labels.iter().find(|(name, value)| name.contains('\0') || value.contains('\0')) {
        Some((name, _)) => Err(invalid(field, format!("label `{}` has a NUL in it", name.replace('\0', "\\0")))),
        None => Ok(()),
    }
}

/// Checks the labels of a service, its containers and its volumes. `old`: the service to update.
pub(super) fn check_service(spec: &ServiceSpec, old: Option<&Service>) -> Result<(), Error> {
    let stored: Vec<&ServiceSpec> = old.into_iter().flat_map(revisions).collect();
    let (own, container) = (&spec.annotations().labels, spec.task().container());
    let containers = || stored.iter().map(|old| old.task().container());

    let (of_service, of_container) = labels::without_copies(own, &container.labels);
    check(Object::Service, &of_service, &Vec::from_iter(stored.iter().map(|old| &old.annotations().labels)))?;
    check(Object::ServiceContainer, &of_container, &Vec::from_iter(containers().map(|old| &old.labels)))?;

    let volumes = Vec::from_iter(containers().flat_map(|old| old.volume_labels()));
    container.volume_labels().try_for_each(|labels| check(Object::Volume, labels, &volumes))?;
    check_mode(spec, &ServiceSettings::read(own))
}

/// The specification of a service, and those to which it can be rolled back.
fn revisions(service: &Service) -> impl Iterator<Item = &ServiceSpec> {
    let history = service.history.iter().filter_map(|revision| revision.spec.as_ref());
    service.spec.iter().chain(&service.previous_spec).chain(history)
}

/// Refuses settings that need another mode.
fn check_mode(spec: &ServiceSpec, settings: &ServiceSettings) -> Result<(), Error> {
    if settings.rebalance == Rebalance::Auto && !matches!(spec.mode, None | Some(Mode::Replicated(_))) {
        return Err(invalid("Labels", format!("{REBALANCE}=auto: only replicated services can be rebalanced")));
    }
    if settings.schedule.is_some() && !spec.is_job() {
        let why = format!("{SCHEDULE}: only jobs have a schedule: use the mode replicated-job or global-job");
        return Err(invalid("Labels", why));
    }
    Ok(())
}

/// Refuses a limit of the callers on the network `host`, where it would have no effect.
pub(super) fn check_callers(spec: &ServiceSpec, on_host: bool) -> Result<(), Error> {
    let Some(callers) = Callers::read(&spec.annotations().labels).filter(|_| on_host) else { return Ok(()) };
    let why = format!("label {} has no effect on the network host", callers.label());
    Err(invalid("Labels", Hinted::new(why, "use an overlay network, or remove the label")))
}

/// Refuses to follow a tag where that is not possible. A digest after a tag is no obstacle: `docker` adds one to each
/// name.
pub(super) fn check_following(spec: &ServiceSpec) -> Result<(), Error> {
    if IMAGE_FOLLOW.read(&spec.annotations().labels).is_none() {
        return Ok(());
    }
    let lacks_tag = |(name, _): (&str, &str)| name.rsplit('/').next().is_some_and(|last| !last.contains(':'));
    let (why, hint) = if spec.is_job() {
        ("nothing would verify the new image of a job, or roll it back", "label a service of its stack instead")
    } else if spec.task().container().image.split_once('@').is_some_and(lacks_tag) {
        ("the image has a digest and no tag", "give it a tag, or remove the label")
    } else {
        return Ok(());
    };
    Err(invalid("Labels", Hinted::new(format!("{IMAGE_FOLLOW}: {why}"), hint)))
}
