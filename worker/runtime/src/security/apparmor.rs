//! AppArmor: the profile of a container.
//!
//! `apparmor_parser` loads the default profile. The container's process applies the profile before it executes the
//! program (see `shim::security`).

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

/// Name of the default profile.
const DEFAULT: &str = "skep-default";
/// The option for a container without a profile.
const UNCONFINED: &str = "unconfined";
const ENABLED: &str = "/sys/module/apparmor/parameters/enabled";
const LOADED: &str = "/sys/kernel/security/apparmor/profiles";
const PARSER: &str = "apparmor_parser";

/// Denies mounts, signals to processes outside of containers, and writing to the host's files in /proc and /sys.
/// Everything else is allowed. A container's mounts already prevent most of this.
const PROFILE: &str = "profile skep-default flags=(attach_disconnected,mediate_deleted) {
  capability,
  file,
  network,
  umount,
  deny mount,
  signal (receive) peer=unconfined,
  signal (send, receive) peer=skep-default,
  ptrace (read, readby, trace, tracedby) peer=skep-default,
  deny /proc/sysrq-trigger rwklx,
  deny /proc/sys/{debug,dev,vm}/** wklx,
  deny /proc/sys/kernel/{core_pattern,hotplug,modprobe} wklx,
  deny /sys/{block,bus,class,dev,devices,hypervisor,module,power}/** wklx,
  deny /sys/{firmware,kernel/debug,kernel/security}/** rwklx,
}
";

/// Why a profile can't be applied.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel has no AppArmor, or it is disabled.
    #[error("AppArmor is not enabled on this node, so the profile {0:?} has no effect: remove the option")]
    Disabled(String),
}

/// Whether AppArmor is enabled in the kernel.
pub(crate) fn is_enabled() -> bool {
    std::fs::read_to_string(ENABLED).is_ok_and(|text| text.starts_with('Y'))
}

/// Loads the default profile if the kernel doesn't have it. Returns whether it is loaded.
pub(crate) fn load_default() -> bool {
    if !is_enabled() {
        return false;
    }
    let is_loaded = |text: String| text.lines().any(|line| line.split(' ').next() == Some(DEFAULT));
    if std::fs::read_to_string(LOADED).is_ok_and(is_loaded) {
        return true;
    }
    match load(Path::new(PARSER)) {
        Ok(()) => true,
        Err(error) => {
            tracing::warn!(%error, "containers run without an AppArmor profile: install the package apparmor");
            false
        }
    }
}

fn load(parser: &Path) -> std::io::Result<()> {
    let mut parser = Command::new(parser)
        .args(["--replace", "--skip-cache"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    if let Some(mut input) = parser.stdin.take() {
        input.write_all(PROFILE.as_bytes())?;
    }
    let status = parser.wait()?;
    if status.success() { Ok(()) } else { Err(std::io::Error::other(format!("{PARSER} ended with {status}"))) }
}

/// The profile of a container. `wanted`: the user's option; empty: the default profile. `default`: whether that is
/// loaded.
pub(crate) fn profile(
    wanted: &str,
    privileged: bool,
    enabled: bool,
    default: impl FnOnce() -> bool,
) -> Result<Option<String>, Error> {
    match wanted {
        UNCONFINED => Ok(None),
        "" => Ok((!privileged && default()).then(|| DEFAULT.to_owned())),
        name if enabled => Ok(Some(name.to_owned())),
        name => Err(Error::Disabled(name.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profiles_by_option() {
        for (wanted, privileged, enabled, expected) in [
            ("", false, true, Some(Some(DEFAULT))),
            ("", true, true, Some(None)),
            ("", false, false, Some(None)),
            (UNCONFINED, false, true, Some(None)),
            ("own", true, true, Some(Some("own"))),
            ("own", false, false, None),
        ] {
            let found = profile(wanted, privileged, enabled, || enabled).ok();
            assert_eq!(found.as_ref().map(Option::as_deref), expected, "{wanted:?} {privileged} {enabled}");
        }
    }
}
