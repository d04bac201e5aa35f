//! The Git repository that a stack follows. `skep-stacks` decides which commit is deployed.

use skep_proto::time::UnixTime;
use skep_proto::v1::StackSource;

/// Whether the attempt with this number may still get a revision.
pub fn is_open(source: &StackSource, number: u64) -> bool {
    !source.is_paused && source.attempt().number == number && source.attempt().revision == 0
}

/// When the Git sync service has to make the attempt. `None`: not before the next commit, or the next successful poll.
pub fn due_at(source: &StackSource) -> Option<UnixTime> {
    let attempt = source.attempt();
    let is_given_up = attempt.refusals > 0 && attempt.retry_ns == 0;
    (is_open(source, attempt.number) && source.poll_error.is_empty() && !is_given_up)
        .then(|| UnixTime::from_ns(attempt.retry_ns))
}
