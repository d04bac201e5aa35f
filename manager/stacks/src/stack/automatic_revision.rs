//! Revisions that the managers make without files: the stack as it runs, with another digest for some services.
//!
//! They are ordinary requests, whose document is read from the state. So they undo nothing that users have changed
//! since the last deployment, such as a secret or a number of replicas. Their steps follow the dependencies as
//! usual, and change nothing but digests (`manager/stacks/src/stack/apply.rs`).

use std::collections::BTreeSet;

use skep_domain::rollout::MANAGERS;
use skep_proto::image;
use skep_proto::time::UnixTime;
use skep_proto::v1::{DeployDecision, DeployStackRequest, Rights, Stack, StackDocument, StackRevision};
use skep_state::State;

use super::error::Error;
use super::followed_images::is_companion;
use super::request::{Prepared, prepare};
use super::{content, history, inputs};

/// The names of the services that the files of the newest revision have.
pub(crate) fn defined_services(state: &State, stack: &Stack) -> BTreeSet<String> {
    defined(state, stack).services.iter().map(|service| service.name().to_owned()).collect()
}

/// Validates the next revision on the way to a new digest of an image name, for the `due_services` and their
/// companions. Also returns whether it has the digest: a revision first records what users have changed, so that a
/// rollback keeps that.
///
/// # Errors
/// The revision is refused.
pub(crate) fn create_automatic_revision(
    state: &State,
    stack: &Stack,
    due_services: &BTreeSet<&str>,
    (name, digest): (&str, &str),
    rights: Option<Rights>,
    now: UnixTime,
    ids: &mut dyn FnMut() -> String,
) -> Result<(Prepared, bool), Error> {
    let defined = defined(state, stack);
    let mut present = content::present(state, &stack.id, &defined);
    let has_digest = content::is_same(defined, &present);
    let note = if has_digest {
        let services = present.services.iter_mut();
        for service in services.filter(|service| due_services.contains(service.name()) || is_companion(service, name)) {
            let task = service.spec.get_or_insert_default().task.get_or_insert_default();
            image::set_digest(task.container.get_or_insert_default(), digest);
        }
        format!("new image {digest:.19} of {name}")
    } else {
        "changes made since the last deployment".to_owned()
    };
    let project = stack.newest().map(|newest| inputs::of(state, newest).project).unwrap_or_default();
    let document = Some(StackDocument { project, ..content::document(state, present) });
    let request = DeployStackRequest { document, note, rights, ..repeated(stack) };
    let prepared = prepare(state, &request, MANAGERS, now, ids)?;
    if prepared.answer.decision() != DeployDecision::Started {
        let hint = format!("review the plan and deploy it manually: skep stack deploy {}", stack.id);
        return Err(Error::refused("the automatic deployment did not start: its changes need your confirmation", hint));
    }
    Ok((prepared, has_digest))
}

/// The content of the newest revision without its leftovers.
fn defined(state: &State, stack: &Stack) -> StackRevision {
    stack.newest().map(|newest| content::defined(state, newest)).unwrap_or_default()
}

/// A request with the commit and the settings with which the present content was deployed.
fn repeated(stack: &Stack) -> DeployStackRequest {
    let provenance = stack.newest().and_then(|newest| newest.provenance.as_ref());
    let (keeps_failure, timeout_ns) = history::automatic_revision_settings(stack);
    DeployStackRequest {
        name: stack.id.clone(),
        commit: provenance.map(|provenance| provenance.commit.clone()).unwrap_or_default(),
        commit_details: provenance.and_then(|provenance| provenance.details.clone()),
        keeps_failure,
        // No user watches the minutes after this deployment.
        undoes_late_failure: !keeps_failure,
        timeout_ns,
        ..DeployStackRequest::default()
    }
}
