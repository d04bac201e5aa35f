//! The one line that the command line and the dashboard show for each revision of a stack.

use std::fmt;

use jiff::Timestamp;
use skep_model::revision::{DeploymentResult, RevisionDetails, StackObjectKind};

/// The author of automatic revisions and rollbacks.
const MANAGERS: &str = "managers";
/// The most services that a description names.
const MAX_NAMED: usize = 3;

/// What a reader has to know about the result of a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevisionOutcome {
    /// It has no result yet.
    Deploying,
    /// It has succeeded.
    Deployed,
    /// It is deployed, but some of its tasks do not run.
    Incomplete,
    /// The managers have undone a failure with it. That is no success of a release.
    Restored,
    /// It has failed, and the stack has stayed so.
    Failed,
    /// It has failed, and was undone.
    RolledBack,
    /// Another change has ended its deployment.
    Superseded,
}

impl fmt::Display for RevisionOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Deploying => "deploying",
            Self::Deployed => "deployed",
            Self::Incomplete => "deployed with problems",
            Self::Restored => "restored",
            Self::Failed => "failed",
            Self::RolledBack => "failed, rolled back",
            Self::Superseded => "superseded",
        })
    }
}

/// The result of a revision.
pub fn outcome(revision: &RevisionDetails) -> RevisionOutcome {
    match revision.result {
        DeploymentResult::Deploying => RevisionOutcome::Deploying,
        DeploymentResult::Deployed if !revision.problems.is_empty() => RevisionOutcome::Incomplete,
        DeploymentResult::Deployed if revision.undoes.is_some() => RevisionOutcome::Restored,
        DeploymentResult::Deployed => RevisionOutcome::Deployed,
        DeploymentResult::Failed => RevisionOutcome::Failed,
        DeploymentResult::RolledBack => RevisionOutcome::RolledBack,
        DeploymentResult::Replaced => RevisionOutcome::Superseded,
    }
}

/// What a revision is about: its note, the subject of its commit, or else the services that it changes.
pub fn description(revision: &RevisionDetails) -> String {
    if let Some(target) = revision.restores {
        let reason = revision.undoes.map(|failed| format!("revision {failed} failed"));
        return match reason.as_deref().unwrap_or(&revision.rollback_note) {
            "" => format!("Rollback to revision {target}"),
            reason => format!("Rollback to revision {target}: {reason}"),
        };
    }
    if let Some(text) = [&revision.note, &revision.commit_details.subject].into_iter().find(|text| !text.is_empty()) {
        return text.clone();
    }
    let services = revision.changes.iter().filter(|change| change.kind == StackObjectKind::Service);
    match &services.map(|change| change.name.as_str()).collect::<Vec<_>>()[..] {
        _ if revision.revision == 1 => "First deployment".to_owned(),
        [] => "No change of a service".to_owned(),
        names if names.len() <= MAX_NAMED => format!("Update {}", names.join(", ")),
        names => format!("Update {} services", names.len()),
    }
}

/// Who is behind a revision: for Git sync the author of the commit, and otherwise the caller without its node.
pub fn author(revision: &RevisionDetails) -> &str {
    if revision.build_started_at.is_some() && !revision.commit_details.author.is_empty() {
        return &revision.commit_details.author;
    }
    match revision.author.rsplit_once('@').map_or(revision.author.as_str(), |(caller, _)| caller) {
        MANAGERS => "automatic",
        caller => caller,
    }
}

/// The time from the start of its build to its result, such as `1m 5s`. `None`: it has no result, or has failed only
/// after its deployment.
pub fn duration(revision: &RevisionDetails) -> Option<String> {
    let start: Timestamp = revision.build_started_at.as_ref().unwrap_or(&revision.started_at).parse().ok()?;
    let end: Timestamp = revision.ended_at.as_ref().filter(|_| !revision.failed_late)?.parse().ok()?;
    Some(match end.duration_since(start).as_secs().max(0) {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m {}s", seconds / 60, seconds % 60),
        seconds => format!("{}h {}m", seconds / 3600, seconds % 3600 / 60),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_line_says_what_has_happened_and_who_is_behind_it() -> serde_json::Result<()> {
        let commit = json!({ "Subject": "Fix the cart", "Author": "Ada" });
        for (fields, expected) in [
            (
                json!({ "Author": "service:follow-crm@n1", "CommitDetails": commit, "BuildStartedAt": "2027-01-01T09:59:00Z" }),
                "deployed|Fix the cart|Ada|1m 5s",
            ),
            (
                json!({ "Author": "token:bo@n1", "CommitDetails": commit, "Note": "set A" }),
                "deployed|set A|token:bo|5s",
            ),
            (
                json!({ "Author": "managers", "CommitDetails": commit, "Restores": 2, "Undoes": 3 }),
                "restored|Rollback to revision 2: revision 3 failed|automatic|5s",
            ),
            (json!({ "Result": "failed", "FailedLate": true, "Changes": [{ "Name": "web" }] }), "failed|Update web||"),
        ] {
            let mut all =
                json!({ "Result": "deployed", "StartedAt": "2027-01-01T10:00:00Z", "EndedAt": "2027-01-01T10:00:05Z" });
            fields.as_object().into_iter().flatten().for_each(|(name, value)| all[name] = value.clone());
            let one: RevisionDetails = from_value(all)?;
            let time = duration(&one).unwrap_or_default();
            assert_eq!(format!("{}|{}|{}|{time}", outcome(&one), description(&one), author(&one)), expected);
        }
        Ok(())
    }
}
