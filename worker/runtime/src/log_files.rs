//! The files of a container's log, for the shim that writes them and for their readers.
//!
//! Files are numbered (`0000000001.log`), so that a reader can find the next one. A file starts in the directory of its
//! container. That of a task then moves to the [kept logs](crate::KeptLogs), and is compressed there. Readers look in
//! these places in the same order, so they find a file that moves meanwhile.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

/// What the name of a compressed file has in addition.
pub(crate) const COMPRESSED: &str = ".zst";

/// Name of a log file that is not compressed.
pub(crate) fn file_name(number: u64) -> String {
    format!("{number:010}.log")
}

/// The numbers of the log files in a directory, ascending. None if the directory does not exist.
pub(crate) fn numbers(directory: &Path) -> io::Result<Vec<u64>> {
    let mut out = Vec::new();
    for entry in existing(fs::read_dir(directory))?.into_iter().flatten() {
        let name = entry?.file_name();
        let number = |name: &str| name.trim_end_matches(COMPRESSED).strip_suffix(".log")?.parse::<u64>().ok();
        out.extend(name.to_str().and_then(number));
    }
    out.sort_unstable();
    out.dedup();
    Ok(out)
}

/// Maps "not found" to `None`.
pub(crate) fn existing<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Moves a file that gets no further line to the directory `kept`. An empty file stays.
pub(crate) fn keep(directory: &Path, number: u64, kept: &Path) -> io::Result<()> {
    let path = directory.join(file_name(number));
    if fs::metadata(&path)?.len() == 0 {
        return Ok(());
    }
    fs::create_dir_all(kept)?;
    fs::rename(path, kept.join(file_name(number)))
}

/// The directories of one log.
#[derive(Clone)]
pub(crate) struct LogFiles {
    /// The container's log directory.
    pub(crate) current: PathBuf,
    pub(crate) kept: Option<PathBuf>,
}

/// An open file of a log.
pub(crate) struct LogFile {
    pub(crate) file: File,
    pub(crate) is_compressed: bool,
}

impl LogFiles {
    /// The numbers of all files, ascending.
    pub(crate) fn numbers(&self) -> io::Result<Vec<u64>> {
        let mut all = numbers(&self.current)?;
        if let Some(kept) = &self.kept {
            all.extend(numbers(kept)?);
            all.sort_unstable();
            all.dedup();
        }
        Ok(all)
    }

    /// `None`: the file was removed, or does not exist yet.
    pub(crate) fn open(&self, number: u64) -> io::Result<Option<LogFile>> {
        let name = file_name(number);
        let kept = self.kept.iter().flat_map(|kept| [(kept, ""), (kept, COMPRESSED)]);
        for (directory, suffix) in [(&self.current, "")].into_iter().chain(kept) {
            if let Some(file) = existing(File::open(directory.join(name.clone() + suffix)))? {
                return Ok(Some(LogFile { file, is_compressed: !suffix.is_empty() }));
            }
        }
        Ok(None)
    }

    /// The number of the next file that exists.
    pub(crate) fn after(&self, number: u64) -> io::Result<Option<u64>> {
        // A follower asks after each write, and a list of the kept files may be long.
        if self.open(number + 1)?.is_some() {
            return Ok(Some(number + 1));
        }
        if self.current.join(file_name(number)).exists() {
            return Ok(None);
        }
        Ok(self.numbers()?.into_iter().find(|later| *later > number))
    }
}

impl LogFile {
    /// The records of the file.
    pub(crate) fn records(self) -> io::Result<Box<dyn BufRead + Send + Sync>> {
        Ok(match self.is_compressed {
            true => Box::new(BufReader::new(zstd::Decoder::new(self.file)?)),
            false => Box::new(BufReader::new(self.file)),
        })
    }
}
