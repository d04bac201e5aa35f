//! Reads from a send stream of btrfs where two snapshots differ. Only this node's kernel writes such a stream. The
//! format is that of version 1: <https://btrfs.readthedocs.io/en/latest/dev/dev-send-stream.html>.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

/// The most paths and ranges. They take some hundred MB.
const MAX_ITEMS: usize = 2 << 20;

const HEADER: &[u8; 17] = b"btrfs-stream\0\x01\0\0\0";
const SNAPSHOT: u16 = 2;
const RENAME: u16 = 9;
const LINK: u16 = 10;
const WRITE: u16 = 15;
const CLONE: u16 = 16;
const END: u16 = 21;
const UPDATE_EXTENT: u16 = 22;

const SIZE: u16 = 4;
const PATH: u16 = 15;
const PATH_TO: u16 = 16;
const PATH_LINK: u16 = 17;
const FILE_OFFSET: u16 = 18;
const DATA: u16 = 19;
const CLONE_LENGTH: u16 = 24;

/// The paths that have changed, appeared or disappeared, as a tree. A renamed directory has taken its paths along.
#[derive(Debug)]
pub struct ChangedPaths {
    /// The first one is the top. They do not own each other, because the tree may be too deep for a recursive drop.
    entries: Vec<ChangedEntry>,
    range_count: usize,
}

#[derive(Debug, Default)]
struct ChangedEntry {
    children: BTreeMap<OsString, usize>,
    ranges: Vec<Range<u64>>,
}

/// A place in [`ChangedPaths`]. By default, nothing has changed there.
#[derive(Debug, Clone, Copy, Default)]
pub struct ChangesAt<'a>(Option<(&'a ChangedPaths, &'a ChangedEntry)>);

impl ChangedPaths {
    /// Reads a stream up to its last command.
    ///
    /// # Errors
    /// It is not complete, or has too many changes.
    pub fn read(stream: impl Read) -> io::Result<Self> {
        let (mut stream, mut header) = (BufReader::new(stream), [0; HEADER.len()]);
        stream.read_exact(&mut header)?;
        let mut paths = Self { entries: vec![ChangedEntry::default()], range_count: 0 };
        while header == *HEADER && paths.entries.len() + paths.range_count < MAX_ITEMS {
            let mut head = [0; 10];
            stream.read_exact(&mut head)?;
            let mut body = vec![0; u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize];
            stream.read_exact(&mut body)?;
            match u16::from_le_bytes([head[4], head[5]]) {
                SNAPSHOT => {}
                END => return Ok(paths),
                command => paths.add(command, &body).ok_or(io::ErrorKind::InvalidData)?,
            }
        }
        Err(io::Error::other("the list of changes between two volume snapshots is too long or has an unknown format"))
    }

    /// The changes below a relative path.
    pub fn at(&self, path: &Path) -> ChangesAt<'_> {
        path.iter().fold(ChangesAt(Some((self, &self.entries[0]))), ChangesAt::child)
    }

    fn add(&mut self, command: u16, body: &[u8]) -> Option<()> {
        let number = |kind| Some(u64::from_le_bytes(attribute(body, kind)?.try_into().ok()?));
        let at = self.touch(attribute(body, PATH)?);
        let length = match command {
            UPDATE_EXTENT => number(SIZE)?,
            CLONE => number(CLONE_LENGTH)?,
            WRITE => attribute(body, DATA)?.len() as u64,
            RENAME => {
                let (moved, to) = (std::mem::take(&mut self.entries[at]), self.touch(attribute(body, PATH_TO)?));
                self.entries[to] = moved;
                return Some(());
            }
            LINK => return attribute(body, PATH_LINK).map(|existing| _ = self.touch(existing)),
            _ => return Some(()),
        };
        let (start, ranges) = (number(FILE_OFFSET)?, &mut self.entries[at].ranges);
        match ranges.last_mut() {
            Some(last) if last.end == start => last.end = start.checked_add(length)?,
            _ => {
                ranges.push(start..start.checked_add(length)?);
                self.range_count += 1;
            }
        }
        Some(())
    }

    fn touch(&mut self, path: &[u8]) -> usize {
        Path::new(OsStr::from_bytes(path)).iter().fold(0, |parent, name| {
            let new = self.entries.len();
            let at = *self.entries[parent].children.entry(name.to_owned()).or_insert(new);
            if at == new {
                self.entries.push(ChangedEntry::default());
            }
            at
        })
    }
}

impl<'a> ChangesAt<'a> {
    pub(super) fn child(self, name: &OsStr) -> Self {
        Self(self.0.and_then(|(all, entry)| Some((all, &all.entries[*entry.children.get(name)?]))))
    }

    pub(super) fn names(self) -> Vec<OsString> {
        self.0.iter().flat_map(|(_, entry)| entry.children.keys().cloned()).collect()
    }

    pub(super) fn ranges(self) -> &'a [Range<u64>] {
        self.0.map_or(&[], |(_, entry)| &entry.ranges)
    }
}

fn attribute(mut body: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let ([kind_low, kind_high, low, high], rest) = body.split_first_chunk()?;
        let (value, rest) = rest.split_at_checked(u16::from_le_bytes([*low, *high]).into())?;
        if u16::from_le_bytes([*kind_low, *kind_high]) == wanted {
            return Some(value);
        }
        body = rest;
    }
}
