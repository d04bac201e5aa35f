//! What the commands need from the binary that contains them.

#[cfg(target_os = "linux")]
use std::process::ExitCode;

#[cfg(target_os = "linux")]
use anyhow::Result;
use skep_model::binary::BinaryVersion;
#[cfg(target_os = "linux")]
use {crate::flags::daemon::DaemonFlags, skep_api::backends::Refused, skep_model::import::ImportRequest};

/// The work that needs the daemon's code. `cli/main/` implements it, so that a change of the daemon or the planner
/// does not rebuild this crate. On macOS and Windows, the binary has no daemon.
pub trait Binary {
    /// The version of the binary, and of the formats that its daemon knows.
    fn version(&self) -> BinaryVersion;

    /// Runs the daemon until a signal stops it, or until its binary was replaced.
    #[cfg(target_os = "linux")]
    fn run_daemon(&self, flags: DaemonFlags) -> Result<ExitCode>;

    /// Ends what a stopped daemon has left on the machine. Returns how many containers it ended.
    #[cfg(target_os = "linux")]
    fn halt(&self, flags: DaemonFlags) -> Result<usize>;

    /// Checks whether a daemon with these flags can work on this machine.
    #[cfg(target_os = "linux")]
    fn examine_machine(&self, flags: DaemonFlags) -> Result<Vec<skep_doctor::Finding>>;

    /// The objects of an import that a manager would refuse. No daemon has to run.
    #[cfg(target_os = "linux")]
    fn review_import(&self, request: &ImportRequest) -> Result<Vec<Refused>>;
}
