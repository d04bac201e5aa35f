//! What the managers and the follower of a stack's repository have to agree on.

/// The port on which the follower receives webhooks.
pub const WEBHOOK_PORT: u16 = 8080;

/// The variable of the follower that has the secret of its webhook. Without it, there is none.
pub const WEBHOOK_SECRET: &str = "SKEP_WEBHOOK_SECRET";

/// The name of the follower's service. It belongs to no stack, so neither a commit nor a token can change it.
pub fn follower_name(stack: &str) -> String {
    format!("follow-{stack}")
}

/// The host name and path of the webhook of a stack.
pub fn webhook_address(host: &str, stack: &str) -> String {
    format!("{host}/{stack}")
}
