//! Copies the members of an archive to a staging directory. The files there have numbers as names, so names in the
//! archive are never used as paths.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use rustix::fs::{Dir, Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

use crate::codec::{Metered, decompress};
use crate::error::{Error, Result, io_at};
use crate::limits::{LimitedCount, Limits};
use crate::manifest;
use crate::store::blob::{self, Staged};
use crate::store::staging::Staging;
use crate::tarstream::{self, EntryKind, TarReader};

use super::shorten;

/// Maximum number of links to follow between members.
const MAX_LINKS: usize = 8;
const NAME_MAX: usize = 4096;

pub(super) struct Bundle {
    files: HashMap<String, Staged>,
    links: HashMap<String, String>,
}

impl Bundle {
    pub(super) fn from_tar(archive: impl Read, staging: &mut Staging, limits: &Limits) -> Result<Self> {
        let mut bytes = LimitedCount::new("bytes of the archive", limits.archive_bytes);
        let mut members = LimitedCount::new("members of the archive", limits.members);
        let stream = decompress(archive).map_err(Error::reading)?;
        let stream = Metered { inner: stream, budget: &mut bytes };
        let options = tarstream::Options { header_bytes: limits.header_bytes, require_end: true };
        let mut reader = TarReader::new(stream, options);
        let mut bundle = Self { files: HashMap::new(), links: HashMap::new() };
        while let Some(entry) = reader.next_entry().map_err(Error::archive)? {
            members.spend(1)?;
            let name = member_name(&entry.path, "")?;
            match entry.kind {
                EntryKind::Directory => continue,
                EntryKind::File => {
                    let staged = blob::stage(&mut reader, staging.fresh())?;
                    bundle.insert(name, staged)?;
                }
                EntryKind::Symlink | EntryKind::Hardlink => {
                    let base = if entry.kind == EntryKind::Symlink {
                        name.rsplit_once('/').map_or("", |(dir, _)| dir)
                    } else {
                        ""
                    };
                    let target = member_name(&entry.link, base)?;
                    bundle.links.insert(name, target);
                }
                EntryKind::CharDevice | EntryKind::BlockDevice | EntryKind::Fifo => {
                    return Err(Error::Invalid(format!("the archive's member {:?} is a device", shorten(&name))));
                }
            }
        }
        // Read the rest, so that the checksum of a compressed archive is verified.
        reader.drain().map_err(Error::archive)?;
        Ok(bundle)
    }

    pub(super) fn from_dir(layout: &Path, staging: &mut Staging, limits: &Limits) -> Result<Self> {
        let mut bytes = LimitedCount::new("bytes of the layout", limits.archive_bytes);
        let mut members = LimitedCount::new("members of the layout", limits.members);
        let root = File::open(layout).map_err(io_at("open", layout))?;
        let open = |name: &str, flags: OFlags| {
            let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
            openat2(&root, name, flags | OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK, Mode::empty(), resolve)
        };
        let mut names = vec![manifest::LAYOUT_FILE.to_owned(), manifest::INDEX_FILE.to_owned()];
        let blobs = "blobs/sha256";
        let dir = open(blobs, OFlags::DIRECTORY).map_err(|error| io_at("open", &layout.join(blobs))(error.into()))?;
        for entry in Dir::new(dir).map_err(|error| io_at("read", &layout.join(blobs))(error.into()))? {
            let entry = entry.map_err(|error| io_at("read", &layout.join(blobs))(error.into()))?;
            members.spend(1)?;
            match entry.file_name().to_str() {
                Ok(name) if name != "." && name != ".." => names.push(format!("{blobs}/{name}")),
                _ => {}
            }
        }
        let mut bundle = Self { files: HashMap::new(), links: HashMap::new() };
        for name in names {
            match open(&name, OFlags::empty()) {
                Ok(file) => {
                    let file = File::from(file);
                    if !file.metadata().map_err(io_at("read", &layout.join(&name)))?.is_file() {
                        return Err(Error::Invalid(format!("{name:?} in the OCI image layout is not a regular file")));
                    }
                    let staged = blob::stage(Metered { inner: file, budget: &mut bytes }, staging.fresh())?;
                    bundle.insert(name, staged)?;
                }
                Err(Errno::NOENT) => {}
                Err(error) => return Err(io_at("open", &layout.join(&name))(error.into())),
            }
        }
        Ok(bundle)
    }

    /// Adds a member. Fails if the name exists.
    fn insert(&mut self, name: String, staged: Staged) -> Result<()> {
        match self.files.insert(name.clone(), staged) {
            None => Ok(()),
            Some(_) => Err(Error::Invalid(format!("the archive has {:?} twice", shorten(&name)))),
        }
    }

    /// Finds a member by name. Follows links.
    pub(super) fn get(&self, name: &str) -> Option<&Staged> {
        let mut name = name;
        for _ in 0..MAX_LINKS {
            match self.links.get(name) {
                Some(target) => name = target,
                None => break,
            }
        }
        self.files.get(name)
    }

    pub(super) fn require(&self, name: &str) -> Result<&Staged> {
        self.get(name).ok_or_else(|| {
            let name = shorten(name);
            Error::Invalid(format!("the archive lacks {name:?}, which it refers to; was it cut off?"))
        })
    }
}

/// Normalises a name. `..` is allowed if the result is inside of the archive, because older versions of `docker save`
/// link equal layers in this way.
fn member_name(raw: &[u8], base: &str) -> Result<String> {
    let bad = || {
        Error::Invalid(format!(
            "the archive's member name {:?} is not acceptable",
            shorten(&String::from_utf8_lossy(raw))
        ))
    };
    let text = std::str::from_utf8(raw).ok().filter(|text| text.len() <= NAME_MAX).ok_or_else(bad)?;
    let mut parts: Vec<&str> = if text.starts_with('/') { Vec::new() } else { base.split('/').collect() };
    for part in text.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.retain(|part| !part.is_empty());
                parts.pop().ok_or_else(bad)?;
            }
            _ => parts.push(part),
        }
    }
    parts.retain(|part| !part.is_empty());
    Ok(parts.join("/"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn names_stay_in_the_archive() {
        let table = [
            ("./manifest.json", "", "manifest.json"),
            ("/blobs//sha256/x", "ignored", "blobs/sha256/x"),
            ("../b/layer.tar", "a", "b/layer.tar"),
            ("layer.tar", "a", "a/layer.tar"),
        ];
        for (raw, base, expected) in table {
            assert_eq!(member_name(raw.as_bytes(), base).unwrap(), expected);
        }
        for (raw, base) in [("../x", ""), ("a/../../x", ""), ("../../x", "a")] {
            member_name(raw.as_bytes(), base).unwrap_err();
        }
        member_name(b"\xff", "").unwrap_err();
    }
}
