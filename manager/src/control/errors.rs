//! Converts errors of Raft, store and validation to gRPC statuses. Codes: `INVALID_ARGUMENT` invalid input,
//! `NOT_FOUND`, `ALREADY_EXISTS` a name or port in use, `ABORTED` an old version, `FAILED_PRECONDITION` an object in
//! use, `UNAVAILABLE` no leader or no quorum, `DEADLINE_EXCEEDED` unknown whether the change was committed.

use skep_admission::access::Denial;
use skep_admission::access::tokens::AccessError;
use skep_admission::validate;
use skep_common::phrases::OUT_OF_SEQUENCE;
use skep_common::{Hinted, error_chain};
use skep_proto::v1::{Meta, ObjectKind, RefusalReason};
use skep_state::FindError;
use tonic::{Code, Status};

use super::is_connection_lost;
use crate::{raft, store};

/// Docker's text for this error. Clients check for it.
const NO_LEADER: &str = "The swarm does not have a leader";

/// Metadata key that marks this error for other managers.
const LEADERLESS_KEY: &str = "skep-leaderless";

/// The error if there has been no leader for some time. `reason` tells the user what to do.
pub(crate) fn leaderless(reason: &str) -> Status {
    let mut status = Status::unavailable(format!("{NO_LEADER}: {reason}"));
    status.metadata_mut().insert(LEADERLESS_KEY, tonic::metadata::MetadataValue::from_static("1"));
    status
}

/// Why this manager knows no leader although it reaches a quorum. `unreachable`: the addresses of the other voters.
/// The leader may be one of them, and the rest of the swarm may still reach it.
pub(super) fn leaderless_reason(unreachable: &[String]) -> Hinted {
    if unreachable.is_empty() {
        return Hinted::new(
            "the managers are electing a leader, which may take some seconds on busy machines",
            "try again",
        );
    }
    let addresses = skep_domain::text::names(unreachable);
    Hinted::new(
        format!("this manager can't reach {addresses}, so it is cut off from the leader or an election is in progress"),
        format!("try again, or run this on another manager; if it persists, check the network to {addresses}"),
    )
}

/// Whether this is an error of [`leaderless`], also from another manager.
pub(crate) fn is_leaderless(status: &Status) -> bool {
    status.metadata().contains_key(LEADERLESS_KEY)
}

/// Metadata key of the errors of [`in_doubt`].
const DOUBT_KEY: &str = "skep-in-doubt";

/// The error of a change that may be in the log. `last` knows only its own attempt.
pub(super) fn in_doubt(last: Status) -> Status {
    let is_inconclusive = matches!(last.code(), Code::Unavailable | Code::Cancelled) || is_connection_lost(&last);
    if !is_inconclusive || last.metadata().contains_key(DOUBT_KEY) {
        return last;
    }
    let reason = if is_leaderless(&last) { last.message() } else { "the managers did not confirm the change" };
    let mut metadata = last.metadata().clone();
    metadata.insert(DOUBT_KEY, tonic::metadata::MetadataValue::from_static("1"));
    let message = format!("{reason}; the change may still take effect, so check this before repeating it");
    Status::with_metadata(Code::Unavailable, message, metadata)
}

/// Whether the change of a call may be committed in spite of this error.
pub(super) fn is_in_doubt(status: &Status) -> bool {
    matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled)
        || is_connection_lost(status)
        || status.metadata().contains_key(DOUBT_KEY)
}

/// Converts an error of Raft.
pub(crate) fn raft(error: raft::Error) -> Status {
    match &error {
        raft::Error::NotLeader { leader: None } | raft::Error::NoQuorum { .. } => {
            return leaderless(&error.to_string());
        }
        _ => {}
    }
    let code = match &error {
        raft::Error::TooLarge { .. } => Code::InvalidArgument,
        // The change may be committed. Repeating the call is safe only with the same id.
        raft::Error::OutcomeUnknown { .. } => Code::DeadlineExceeded,
        raft::Error::WouldLoseQuorum { .. }
        | raft::Error::LastMember { .. }
        | raft::Error::NoSuccessor { .. }
        | raft::Error::AddressTaken { .. }
        | raft::Error::NotReached { .. }
        | raft::Error::LeaderNotReached { .. } => Code::FailedPrecondition,
        _ => Code::Unavailable,
    };
    Status::new(code, error_chain(&error))
}

/// Converts an error of a proposal.
pub(crate) fn store(error: store::Error) -> Status {
    match error {
        store::Error::Refused(refusal) => Status::new(code(refusal.reason()), refusal.message),
        store::Error::Raft(error) => raft(error),
        store::Error::Reply(_) => Status::internal(error_chain(&error)),
    }
}

/// The most characters of a refusal. It is sent in a header, where a character takes up to 12 bytes of the 16 kB that
/// fit.
pub(super) const MAX_REFUSAL: usize = 1000;

/// Converts an error of validation.
pub(crate) fn invalid(error: validate::Error) -> Status {
    let mut status = Status::new(code(error.reason()), skep_common::shortened(&error.to_string(), MAX_REFUSAL));
    if matches!(error, validate::Error::UsersStopping(_)) {
        status.metadata_mut().insert(skep_proto::REMOVAL_PENDING, tonic::metadata::MetadataValue::from_static("1"));
    }
    status
}

