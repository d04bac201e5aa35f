//! Validates a new target of notifications. The manager checks its address.

use skep_proto::v1::{NotificationTarget, Severity};
use skep_state::State;

use super::error::{Error, invalid};
use super::fields::check_name;

/// The most targets. Each has its own copy of each message.
const MAX_TARGETS: usize = 10;
const MAX_NAME: usize = 63;

/// Validates a new target, and keeps only the fields that a client may set.
pub fn notification_target(state: &State, request: &NotificationTarget) -> Result<NotificationTarget, Error> {
    check_name("Name", &request.id, MAX_NAME, "-_")?;
    if state.notification_target(request.id()).is_some() {
        return Err(Error::NameInUse { kind: "target", name: request.id.clone() });
    }
    if state.notification_targets().count() >= MAX_TARGETS {
        return Err(invalid("Name", format!("a swarm has at most {MAX_TARGETS} targets: remove one first")));
    }
    if request.severity() == Severity::Notice {
        return Err(invalid(
            "Severity",
            "notifications are not available for the severity notice: use warning or critical",
        ));
    }
    Ok(NotificationTarget {
        id: request.id.clone(),
        url: request.url.clone(),
        format: request.format,
        severity: request.severity,
        ..NotificationTarget::default()
    })
}
