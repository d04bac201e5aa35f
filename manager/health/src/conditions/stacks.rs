//! Conditions of the deployments of stacks. Services and volumes name their stack in their own conditions.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::time::UnixTime;
use skep_proto::v1::{ConditionKind, Severity, SubjectKind};
use skep_stacks::stack::{MONITORING_PERIOD, StackState, missing_services, state_of};
use skep_state::State;

use super::finding::{Finding, FindingId, Findings, explained};
use super::subjects;

/// A deployment that takes longer leaves the stack half deployed for too long, even if it makes progress.
const SLOW_DEPLOYMENT: Duration = Duration::from_mins(30);

pub(super) fn derive(state: &State, now: UnixTime, findings: &mut Findings) {
    let mut obstacles: BTreeMap<String, FindingId> = BTreeMap::new();
    for (id, found) in findings.iter().filter(|(_, found)| is_obstacle(found)) {
        obstacles.entry(found.subject.stack.clone()).or_insert(id);
    }
    for stack in state.stacks() {
        let name = &stack.id;
        let finding =
            |kind, predicate: &str| Finding::new(&subjects::stack(name), kind, format!("stack {name} {predicate}"));
        let obstacle = obstacles.get(name).copied();
        let in_progress = |activity: &str, since: UnixTime| {
            let found = match obstacle.is_some() || now.since(since) > SLOW_DEPLOYMENT {
                true => finding(ConditionKind::HalfDeployed, &format!("is partly deployed: still {activity}")),
                false => finding(ConditionKind::Deploying, &format!("is {activity}")).notice(),
            };
            found.since(since).hint(format!("skep stack wait {name}")).caused_by(obstacle)
        };
        if let Some(newest) = stack.newest().filter(|newest| newest.is_good() && !stack.removing) {
            for service in missing_services(state, newest) {
                let predicate = format!("is incomplete: service {service} of revision {} was removed", newest.number);
                let hint = format!("deploy the stack again, with or without that service: skep stack deploy {name}");
                findings.add(finding(ConditionKind::HalfDeployed, &predicate).critical().hint(hint));
            }
        }
        findings.add(match state_of(stack) {
            StackState::Deployed => continue,
            StackState::Deploying { revision, since } => in_progress(&format!("deploying revision {revision}"), since),
            StackState::RollingBack { failed, cause, since } => {
                let predicate = explained(&format!("is rolling back because revision {failed} failed"), cause);
                finding(ConditionKind::HalfDeployed, &predicate).since(since).hint(format!("skep stack wait {name}"))
            }
            // The application is healthy, and the author saw the deployment fail, so a monitor gets no alarm. But what
            // runs is not what was requested last, however long ago that was.
            StackState::RolledBack { failed, cause, since } => {
                let predicate = explained(&format!("was rolled back because revision {failed} failed"), cause);
                finding(ConditionKind::RolledBack, &predicate)
                    .notice()
                    .since(since)
                    .hint(format!("skep stack history {name}; the next deployment clears this notice"))
            }
            StackState::HalfDeployed { revision, cause, since } => {
                let predicate = explained(&format!("is partly deployed because revision {revision} failed"), cause);
                let way_back =
                    if stack.deployments.iter().any(|deployment| deployment.is_good()) { "rollback" } else { "rm" };
                let hint = format!("deploy it again, or: skep stack {way_back} {name}");
                finding(ConditionKind::HalfDeployed, &predicate).since(since).hint(hint).caused_by(obstacle)
            }
            StackState::FailedLate { revision, cause, since, way_back } => {
                let predicate =
                    explained(&format!("still runs revision {revision}, which failed after it was deployed"), cause);
                let hint = match way_back {
                    Some(good) => format!("to return to revision {good}: skep stack rollback {name}"),
                    None => format!("deploy a fix: skep stack deploy {name}"),
                };
                // Not an effect of the obstacle: notifications would then omit the hint with the rollback.
                let found = finding(ConditionKind::RevisionFailed, &predicate).since(since).hint(hint);
                if obstacle.is_some() || now.since(since) < MONITORING_PERIOD { found } else { found.notice() }
            }
            StackState::Removing => finding(ConditionKind::Removing, "is being removed").notice(),
        });
    }
}

/// Whether a finding says that a service does not get its tasks.
fn is_obstacle(found: &Finding) -> bool {
    found.subject.kind() == SubjectKind::Service
        && found.severity > Severity::Notice
        && !matches!(found.kind, ConditionKind::Starting | ConditionKind::AtRisk | ConditionKind::Removing)
}
