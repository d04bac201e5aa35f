//! Measures a directory that containers write to.

use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use skep_proto::time::{NS_PER_SECOND, UnixTime};
use skep_tree::root::{self, Kind, Root};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::Volumes;
use crate::error::{Error, Result};

/// Deeper directories are not measured.
const MAX_DEPTH: usize = 256;
/// The most files with several names that a measurement remembers, in about 9 MB. Further ones count for each name.
const MAX_LINKED: usize = 400_000;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The content of a directory in numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ContentUsage {
    /// The size of all files in bytes, without their holes. A file with several names counts once.
    pub size: u64,
    /// The newest change of a file or directory in it.
    pub changed: UnixTime,
}

impl Volumes {
    /// Measures the content of a volume. This reads all its directories, and ends when the future is dropped.
    ///
    /// # Errors
    /// The volume does not exist, or its files can't be read.
    pub async fn usage(&self, name: &str) -> Result<ContentUsage> {
        let (this, name) = (self.clone(), name.to_owned());
        usage_of(&spawn_blocking(move || this.content_path(&name)).await??).await
    }
}

/// Measures a directory without following links.
pub(crate) async fn usage_of(directory: &Path) -> Result<ContentUsage> {
    let (directory, stop) = (directory.to_owned(), CancellationToken::new());
    let _cancel = stop.clone().drop_guard();
    let measure = move || -> io::Result<ContentUsage> {
        let top = Root::open_path(&directory)?.directory(Path::new("/"))?;
        let mut usage = ContentUsage { size: 0, changed: std::fs::metadata(&directory)?.modified()?.into() };
        add(&top, 0, &mut usage, &mut HashSet::new(), &stop)?;
        Ok(usage)
    };
    spawn_blocking(measure).await?.map_err(|error| Error::failed("failed to read the volume's files", &error))
}

/// `linked`: the device and inode of each file with several names that was counted.
fn add(
    directory: &OwnedFd,
    depth: usize,
    usage: &mut ContentUsage,
    linked: &mut HashSet<(u64, u64)>,
    stop: &CancellationToken,
) -> io::Result<()> {
    for name in root::unsorted_names(directory)? {
        let name = name?;
        if stop.is_cancelled() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        // The file may have been removed meanwhile.
        let Some(stat) = root::lookup(directory.as_fd(), &name)? else { continue };
        usage.changed = usage.changed.max(UnixTime::from_ns(stat.st_mtime.saturating_mul(NS_PER_SECOND)));
        match root::kind(&stat) {
            Kind::Directory if depth < MAX_DEPTH => {
                if let Ok(inner) = root::open_directory(directory.as_fd(), &name) {
                    add(&inner, depth + 1, usage, linked, stop)?;
                }
            }
            Kind::RegularFile if !linked.contains(&(stat.st_dev, stat.st_ino)) => {
                if stat.st_nlink > 1 && linked.len() < MAX_LINKED {
                    linked.insert((stat.st_dev, stat.st_ino));
                }
                let allocated = u64::try_from(stat.st_blocks).unwrap_or(0).saturating_mul(BLOCK_BYTES);
                usage.size = usage.size.saturating_add(u64::try_from(stat.st_size).unwrap_or(0).min(allocated));
            }
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn a_file_with_several_names_counts_once() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("inner")).unwrap();
        std::fs::write(dir.path().join("file"), "content").unwrap();
        std::fs::hard_link(dir.path().join("file"), dir.path().join("inner/again")).unwrap();
        assert_eq!(usage_of(dir.path()).await.unwrap().size, 7);
    }
}
