//! The host names of a stack in a deployment: they pass from one service to another, and they work when it ends.

use std::time::Duration;

use skep_common::labels::{HTTP, HttpSettings};
use skep_domain::routing::report::{self, RouteReport};
use skep_domain::services;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, Service, ServiceSpec, StackObject, StackObjectKind};
use skep_state::State;

use super::content;
use super::times::RoundTimes;

/// How often a deployment checks again. Acknowledgements and certificates wake it earlier.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The state against which a specification is validated: the other services of the stack have the names that they will
/// have at the end. Until then they really keep theirs, so a service that is renamed loses no request.
///
/// `later`: the specification of a service at the end of the deployment; `None`: it is removed.
pub(super) fn after_handovers<'a>(
    state: &'a State,
    stack: &str,
    later: impl Fn(&'a Service) -> Option<&'a ServiceSpec>,
) -> State {
    let mut after = state.clone();
    for holder in state.services().filter(|service| services::stack_of(service) == Some(stack)) {
        let Some(http) = &state.settings(holder).http else { continue };
        let kept: Vec<_> = later(holder).and_then(ServiceSpec::http).iter().flat_map(|http| http.addresses()).collect();
        let (stay, leave): (Vec<_>, Vec<_>) = http.addresses().partition(|address| kept.contains(address));
        if leave.is_empty() {
            continue;
        }
        let mut next = holder.as_ref().clone();
        let labels = &mut next.spec.get_or_insert_default().annotations.get_or_insert_default().labels;
        labels.retain(|label, _| !HttpSettings::has_addresses(label));
        if !stay.is_empty() {
            HTTP.set(labels, stay.iter().map(ToString::to_string).collect::<Vec<_>>().join(","));
        }
        // If the state refuses this, the service keeps its names, and the validation says so.
        let _ = after.apply_action(0, UnixTime::EPOCH, &Action::put(next));
    }
    after
}

/// Names a router that keeps the host names of removed services.
pub(super) fn removal_warning(state: &State, removals: &[StackObject]) -> Option<String> {
    let services = removals.iter().filter(|object| object.kind() == StackObjectKind::Service);
    services
        .filter_map(|object| content::service(state, &object.name))
        .find_map(|service| report::removal_warning(state, &service))
}

/// Whether the routes of a stack work.
pub(super) enum RouteVerdict {
    /// Certificates or routers need more time. The deployment checks again at this time.
    Pending(UnixTime),
    /// They work, except for these problems. A rollback would not solve them: they lie in DNS, at the CA or on a node.
    Settled(Vec<String>),
}

/// `changed_at`: the time of the deployment's last step.
pub(super) fn verdict(state: &State, stack: &str, changed_at: UnixTime, times: RoundTimes) -> RouteVerdict {
    let (report, mut problems) = (RouteReport::new(state, times.now), Vec::new());
    for routed in report.table.services.values().filter(|routed| services::stack_of(&routed.service) == Some(stack)) {
        match report.outcome(routed, times.applied_by_routers, changed_at.max(times.elected_at)) {
            Some(found) => problems.extend(found),
            None => return RouteVerdict::Pending(times.now + POLL_INTERVAL),
        }
    }
    RouteVerdict::Settled(problems)
}
