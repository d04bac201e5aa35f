//! Lets systemd restart a daemon that hangs. Until then, its node would route requests to tasks that no longer exist.

use std::time::Duration;

use sd_notify::NotifyState;

/// Long enough for a machine that is short of memory or CPU time, where a restart would not help.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(1);
/// A few notifications may be late.
const NOTIFICATIONS_PER_TIMEOUT: u32 = 4;

/// Enables systemd's watchdog, and notifies it for as long as the daemon runs its Tokio tasks. See sd_notify(3).
///
/// The daemon sets the timeout, unless the unit has `WatchdogSec=`. With that line in our unit, systemd would keep
/// killing an earlier binary after a rollback, because that sends no notifications.
pub(crate) async fn notify_systemd() {
    let timeout = sd_notify::watchdog_enabled().unwrap_or(DEFAULT_TIMEOUT);
    let enable = format!("WATCHDOG_USEC={}", timeout.as_micros());
    if let Err(error) = sd_notify::notify(&[NotifyState::Custom(&enable)]) {
        tracing::warn!(%error, "systemd's watchdog can't be enabled");
    }
    loop {
        drop(sd_notify::notify(&[NotifyState::Watchdog]));
        tokio::time::sleep(timeout / NOTIFICATIONS_PER_TIMEOUT).await;
    }
}
