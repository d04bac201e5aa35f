//! The confirmation before a migration or its reversal changes the machine.

use anyhow::{Result, ensure};

use crate::ui::prompt;

/// Asks the user. A refusal is an error, so that a script does not continue as if the command had succeeded.
pub(super) fn require(warning: &str) -> Result<()> {
    ensure!(prompt::confirmed(warning)?, "nothing was changed; in a script, confirm with --yes");
    Ok(())
}
