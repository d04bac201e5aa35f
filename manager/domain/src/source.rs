//! The Git repository that a stack follows. `skep-stacks` decides which commit is deployed.

use skep_proto::v1::StackSource;

/// Whether the attempt with this number may still get a revision.
pub fn is_open(source: &StackSource, number: u64) -> bool {
    !source.is_paused && source.attempt().number == number && source.attempt().revision == 0
}