/// Converts the refusal of a request for a stack.
pub(super) fn stack(error: skep_stacks::stack::Error) -> Status {
    if let skep_stacks::stack::Error::Denied(denial) = error {
        return denied(denial);
    }
    let is_missing = matches!(error, skep_stacks::stack::Error::NotFound(_));
    let code = if is_missing { Code::NotFound } else { Code::FailedPrecondition };
    let mut status = Status::new(code, skep_common::shortened(&error.to_string(), MAX_REFUSAL));
    if error.is_temporary() {
        status.metadata_mut().insert(skep_proto::REMOVAL_PENDING, tonic::metadata::MetadataValue::from_static("1"));
    }
    status
}

fn code(reason: RefusalReason) -> Code {
    match reason {
        RefusalReason::Exists | RefusalReason::NameInUse => Code::AlreadyExists,
        RefusalReason::NotFound => Code::NotFound,
        RefusalReason::StaleVersion => Code::Aborted,
        RefusalReason::InUse => Code::FailedPrecondition,
        RefusalReason::Invalid => Code::InvalidArgument,
        RefusalReason::Unknown => Code::Unknown,
    }
}

/// The error for a reference that matches no object, or several.
pub(crate) fn find(kind: ObjectKind, reference: &str, error: &FindError) -> Status {
    let kind_name = kind.word();
    match error {
        FindError::NotFound => {
            let hint = (kind == ObjectKind::Network).then(|| validate::only_overlay(reference)).flatten();
            let hint = hint.map_or(String::new(), |hint| format!(": {hint}"));
            Status::not_found(format!("{kind_name} {reference} not found{hint}"))
        }
        FindError::Ambiguous { candidates } => {
            let text = format!("{kind_name} {reference} is ambiguous: it matches {}", candidates.join(", "));
            let hint = match kind {
                ObjectKind::Node => "use the node's id; `skep node rm ID` removes a node that is gone",
                _ => "use more characters of the id",
            };
            Status::invalid_argument(Hinted::new(text, hint))
        }
    }
}

/// Refuses an update if the object has changed since the client has read it. `given` is the version that the client has
/// read.
pub(super) fn versioned(kind: ObjectKind, reference: &str, meta: Option<&Meta>, given: u64) -> Result<(), Status> {
    let current = meta.map_or(0, Meta::client_version);
    if current == given {
        return Ok(());
    }
    let kind = kind.word();
    let text = format!("{OUT_OF_SEQUENCE}: {kind} {reference} has version {current}, not {given}");
    Err(Status::aborted(Hinted::new(text, "read it again and repeat the change")))
}

/// Metadata key that tells the refusal of a client from that of the manager which has forwarded its call.
const DENIAL_KEY: &str = "skep-denial";

/// Converts the refusal of a client with limited rights.
pub(super) fn denied(denial: Denial) -> Status {
    let code = match denial {
        Denial::Forbidden(_) | Denial::Quota(_) => Code::PermissionDenied,
        Denial::Hidden(_) => Code::NotFound,
    };
    let mut status = Status::new(code, skep_common::shortened(&denial.to_string(), MAX_REFUSAL));
    status.metadata_mut().insert(DENIAL_KEY, tonic::metadata::MetadataValue::from_static("1"));
    status
}

/// A call has no turn, or has used up its budget.
pub(super) fn overrun(overrun: skep_budget::Overrun) -> Status {
    Status::resource_exhausted(overrun.to_string())
}

/// Whether this is an error of [`denied`].
pub(super) fn is_denial(status: &Status) -> bool {
    status.metadata().contains_key(DENIAL_KEY)
}

/// Converts the refusal of a change of tokens or grants.
pub(super) fn access(error: AccessError) -> Status {
    let code = match error {
        AccessError::Invalid(_) => Code::InvalidArgument,
        AccessError::Exists(_) => Code::AlreadyExists,
        AccessError::NotFound(_) => Code::NotFound,
    };
    Status::new(code, skep_common::shortened(&error.to_string(), MAX_REFUSAL))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manager_that_may_be_cut_off_from_the_leader_names_the_managers_that_it_lacks() {
        assert!(leaderless_reason(&[]).to_string().starts_with("the managers are electing a leader"));
        let reason = leaderless_reason(&["192.0.2.1:2377".to_owned()]).to_string();
        assert!(reason.contains("can't reach 192.0.2.1:2377") && reason.contains("another manager"), "{reason}");
        assert!(!reason.contains("are electing"), "{reason}");
    }

    #[test]
    fn force_new_cluster_is_suggested_once_and_only_if_managers_are_lost() {
        let lost = raft::Error::NoQuorum { reachable: 1, needed: 2, voters: 3, lost: true };
        let slow = raft::Error::NoQuorum { reachable: 1, needed: 2, voters: 3, lost: false };
        let unknown =
            raft::Error::OutcomeUnknown { waited: std::time::Duration::from_secs(1), reason: lost.to_string() };
        for (error, advised) in [(raft::Error::NotLeader { leader: None }, 0), (slow, 0), (lost, 1), (unknown, 1)] {
            let status = raft(error);
            assert_eq!(status.message().matches("force-new-cluster").count(), advised, "{}", status.message());
        }
    }
}
