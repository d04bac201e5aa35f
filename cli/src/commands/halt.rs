//! `skep halt`.

use anyhow::Result;

use crate::binary::Binary;
use crate::flags::daemon::DaemonFlags;
use crate::ui::output::line;

/// Ends what a stopped daemon has left on the machine.
pub(crate) fn run(binary: &dyn Binary, flags: DaemonFlags) -> Result<()> {
    match binary.halt(flags)? {
        0 => Ok(()),
        containers => line(format!("{containers} containers ended")),
    }
}
