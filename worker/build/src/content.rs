//! Computes the cache key of a step: a digest of values and file contents. Does not include times and locations of
//! files.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{FileType, OFlags, Stat, readlinkat};
use skep_image::{Digest, Digester};

use skep_patterns::Excluded;
use skep_tree::root::{self, Root};
use skep_tree::{Owner, attributes};

/// Collects the inputs of a step.
pub(crate) struct CacheKey(Digester);

impl CacheKey {
    /// `version`: must change when the meaning of the fields changes.
    pub(crate) fn new(version: &str) -> Self {
        let mut key = Self(Digester::default());
        key.add(version.as_bytes());
        key
    }

    /// Adds a value with its length.
    pub(crate) fn add(&mut self, value: &[u8]) {
        self.0.update((value.len() as u64).to_le_bytes());
        self.0.update(value);
    }

    pub(crate) fn add_all<T: AsRef<[u8]>>(&mut self, values: impl IntoIterator<Item = T>) {
        let mut count = 0_u64;
        for value in values {
            self.add(value.as_ref());
            count += 1;
        }
        self.0.update(count.to_le_bytes());
    }

    pub(crate) fn finish(self) -> Digest {
        self.0.finish()
    }

    /// Adds a file, or a directory with its content. `owner`: the owner of the copies, if it differs from the original.
    pub(crate) fn add_files(
        &mut self,
        root: &Root,
        path: &Path,
        excluded: &Excluded,
        owner: Option<Owner>,
    ) -> io::Result<()> {
        let place = root.open(path, OFlags::PATH).map_err(|error| root::at("read", path, error))?;
        let stat = rustix::fs::fstat(&place)?;
        let mut walk = Walk { key: self, excluded, owner, buffer: vec![0; 256 << 10] };
        if root::kind(&stat) == FileType::Directory {
            let directory = root.directory(path).map_err(|error| root::at("read", path, error))?;
            return walk.directory(directory.as_fd(), "", 0);
        }
        let file = root.open_file(path).map_err(|error| root::at("read", path, error))?;
        walk.header(&stat, "");
        walk.file(File::from(file))
    }
}

struct Walk<'a> {
    key: &'a mut CacheKey,
    excluded: &'a Excluded,
    owner: Option<Owner>,
    buffer: Vec<u8>,
}

impl Walk<'_> {
    fn directory(&mut self, directory: BorrowedFd<'_>, path: &str, depth: usize) -> io::Result<()> {
        for (name, path) in root::level(directory, path, depth)? {
            let Some(stat) = root::lookup(directory, &name)? else { continue };
            if self.excluded.leaves_out(&path, root::kind(&stat) == FileType::Directory) {
                continue;
            }
            self.key.add(name.as_bytes());
            self.header(&stat, &path);
            match root::kind(&stat) {
                FileType::Directory => {
                    let inner = root::open_entry(directory, &name, OFlags::RDONLY | OFlags::DIRECTORY)?;
                    self.directory(inner.as_fd(), &path, depth + 1)?;
                }
                FileType::RegularFile => {
                    self.file(File::from(root::open_entry(directory, &name, OFlags::RDONLY | OFlags::NONBLOCK)?))?;
                }
                FileType::Symlink => self.key.add(readlinkat(directory, &name, Vec::new())?.as_bytes()),
                _ => self.key.add(&stat.st_rdev.to_le_bytes()),
            }
        }
        Ok(())
    }

    fn header(&mut self, stat: &Stat, path: &str) {
        self.key.add(path.as_bytes());
        let owner = self.owner.unwrap_or(Owner { uid: stat.st_uid, gid: stat.st_gid });
        for number in [stat.st_mode, owner.uid, owner.gid] {
            self.key.0.update(number.to_le_bytes());
        }
    }

    fn file(&mut self, mut file: File) -> io::Result<()> {
        for (name, value) in attributes(file.as_fd())? {
            self.key.add(&name);
            self.key.add(&value);
        }
        let mut size = 0_u64;
        loop {
            skep_budget::checkpoint();
            match file.read(&mut self.buffer)? {
                0 => break,
                read => {
                    self.key.0.update(&self.buffer[..read]);
                    size += read as u64;
                }
            }
        }
        self.key.0.update(size.to_le_bytes());
        Ok(())
    }
}
