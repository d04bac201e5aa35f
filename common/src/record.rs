//! Small files with a checksum, for data that has to survive a crash.
//!
//! The first line of a record has the format and a checksum of the content, so that empty, truncated or overwritten
//! files are detected. Important records have a copy in another file. Files of earlier versions have no such line: only
//! the caller can validate their content.

use std::error::Error;
use std::hash::Hasher as _;
use std::io;
use std::path::Path;

use serde::de::DeserializeOwned;

use crate::file::{replace, replace_durably};

const MARK: &[u8] = b"skep-record-1 ";
/// Hexadecimal digits of the checksum.
const SUM: usize = 16;
/// Maximum size of a record in bytes. Records are much smaller.
const MAX_SIZE: u64 = 64 << 20;

/// A record that was read.
#[derive(Debug)]
pub struct Found<T> {
    /// The content.
    pub value: T,
    /// Why the record was damaged, if the content comes from the copy. The record was replaced by it.
    pub damage: Option<io::Error>,
}

/// Why the first line of a record does not fit its content.
#[derive(Debug, thiserror::Error)]
enum Damage {
    #[error("it is empty")]
    Empty,
    #[error("the file is truncated")]
    Truncated,
    #[error("the file's checksum does not match")]
    Checksum,
}

fn checksum(content: &[u8]) -> String {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(content);
    format!("{:0SUM$x}", hasher.finish())
}

/// Encodes a record.
pub fn encode(content: &[u8]) -> Vec<u8> {
    [MARK, checksum(content).as_bytes(), b"\n", content].concat()
}

fn decode(stored: &[u8]) -> Result<&[u8], Damage> {
    let Some(rest) = stored.strip_prefix(MARK) else {
        return match (stored, MARK.starts_with(stored)) {
            ([], _) => Err(Damage::Empty),
            (_, true) => Err(Damage::Truncated),
            // Disk version 1 may have inherited such records. As damaged ones, they would be removed.
            (earlier, false) => Ok(earlier),
        };
    };
    let parts = rest.split_at_checked(SUM).and_then(|(sum, rest)| Some((sum, rest.strip_prefix(b"\n")?)));
    let (sum, content) = parts.ok_or(Damage::Truncated)?;
    if sum == checksum(content).as_bytes() { Ok(content) } else { Err(Damage::Checksum) }
}

/// Replaces a record. After a power failure, the file may have the old content or be damaged.
///
/// # Errors
/// An error of the file system. The old record remains.
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    replace(path, &encode(content))
}

/// Like [`write()`], but the record is on disk when the function returns. `copy`: path of the copy, which may be older
/// after a power failure.
///
/// # Errors
/// See [`write()`].
pub fn write_durably(path: &Path, copy: Option<&Path>, content: &[u8]) -> io::Result<()> {
    let stored = encode(content);
    replace_durably(path, &stored)?;
    copy.map_or(Ok(()), |copy| replace(copy, &stored))
}

/// Parses the content of a record as JSON, for [`read`] and [`read_either`].
pub fn json<T: DeserializeOwned>(content: &[u8]) -> serde_json::Result<T> {
    serde_json::from_slice(content)
}

/// Reads a record. `None`: the file does not exist. `parse` returns an error for invalid content.
///
/// # Errors
/// `InvalidData` if the record is damaged, or an error of the file system.
pub fn read<T, E: Into<Box<dyn Error + Send + Sync>>>(
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, E>,
) -> io::Result<Option<T>> {
    let mut stored = Vec::new();
    match std::fs::File::open(path) {
        Ok(file) => io::Read::read_to_end(&mut io::Read::take(file, MAX_SIZE), &mut stored)?,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    let content = decode(&stored).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?;
    parse(content).map(Some).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
}

/// Like [`read`]. If the record is damaged, it is replaced by its copy.
///
/// # Errors
/// See [`read`], if the copy is damaged as well.
pub fn read_either<T, E: Into<Box<dyn Error + Send + Sync>>>(
    path: &Path,
    copy: &Path,
    parse: impl Fn(&[u8]) -> Result<T, E>,
) -> io::Result<Option<Found<T>>> {
    let damage = match read(path, &parse) {
        Ok(value) => return Ok(value.map(|value| Found { value, damage: None })),
        Err(damage) => damage,
    };
    let kept = read(copy, |content| parse(content).map(|value| (value, content.to_vec())));
    let Ok(Some((value, content))) = kept else { return Err(damage) };
    write_durably(path, None, &content)?;
    Ok(Some(Found { value, damage: Some(damage) }))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn text(content: &[u8]) -> Result<String, String> {
        let text = String::from_utf8(content.to_vec()).map_err(|error| error.to_string())?;
        let is_sentence =
            text.ends_with('.') && !text.contains(|character: char| character == '-' || character.is_ascii_digit());
        if is_sentence { Ok(text) } else { Err("it is no sentence".to_owned()) }
    }

    #[test]
    fn a_damaged_record_is_never_taken_for_one() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (path, copy) = (dir.path().join("record"), dir.path().join("copy"));
        assert!(read(&path, text)?.is_none() && read_either(&path, &copy, text)?.is_none());
        write_durably(&path, Some(&copy), b"all of it.")?;
        let whole = fs::read(&path)?;
        let mut damaged: Vec<Vec<u8>> = (0..whole.len()).map(|end| whole[..end].to_vec()).collect();
        damaged.extend((0..whole.len()).map(|at| {
            let mut flipped = whole.clone();
            flipped[at] ^= 0x40;
            flipped
        }));
        damaged.extend([vec![0; whole.len()], vec![0xff; 9], [whole.as_slice(), b"more."].concat()]);
        for stored in damaged {
            fs::write(&path, &stored)?;
            let error = read(&path, text).err().map(|error| error.kind());
            assert_eq!(error, Some(io::ErrorKind::InvalidData), "{}", String::from_utf8_lossy(&stored));
            let found = read_either(&path, &copy, text)?.map(|found| (found.value, found.damage.is_some()));
            assert_eq!(found, Some(("all of it.".to_owned(), true)));
            assert_eq!(fs::read(&path)?, whole, "the record was not repaired");
        }
        fs::write(&path, "")?;
        fs::write(&copy, &whole[..9])?;
        assert!(read_either(&path, &copy, text).is_err());
        Ok(())
    }

    #[test]
    fn records_of_earlier_versions_are_read() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("record");
        fs::write(&path, "earlier.")?;
        assert_eq!(read(&path, text)?.as_deref(), Some("earlier."));
        Ok(())
    }
}
