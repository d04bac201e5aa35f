//! Reads the objects of a pack, as Git's servers send them (gitformat-pack(5)). Pure.

use std::collections::HashMap;

use flate2::{Decompress, FlushDecompress, Status};
use sha1::{Digest as _, Sha1};

/// The id of an object.
pub(super) type Id = [u8; 20];

/// The largest sum of all objects in bytes. They are held in memory.
const MAX_SIZE: usize = 1 << 30;
/// Names of the object types by their numbers, from 1.
const KINDS: [&str; 4] = ["commit", "tree", "blob", "tag"];
/// Types of delta objects: the base is identified by its offset, or by its id.
const BY_DISTANCE: u8 = 6;
const BY_ID: u8 = 7;

/// The objects of a pack.
#[derive(Debug, Default)]
pub(super) struct Pack {
    objects: HashMap<Id, (&'static str, Vec<u8>)>,
    /// The ids of objects by their positions in the pack.
    positions: HashMap<usize, Id>,
    size: usize,
}

/// An object that is stored as a delta of another object.
struct Delta {
    position: usize,
    base: Base,
    changes: Vec<u8>,
}

enum Base {
    Position(usize),
    Id(Id),
}

fn invalid() -> String {
    "the server sent an invalid pack".to_owned()
}

fn take(rest: &mut &[u8]) -> Result<u8, String> {
    let (first, after) = rest.split_first().ok_or_else(invalid)?;
    *rest = after;
    Ok(*first)
}

/// Reads a number, seven bits a byte, the lowest first.
fn number(rest: &mut &[u8], mut value: usize, mut shift: u32) -> Result<usize, String> {
    loop {
        let byte = take(rest)?;
        let bits = usize::from(byte & 0x7f).checked_shl(shift).filter(|bits| bits >> shift == usize::from(byte & 0x7f));
        value |= bits.ok_or_else(invalid)?;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
        shift += 7;
    }
}

/// Reads the distance to a base. Each further byte adds one, so that no distance has two notations.
fn distance(rest: &mut &[u8]) -> Result<usize, String> {
    let mut byte = take(rest)?;
    let mut value = usize::from(byte & 0x7f);
    while byte & 0x80 != 0 {
        byte = take(rest)?;
        value = value.checked_add(1).and_then(|value| value.checked_mul(128)).ok_or_else(invalid)?;
        value += usize::from(byte & 0x7f);
    }
    Ok(value)
}

impl Pack {
    /// Parses a pack.
    ///
    /// # Errors
    /// It is malformed or too large.
    pub(super) fn parse(pack: &[u8]) -> Result<Self, String> {
        let (head, mut rest) = pack.split_at_checked(12).ok_or_else(invalid)?;
        let count = head.strip_prefix(b"PACK\0\0\0\x02").and_then(|count| count.try_into().ok());
        let count = u32::from_be_bytes(count.ok_or_else(invalid)?);
        let (mut found, mut deltas) = (Self::default(), Vec::new());
        for _ in 0..count {
            let position = pack.len() - rest.len();
            let first = take(&mut rest)?;
            let low = usize::from(first & 0x0f);
            let size = if first & 0x80 == 0 { low } else { number(&mut rest, low, 4)? };
            let kind = first >> 4 & 7;
            let base = match kind {
                BY_DISTANCE => {
                    let distance = distance(&mut rest)?;
                    Some(Base::Position(position.checked_sub(distance).ok_or_else(invalid)?))
                }
                BY_ID => {
                    let (id, after) = rest.split_at_checked(20).ok_or_else(invalid)?;
                    rest = after;
                    Some(Base::Id(id.try_into().map_err(|_| invalid())?))
                }
                _ => None,
            };
            let content = found.inflate(&mut rest, size)?;
            match base {
                Some(base) => deltas.push(Delta { position, base, changes: content }),
                None => {
                    let kind = usize::from(kind).checked_sub(1).and_then(|kind| KINDS.get(kind)).ok_or_else(invalid)?;
                    found.add(position, kind, content);
                }
            }
        }
        // A base may come later, or be a delta itself.
        while !deltas.is_empty() {
            let before = deltas.len();
            for delta in std::mem::take(&mut deltas) {
                let id = match delta.base {
                    Base::Position(position) => found.positions.get(&position).copied(),
                    Base::Id(id) => Some(id),
                };
                match id.and_then(|id| found.objects.get(&id)) {
                    Some((kind, base)) => {
                        let (kind, content) = (*kind, apply(base, &delta.changes, MAX_SIZE - found.size)?);
                        found.size += content.len();
                        found.add(delta.position, kind, content);
                    }
                    None => deltas.push(delta),
                }
            }
            if deltas.len() == before {
                return Err(invalid());
            }
        }
        Ok(found)
    }

