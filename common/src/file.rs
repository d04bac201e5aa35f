//! Replaces files atomically: readers see the old content or the new one, also after a crash.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Suffix of temporary files. After a crash, such files can be removed.
pub const UNFINISHED: &str = ".new";

/// Replaces a file, readable by its owner only. A power failure may bring the old content back.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    write(path, content, false)
}

/// As [`replace`]; the new content is on disk when this returns.
pub fn replace_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    write(path, content, true)?;
    sync_parent(path)
}

/// Removes a file. It does not come back after a power failure. A missing file is no error.
pub fn remove_durably(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_parent(path)),
    }
}

/// Writes the names in the directory of `path` to the disk.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), sync_directory)
}

/// Writes the names in a directory to the disk. Windows has no call for that.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    if cfg!(windows) { Ok(()) } else { File::open(directory)?.sync_all() }
}

fn write(path: &Path, content: &[u8], sync: bool) -> io::Result<()> {
    // Two processes, or two threads of one, may replace the same file.
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(format!(".{}-{}{UNFINISHED}", std::process::id(), NUMBER.fetch_add(1, Ordering::Relaxed)));
    let temporary = PathBuf::from(temporary);
    let written = (|| {
        let mut options = OpenOptions::new();
        // On Windows, a file inherits the rights of its directory.
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let mut file = options.write(true).create(true).truncate(true).open(&temporary)?;
        file.write_all(content)?;
        if sync {
            file.sync_all()?;
        }
        fs::rename(&temporary, path)
    })();
    if written.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_and_no_temporary_file_stays() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("a");
        replace(&path, b"old content")?;
        replace_durably(&path, b"new")?;
        assert_eq!(fs::read(&path)?, b"new");
        fs::create_dir(dir.path().join("d"))?;
        assert!(replace(&dir.path().join("d"), b"x").is_err());
        assert_eq!(fs::read_dir(dir.path())?.count(), 2);
        Ok(())
    }
}
