//! Lets a manager end a computation whose client has left or has used up its budget. A result that is returned never
//! depends on this.

use std::sync::OnceLock;

static HOOK: OnceLock<fn()> = OnceLock::new();

/// Sets the function that validation and access checks call between pieces of work. It may unwind.
pub fn set_hook(hook: fn()) {
    HOOK.get_or_init(|| hook);
}

/// Runs the hook, which may end the computation. Long loops call this.
pub fn checkpoint() {
    if let Some(hook) = HOOK.get() {
        hook();
    }
}
