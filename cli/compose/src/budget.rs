//! Limits the memory and time that a project can take. Aliases, variables, port ranges, `include`, `extends` and
//! `env_file` all repeat data, so a small file can stand for gigabytes.

use std::cell::Cell;

use crate::error::Problem;

/// The limit in bytes. A project of 100 services needs about 5 MiB.
const MAX_BYTES: usize = 64 << 20;
/// What each file costs in addition to its content. This limits the number of files.
const FILE_BYTES: usize = 8 << 10;

/// The bytes that a project has used.
#[derive(Debug, Default)]
pub(crate) struct Budget(Cell<usize>);

impl Budget {
    /// Adds bytes to the total, and fails if that exceeds the limit.
    pub(crate) fn spend(&self, bytes: usize) -> Result<(), Problem> {
        self.0.set(self.0.get().saturating_add(bytes));
        if self.0.get() <= MAX_BYTES { Ok(()) } else { Err(Problem::TooLarge(MAX_BYTES >> 20)) }
    }

    /// Counts a file that was read.
    pub(crate) fn spend_file(&self, content: &[u8]) -> Result<(), Problem> {
        self.spend(FILE_BYTES + content.len())
    }
}
