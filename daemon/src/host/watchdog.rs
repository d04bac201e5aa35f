//! Lets systemd restart a daemon that hangs. Until then, its node would route requests to tasks that no longer exist.
//!
//! The unit sets [`TIMEOUT_VARIABLE`] instead of `WatchdogSec=`, because `skep upgrade` replaces only the binary. With
//! that setting, systemd would keep killing an earlier binary, which sends no notifications.

use std::time::Duration;

use sd_notify::NotifyState;

/// The timeout in seconds. Without it, or with 0, there is no watchdog.
const TIMEOUT_VARIABLE: &str = "SKEP_WATCHDOG_SEC";
/// A few notifications may be late.
const NOTIFICATIONS_PER_TIMEOUT: u32 = 4;

/// Notifies systemd's watchdog for as long as the daemon runs its Tokio tasks. See sd_notify(3).
///
/// `restart_locks` says whether this is a manager with autolock. The watchdog is off then: a pause of all virtual
/// machines would leave the swarm locked.
pub(crate) async fn notify_systemd(restart_locks: impl Fn() -> bool) {
    let Some(timeout) = timeout() else { return };
    loop {
        let microseconds = if restart_locks() { 0 } else { timeout.as_micros() };
        let setting = format!("WATCHDOG_USEC={microseconds}");
        if let Err(error) = sd_notify::notify(&[NotifyState::Custom(&setting), NotifyState::Watchdog]) {
            tracing::warn!(%error, "failed to notify systemd's watchdog");
        }
        tokio::time::sleep(timeout / NOTIFICATIONS_PER_TIMEOUT).await;
    }
}

fn timeout() -> Option<Duration> {
    let text = std::env::var(TIMEOUT_VARIABLE).ok()?;
    let Ok(seconds) = text.parse::<u32>() else {
        tracing::warn!(value = text, "the watchdog is off: {TIMEOUT_VARIABLE} is not a number of seconds");
        return None;
    };
    (seconds > 0).then(|| Duration::from_secs(seconds.into()))
}
