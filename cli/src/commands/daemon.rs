//! `skep daemon` and `skep halt`.

use std::process::ExitCode;

use anyhow::Result;
use skep_daemon::{Ended, RESTART_STATUS};

use crate::flags::daemon::DaemonFlags;
use crate::ui::output::line;

/// Runs the daemon until a signal stops it, or until its binary was replaced.
pub(crate) fn run(flags: DaemonFlags) -> Result<ExitCode> {
    Ok(match skep_daemon::run(flags.into())? {
        Ended::Stopped => ExitCode::SUCCESS,
        Ended::Replaced => ExitCode::from(RESTART_STATUS),
    })
}

/// Ends what a stopped daemon has left on the machine.
pub(crate) fn halt(flags: DaemonFlags) -> Result<()> {
    match skep_daemon::halt::run(&flags.into())? {
        0 => Ok(()),
        containers => line(format!("{containers} containers ended")),
    }
}
