//! What the managers and the Git sync service of a stack's repository have to agree on.

/// The port on which the Git sync service receives webhooks.
pub const WEBHOOK_PORT: u16 = 8080;

/// The variable of the Git sync service that has the secret of its webhook. Without it, there is none.
pub const WEBHOOK_SECRET: &str = "SKEP_WEBHOOK_SECRET";

/// The name of the Git sync service. It belongs to no stack, so neither a commit nor a token can change it.
pub fn git_sync_name(stack: &str) -> String {
    format!("follow-{stack}")
}

/// The host name and path of the webhook of a stack.
pub fn webhook_address(host: &str, stack: &str) -> String {
    format!("{host}/{stack}")
}

/// The directory in which a Git sync service has the files of a commit.
pub const CHECKOUT_DIRECTORY: &str = "/tmp/repository";

/// Begins the line with which the log of a Git sync service starts an attempt.
pub const BUILD_LOG_START: &str = "Reading commit ";

/// The line with which that log ends an attempt that has got a revision.
pub fn build_log_end(commit: &str, revision: u64) -> String {
    format!("Commit {commit} is revision {revision}")
}
