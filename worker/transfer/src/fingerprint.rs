//! Decides whether a file is unchanged without reading it.
//!
//! The kernel sets a file's change time with each change, and no process can set it back. But equal times alone prove
//! nothing:
//!
//! - The clock of file systems has ticks of up to a second, so a second write in the same tick leaves the time as it
//!   is.
//! - `write` sets the time before it copies the data.
//! - A store into mapped memory sets the time only if the page was clean.
//!
//! So a pass first writes the dirty pages of the file system back, and trusts only times that are clearly older than
//! its own start. Such a file has no writable page and no write in progress, and its next change gets a later time. All
//! other files are read again by the next pass.

use std::fs::Metadata;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::time::{SystemTime, UNIX_EPOCH};

/// Seconds by which a trusted change time precedes the pass: more than the longest tick.
const MARGIN_SECONDS: i64 = 2;
/// File systems that protect clean pages of mappings, and set the times with this machine's clock: ext4, XFS, Btrfs and
/// F2FS. tmpfs, for example, never cleans a page.
const TRACKING: [u32; 4] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010];

/// The properties of a file of which at least one differs after any change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    inode: u64,
    size: u64,
    changed: (i64, i64),
}

impl Fingerprint {
    pub(crate) fn of(file: &Metadata) -> Self {
        Self { inode: file.ino(), size: file.size(), changed: (file.ctime(), file.ctime_nsec()) }
    }
}

/// The moment before which change times are trusted, in Unix seconds and nanoseconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Horizon(pub(crate) i64, pub(crate) i64);

impl Horizon {
    /// Trusts no time.
    pub(crate) const NONE: Self = Self(i64::MIN, 0);

    /// Prepares a pass over the file system of `top`.
    pub(crate) fn establish(top: impl AsFd) -> io::Result<Self> {
        // The type of the field depends on the architecture; the numbers have 32 bits.
        if !TRACKING.contains(&(rustix::fs::fstatfs(&top)?.f_type as u32)) {
            return Ok(Self::NONE);
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        rustix::fs::syncfs(top)?;
        Ok(Self(i64::try_from(now.as_secs()).unwrap_or(0) - MARGIN_SECONDS, 0))
    }

    /// The fingerprint of a file that is about to be read. `None`: a later change may leave it as it is.
    pub(crate) fn trusted(self, file: &Metadata) -> Option<Fingerprint> {
        ((file.ctime(), file.ctime_nsec()) < (self.0, self.1)).then(|| Fingerprint::of(file))
    }
}
