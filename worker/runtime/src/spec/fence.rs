//! The deadline of a container. The daemon writes it, and the shim enforces it.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Limits the life of a container. Moments are those of [`Fence::now`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// Files in memory with deadlines. The earliest counts, and a missing file has none.
    pub files: Vec<PathBuf>,
    /// The timer is never set further ahead. So a new deadline that is this far away holds even if nothing reads it.
    pub horizon: Duration,
}

impl Fence {
    /// The time since the boot, including the time in which the machine was suspended.
    pub fn now() -> Duration {
        Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
    }

    /// Sets the deadline in a file.
    ///
    /// # Errors
    /// It can't be written.
    pub fn write(file: &Path, deadline: Duration) -> io::Result<()> {
        skep_common::file::replace(file, &u64::try_from(deadline.as_nanos()).unwrap_or(u64::MAX).to_le_bytes())
    }

    /// The deadline in a file. `None`: the file is missing.
    ///
    /// # Errors
    /// It can't be read.
    pub fn read(file: &Path) -> io::Result<Option<Duration>> {
        let mut bytes = [0; 8];
        match fs::File::open(file).and_then(|mut file| file.read_exact(&mut bytes)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(|()| Some(Duration::from_nanos(u64::from_le_bytes(bytes)))),
        }
    }
}
