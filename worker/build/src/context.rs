//! Prepares a received build context: reads the Dockerfile, and removes the files in `.dockerignore`.

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{FileType, OFlags};

use crate::dockerfile::MAX_BYTES;
use skep_patterns::Excluded;
use skep_tree::root::{self, Root, clean};

/// Reads a small text file of a context. `None` if it does not exist.
///
/// # Errors
/// The file can't be read, or is not UTF-8.
pub fn read(directory: &Path, name: &str) -> io::Result<Option<String>> {
    let root = Root::open_path(directory)?;
    let file = root.read(Path::new(&clean(name)), MAX_BYTES as u64)?;
    file.map(String::from_utf8).transpose().map_err(|_| io::Error::other(format!("{name} is not UTF-8 text")))
}

/// Reads the Dockerfile of a context, and removes the files in its `.dockerignore` from the context.
///
/// # Errors
/// The Dockerfile does not exist, or a file can't be read.
pub fn prepare(directory: &Path, dockerfile: &str) -> io::Result<String> {
    let missing =
        || io::Error::new(io::ErrorKind::NotFound, format!("Cannot locate specified Dockerfile: {dockerfile}"));
    let file = read(directory, dockerfile)?.ok_or_else(missing)?;
    let own = read(directory, &format!("{dockerfile}.dockerignore"))?;
    let ignore = if own.is_some() { own } else { read(directory, ".dockerignore")? };
    if let Some(ignore) = ignore {
        let excluded = Excluded::parse(&ignore).map_err(|why| io::Error::other(format!(".dockerignore: {why}")))?;
        if !excluded.is_empty() {
            let directory = fs::File::open(directory)?;
            exclude(directory.as_fd(), "", &excluded, 0)?;
        }
    }
    Ok(file)
}

fn exclude(directory: std::os::fd::BorrowedFd<'_>, path: &str, excluded: &Excluded, depth: usize) -> io::Result<()> {
    for (name, inner) in root::level(directory, path, depth)? {
        let Some(stat) = root::lookup(directory, &name)? else { continue };
        let is_directory = root::kind(&stat) == FileType::Directory;
        if excluded.leaves_out(&inner, is_directory) {
            skep_tree::remove_at(directory, name.as_bytes())?;
        } else if is_directory {
            let entries = root::open_entry(directory, &name, OFlags::RDONLY | OFlags::DIRECTORY)?;
            exclude(entries.as_fd(), &inner, excluded, depth + 1)?;
            if excluded.contains(&inner) && root::names(&entries)?.is_empty() {
                skep_tree::remove_at(directory, name.as_bytes())?;
            }
        }
    }
    Ok(())
}