    fn add(&mut self, position: usize, kind: &'static str, content: Vec<u8>) {
        let head = format!("{kind} {}\0", content.len());
        let id: Id = Sha1::new().chain_update(head).chain_update(&content).finalize().into();
        self.positions.insert(position, id);
        self.objects.insert(id, (kind, content));
    }

    /// Decompresses the next `size` bytes.
    fn inflate(&mut self, rest: &mut &[u8], size: usize) -> Result<Vec<u8>, String> {
        if size > MAX_SIZE - self.size {
            return Err(too_large());
        }
        self.size += size;
        let mut decompress = Decompress::new(true);
        // With room for one more byte, the end of the stream is seen.
        let mut content = Vec::with_capacity(size + 1);
        let status = decompress.decompress_vec(rest, &mut content, FlushDecompress::Finish);
        if !matches!(status, Ok(Status::StreamEnd)) || content.len() != size {
            return Err(invalid());
        }
        let read = usize::try_from(decompress.total_in()).ok().and_then(|read| rest.get(read..));
        *rest = read.ok_or_else(invalid)?;
        Ok(content)
    }

    /// The content of an object.
    pub(super) fn read(&self, id: &Id, kind: &str) -> Result<&[u8], String> {
        let found = self.objects.get(id).filter(|(found, _)| *found == kind);
        found
            .map(|(_, content)| content.as_slice())
            .ok_or_else(|| format!("the server did not send the {kind} that it named"))
    }
}

fn too_large() -> String {
    format!("its files have more than {} GiB: clone the repository, and build in its directory", MAX_SIZE >> 30)
}

/// Applies a delta: copies of parts of the base, and new bytes.
fn apply(base: &[u8], mut changes: &[u8], most: usize) -> Result<Vec<u8>, String> {
    let changes = &mut changes;
    let (before, after) = (number(changes, 0, 0)?, number(changes, 0, 0)?);
    if before != base.len() {
        return Err(invalid());
    }
    if after > most {
        return Err(too_large());
    }
    let mut content = Vec::with_capacity(after);
    while !changes.is_empty() {
        let command = take(changes)?;
        let part = if command & 0x80 == 0 {
            let (part, rest) = changes.split_at_checked(command.into()).filter(|_| command != 0).ok_or_else(invalid)?;
            *changes = rest;
            part
        } else {
            // Each bit stands for a byte of the offset or of the length that is given.
            let mut field = |bits: std::ops::Range<u32>| {
                let given = bits.clone().filter(|bit| command >> bit & 1 == 1);
                given
                    .map(|bit| Ok(usize::from(take(changes)?) << (8 * (bit - bits.start))))
                    .sum::<Result<usize, String>>()
            };
            let (offset, length) = (field(0..4)?, field(4..7)?);
            let length = if length == 0 { 0x10000 } else { length };
            base.get(offset..offset + length).ok_or_else(invalid)?
        };
        if part.len() > after - content.len() {
            return Err(invalid());
        }
        content.extend_from_slice(part);
    }
    if content.len() == after { Ok(content) } else { Err(invalid()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_stay_within_their_base() {
        // Copy 3 bytes from offset 1, then insert "xy".
        let changes = [5, 5, 0x91, 1, 3, 2, b'x', b'y'];
        assert_eq!(apply(b"abcde", &changes, 100).as_deref(), Ok(&b"bcdxy"[..]));
        for wrong in [&[4, 5][..], &[5, 5], &[5, 5, 0], &[5, 5, 0x91, 4, 3], &[5, 5, 0x91, 1], &[5, 1, 2, b'x', b'y']] {
            assert!(apply(b"abcde", wrong, 100).is_err(), "{wrong:?}");
        }
        assert!(apply(b"abcde", &changes, 4).is_err());
    }

    #[test]
    fn malformed_packs_are_refused() {
        let huge = [&b"PACK\0\0\0\x02\0\0\0\x01"[..], &[0xbf, 0xff, 0xff, 0xff, 0xff, 0x7f]].concat();
        for pack in
            [&b""[..], b"PACK\0\0\0\x03\0\0\0\0", b"PACK\0\0\0\x02\0\0\0\x01", b"PACK\0\0\0\x02\0\0\0\x01\x31x", &huge]
        {
            assert!(Pack::parse(pack).is_err(), "{pack:?}");
        }
        assert!(Pack::parse(b"PACK\0\0\0\x02\0\0\0\0").is_ok());
    }
}
