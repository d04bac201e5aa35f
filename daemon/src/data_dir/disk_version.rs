//! The version of the files in the data directory. A program that does not know it must not change them.

use std::path::{Path, PathBuf};

use skep_common::file::replace_durably;

use super::ENGINE_ID;

/// The file with the version. It is written before all other data.
const FILE: &str = "disk-version";

/// Why the data directory can't be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// A later program has written the directory.
    #[error(
        "{dir} was written by a newer version of Skep (disk version {found}, and this program knows {known}); start that \
         version again"
    )]
    Newer { dir: PathBuf, found: u32, known: u32 },
    /// The directory has data, but no version.
    #[error(
        "{dir} has no file disk-version, so its data is too old for this program, and was not changed; run Skep of \
         commit 17684ca1 on all nodes first, or use an empty data directory"
    )]
    Older { dir: PathBuf },
    /// The file contains no number.
    #[error("{path} is damaged; write 1 into it, and start the newest version of Skep that has run on this node")]
    Damaged { path: PathBuf },
    /// The file can't be read or written.
    #[error("{path} can't be used")]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// Checks and updates the version of a data directory. `known`: the version of this program.
pub(crate) fn check(dir: &Path, known: u32) -> Result<(), Error> {
    let path = dir.join(FILE);
    let io = |source| Error::Io { path: path.clone(), source };
    let found = match std::fs::read(&path) {
        Ok(text) => String::from_utf8_lossy(&text).trim().parse().map_err(|_| Error::Damaged { path: path.clone() })?,
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(io(error)),
        Err(_) if dir.join(ENGINE_ID).exists() => return Err(Error::Older { dir: dir.to_owned() }),
        Err(_) => 0,
    };
    if found > known {
        return Err(Error::Newer { dir: dir.to_owned(), found, known });
    }
    if found < known {
        replace_durably(&path, format!("{known}\n").as_bytes()).map_err(io)?;
    }
    Ok(())
}

/// Lets the earlier program start again after its Raft log was refused. Versions 1 and 2 differ only in that log, which
/// can't be read before [`check`]: its key may be locked.
pub(crate) fn reset_to_first(dir: &Path) -> Result<(), Error> {
    let path = dir.join(FILE);
    replace_durably(&path, b"1\n").map_err(|source| Error::Io { path, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_without_a_version_is_refused_and_not_changed() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        std::fs::write(dir.path().join(ENGINE_ID), "id")?;
        assert!(matches!(check(dir.path(), 2), Err(Error::Older { .. })));
        assert_eq!(std::fs::read_dir(dir.path())?.count(), 1);
        std::fs::write(dir.path().join(FILE), "1")?;
        Ok(check(dir.path(), 2)?)
    }

    #[test]
    fn an_older_program_does_not_use_a_newer_directory() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        for (known, is_accepted) in [(1, true), (2, true), (2, true), (1, false), (3, true)] {
            assert_eq!(check(dir.path(), known).is_ok(), is_accepted, "{known}");
        }
        reset_to_first(dir.path())?;
        check(dir.path(), 1)?;
        std::fs::write(dir.path().join(FILE), "")?;
        assert!(matches!(check(dir.path(), 3), Err(Error::Damaged { .. })));
        Ok(())
    }
}
