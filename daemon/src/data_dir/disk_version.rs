//! The version of the files in the data directory. A binary that does not know it must not change them.

use std::path::{Path, PathBuf};

use skep_common::file::replace_durably;
use skep_proto::formats::{OLDEST_COMMIT, OLDEST_DISK};

use super::ENGINE_ID;

/// The file with the version. It is written before all other data.
const FILE: &str = "disk-version";

/// Why the data directory can't be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// A later version has written the directory.
    #[error(
        "{dir} was written by a newer version of Skep (disk version {found}, and this binary knows {known}); start that \
         version again"
    )]
    Newer { dir: PathBuf, found: u32, known: u32 },
    /// The directory has data of a version that is not read any more, or data without a version.
    #[error(
        "{dir} was not changed: its data is older than disk version {OLDEST_DISK}, which this version of Skep needs; \
         upgrade all nodes to Skep of commit {OLDEST_COMMIT} first, then back up the swarm and restore it with this \
         version. Or use an empty data directory"
    )]
    Older { dir: PathBuf },
    /// The file contains no number.
    #[error(
        "the format version file {path} is damaged; replace its content with the number {OLDEST_DISK}, then start the \
         newest version of Skep that this node has run"
    )]
    Damaged { path: PathBuf },
    /// The file can't be read or written.
    #[error("failed to read or write {path}")]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// Checks and updates the version of a data directory. `known`: the version of this binary.
pub(crate) fn check(dir: &Path, known: u32) -> Result<(), Error> {
    let path = dir.join(FILE);
    let io = |source| Error::Io { path: path.clone(), source };
    let write = || replace_durably(&path, format!("{known}\n").as_bytes()).map_err(io);
    let found = match std::fs::read(&path) {
        Ok(text) => String::from_utf8_lossy(&text).trim().parse().map_err(|_| Error::Damaged { path: path.clone() })?,
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(io(error)),
        Err(_) if dir.join(ENGINE_ID).exists() => 0,
        Err(_) => return write(),
    };
    if found < OLDEST_DISK {
        return Err(Error::Older { dir: dir.to_owned() });
    }
    if found > known {
        return Err(Error::Newer { dir: dir.to_owned(), found, known });
    }
    if found < known { write() } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_data_is_refused_and_not_changed() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        std::fs::write(dir.path().join(ENGINE_ID), "id")?;
        assert!(matches!(check(dir.path(), 2), Err(Error::Older { .. })));
        assert_eq!(std::fs::read_dir(dir.path())?.count(), 1);
        std::fs::write(dir.path().join(FILE), "1")?;
        assert!(matches!(check(dir.path(), 2), Err(Error::Older { .. })));
        assert_eq!(std::fs::read(dir.path().join(FILE))?, b"1");
        Ok(())
    }

    #[test]
    fn an_older_binary_does_not_use_a_newer_directory() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        for (known, is_accepted) in [(2, true), (3, true), (3, true), (2, false), (4, true)] {
            assert_eq!(check(dir.path(), known).is_ok(), is_accepted, "{known}");
        }
        std::fs::write(dir.path().join(FILE), "")?;
        assert!(matches!(check(dir.path(), 3), Err(Error::Damaged { .. })));
        Ok(())
    }
}
