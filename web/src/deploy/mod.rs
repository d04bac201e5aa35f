//! The requests of the forms that deploy a stack: from pasted files, or from a Git repository.
//!
//! Both read the project from memory, so no path in a Compose file can reach the machine of the dashboard, and no
//! variable of its process is used.

mod archive;
pub(crate) mod compose;
pub(crate) mod git;

use std::path::Path;

use maud::{Markup, html};
use skep_compose::{Problem, line_of};
use skep_model::stack::{DeployAnswer, DeployDecision};
use tokio::sync::Semaphore;

use crate::error::{Error, Result};
use crate::form::{continue_at, fingerprint};
use crate::view::link::Place;
use crate::view::parts::{Tone, note};

/// A project may expand to many megabytes, and a hosted dashboard has little memory.
static READERS: Semaphore = Semaphore::const_new(1);
/// As for the managers.
const MAX_NAME: usize = 63;

pub(crate) fn plan_fingerprint(plan: &DeployAnswer) -> String {
    fingerprint(&(plan.revision, &plan.changes, &plan.risks))
}

/// The answer to a request for a revision.
pub(crate) fn started(stack: &str, answer: &DeployAnswer) -> Markup {
    match answer.decision {
        DeployDecision::Started | DeployDecision::InProgress => {
            continue_at(&Place::Revision { stack, number: answer.revision }.url())
        }
        DeployDecision::Planned | DeployDecision::Unconfirmed | DeployDecision::Unchanged => html! {
            (note(Tone::Idle, "Nothing was changed."))
            @for problem in answer.risks.iter().chain(&answer.problems) { (note(Tone::Warning, problem)) }
        },
    }
}

/// The name becomes a part of paths and addresses before the managers see it.
fn check_name(name: &str) -> Result<()> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_plain && name.starts_with(char::is_alphanumeric) && name.len() <= MAX_NAME {
        return Ok(());
    }
    Err(Error::field("stack", format!("Use 1 to {MAX_NAME} letters, digits, \"-\", \"_\" and \".\", such as shop.")))
}

fn name_in_use(name: &str) -> Error {
    Error::field("stack", format!("There already is a stack {name}. Choose another name, or edit that stack."))
}

/// Reads a project on a thread of its own, one at a time.
async fn read_project<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let turn = READERS.acquire().await;
    let work = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        read()
    });
    work.await.map_err(|_| Error::Refused("the Compose file can't be read".to_owned()))
}

/// The line of an error in the text of its file, and the error without that file and line.
fn locate(error: &skep_compose::Error, text: &str) -> (Option<usize>, String) {
    let value = match &error.problem {
        Problem::Syntax { line, reason } => return (Some(*line), reason.clone()),
        Problem::Invalid { value, .. } | Problem::Undefined { name: value, .. } => Some(value.as_str()),
        _ => None,
    };
    let problem = skep_common::inline_hints(&error.problem.to_string());
    match error.keys() {
        "" => (None, problem),
        keys => (line_of(text, keys, value), format!("{keys}: {problem}")),
    }
}

/// The line of the service that a refusal of the managers begins with.
fn line_of_service(message: &str, stack: &str, text: &str) -> Option<usize> {
    let (_, rest) = message.split_once(&format!("service {stack}_"))?;
    line_of(text, &format!("services.{}", rest.split([':', ' ']).next()?), None)
}

/// The path of a file in a project, as users write it. `None`: it is outside.
fn relative(path: &Path, root: &Path) -> Option<String> {
    Some(skep_common::path::with_slashes(path.strip_prefix(root).ok()?))
}
