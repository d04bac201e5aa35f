//! Revisions that the managers make without files: the stack as it runs, with another digest for some services.
//!
//! They are ordinary requests, whose document is read from the state. So they undo nothing that users have changed
//! since the last deployment, such as a secret or a number of replicas.

use std::collections::BTreeSet;

use skep_proto::image;
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    ConfigSpec, DeployDecision, DeployStackRequest, Rights, SecretSpec, Stack, StackChange, StackDeployment,
    StackDocument, StackObject, StackObjectKind as Kind, StackRevision,
};
use skep_state::State;

use super::content::{self, FileVersion};
use super::deploy::MANAGERS;
use super::error::Error;
use super::request::{Prepared, prepare};

/// The change that an amendment is for.
pub(crate) struct NewDigest<'a> {
    /// The names of the services that get it.
    pub(crate) services: BTreeSet<&'a str>,
    /// The name of their image.
    pub(crate) image: &'a str,
    pub(crate) digest: &'a str,
    /// The limits of the revision. `None`: it has none.
    pub(crate) rights: Option<Rights>,
}

/// The next revision on the way to a new digest.
pub(crate) enum Amendment {
    /// It only records what users have changed since the newest one. Otherwise a rollback would undo that.
    Records(Prepared),
    /// It has the digest.
    Deploys(Prepared),
}

/// The names of the services that the files of the newest revision have.
pub(crate) fn defined_services(state: &State, stack: &Stack) -> BTreeSet<String> {
    defined(state, stack).services.iter().map(|service| service.name().to_owned()).collect()
}

/// Validates the next revision for a new digest.
///
/// # Errors
/// The revision is refused, or would change more than the digest.
pub(crate) fn amend(
    state: &State,
    stack: &Stack,
    NewDigest { mut services, image: name, digest, rights }: NewDigest<'_>,
    now: UnixTime,
    ids: &mut dyn FnMut() -> String,
) -> Result<Amendment, Error> {
    let defined = defined(state, stack);
    let mut present = present(state, &defined);
    let only_records = !content::is_same(defined, &present);
    let note = if only_records {
        services.clear();
        "adopted: the changes since the last deployment".to_owned()
    } else {
        format!("new image {digest:.19} of {name}")
    };
    for service in present.services.iter_mut().filter(|service| services.contains(service.name())) {
        let task = service.spec.get_or_insert_default().task.get_or_insert_default();
        image::set_digest(task.container.get_or_insert_default(), digest);
    }
    let request = DeployStackRequest { document: Some(document(state, present)), note, rights, ..repeated(stack) };
    let prepared = prepare(state, &request, MANAGERS, now, ids)?;
    let hint = format!("look at the plan, and deploy it yourself: skep stack deploy {}", stack.id);
    let is_meant = |change: &StackChange| change.kind() == Kind::Service && services.contains(change.name.as_str());
    if let Some(other) = prepared.answer.changes.iter().find(|change| !is_meant(change)) {
        let object = StackObject::new(other.kind(), &other.name);
        return Err(Error::refused(format!("a deployment would also change or restart {object}"), hint));
    }
    if prepared.answer.decision() != DeployDecision::Started {
        return Err(Error::refused("the deployment needs a confirmation", hint));
    }
    Ok(if only_records { Amendment::Records(prepared) } else { Amendment::Deploys(prepared) })
}

/// The content of the newest revision without its leftovers.
fn defined(state: &State, stack: &Stack) -> StackRevision {
    let whole = stack.newest().map(|newest| content::of(state, newest)).unwrap_or_default();
    let leftovers = content::objects(&whole).into_iter().filter(|(_, is_leftover)| *is_leftover);
    let leftovers: Vec<StackObject> = leftovers.map(|(object, _)| object).collect();
    content::without(whole, &leftovers)
}

/// The objects of a content as they are now.
fn present(state: &State, defined: &StackRevision) -> StackRevision {
    let objects: Vec<StackObject> = content::objects(defined).into_iter().map(|(object, _)| object).collect();
    let mut present = StackRevision::default();
    content::capture(state, &mut present, &objects, false);
    for service in &mut present.services {
        let stored = defined.services.iter().find(|stored| stored.name() == service.name());
        service.depends_on = stored.map(|stored| stored.depends_on.clone()).unwrap_or_default();
    }
    present
}

fn document(state: &State, StackRevision { services, networks, files, .. }: StackRevision) -> StackDocument {
    let networks = networks.into_iter().filter_map(|network| network.spec).collect();
    let mut document = StackDocument { services, networks, ..StackDocument::default() };
    for version in files.iter().filter_map(|file| FileVersion::by_id(state, file.kind(), &file.version_id)) {
        let FileVersion { kind, annotations, data, templating, .. } = version;
        let annotations = Some(annotations);
        if kind == Kind::Secret {
            document.secrets.push(SecretSpec { annotations, data, templating });
        } else {
            document.configs.push(ConfigSpec { annotations, data, templating });
        }
    }
    document
}

/// A request with the commit and the settings with which the present content was deployed. Rollbacks lack the settings.
fn repeated(stack: &Stack) -> DeployStackRequest {
    let absent = StackDeployment::default();
    let newest = stack.newest().unwrap_or(&absent);
    let requested = stack.deployments.iter().find(|it| it.is_good() && it.restores == 0 && it.origin == newest.origin);
    let requested = requested.unwrap_or(&absent);
    DeployStackRequest {
        name: stack.id.clone(),
        commit: newest.provenance.as_ref().map(|it| it.commit.clone()).unwrap_or_default(),
        keeps_failure: requested.keeps_failure,
        undoes_late_failure: requested.undoes_late_failure,
        timeout_ns: requested.timeout_ns,
        ..DeployStackRequest::default()
    }
}
