//! The files of a repository, as restic's documentation describes them (<https://restic.readthedocs.io/en/stable/design.html>).
//!
//! Only fields that Skep reads or writes are here. Unknown fields are ignored.

use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::text::Name;

/// The newest format version, which has compression.
pub(super) const VERSION: u32 = 2;

/// SHA-256 of the content of a file or blob.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Id([u8; 32]);

impl Id {
    /// The id of some content.
    pub(super) fn of(content: &[u8]) -> Self {
        let mut id = [0; 32];
        id.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, content).as_ref());
        Self(id)
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut id = [0; 32];
        hex::decode_to_slice(text, &mut id).ok().map(|()| Self(id))
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// The first digits, as restic shows them.
    pub fn short(&self) -> String {
        hex::encode(&self.0[..4])
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Id({self})")
    }
}

impl Serialize for Id {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Id {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).ok_or_else(|| serde::de::Error::custom("an id has 64 hexadecimal digits"))
    }
}

/// The file `config`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Config {
    pub(super) version: u32,
    pub(super) id: String,
    /// Hexadecimal.
    pub(super) chunker_polynomial: String,
}

/// A file in `keys`: the repository's key, encrypted with a key from a password. Byte strings are in Base64.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct KeyFile {
    #[serde(with = "time")]
    pub(super) created: Timestamp,
    pub(super) username: String,
    pub(super) hostname: String,
    pub(super) kdf: String,
    #[serde(rename = "N")]
    pub(super) n: u64,
    pub(super) r: u32,
    pub(super) p: u32,
    pub(super) salt: String,
    pub(super) data: String,
}

/// The repository's key. Byte strings are in Base64.
#[derive(Serialize, Deserialize)]
pub(super) struct MasterKey {
    pub(super) mac: MacKey,
    pub(super) encrypt: String,
}

#[derive(Serialize, Deserialize)]
pub(super) struct MacKey {
    pub(super) k: String,
    pub(super) r: String,
}

/// A file in `locks`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Lock {
    #[serde(with = "time")]
    pub(super) time: Timestamp,
    pub(super) exclusive: bool,
    #[serde(default)]
    pub(super) hostname: String,
    #[serde(default)]
    pub(super) username: String,
    #[serde(default)]
    pub(super) pid: u32,
}

/// The type of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum BlobKind {
    /// A part of a file.
    Data,
    /// A directory.
    Tree,
}

/// A file in `index`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Index {
    pub(super) packs: Vec<IndexPack>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct IndexPack {
    pub(super) id: Id,
    pub(super) blobs: Vec<IndexBlob>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct IndexBlob {
    pub(super) id: Id,
    #[serde(rename = "type")]
    pub(super) kind: BlobKind,
    pub(super) offset: u32,
    pub(super) length: u32,
    /// 0: the blob is not compressed.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) uncompressed_length: u32,
}

/// A file in `snapshots`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Snapshot {
    /// When the backup began.
    #[serde(with = "time")]
    pub time: Timestamp,
    /// The snapshot before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Id>,
    /// The directory that contains all others.
    pub(super) tree: Id,
    /// The directories that were read.
    pub paths: Vec<String>,
    /// The machine with these directories.
    #[serde(default)]
    pub hostname: String,
    #[serde(default)]
    pub(super) username: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) tags: Vec<String>,
}

/// A blob of the kind [`BlobKind::Tree`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Tree {
    /// Sorted by name.
    pub(super) nodes: Vec<Node>,
}

/// The kind of a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum NodeKind {
    #[default]
    File,
    Dir,
    Symlink,
    /// A block device.
    Dev,
    Chardev,
    Fifo,
    Socket,
}

/// A file, directory or other entry of a [`Tree`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Node {
    pub(super) name: Name,
    #[serde(rename = "type")]
    pub(super) kind: NodeKind,
    /// In the form of Go's `os.FileMode`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) mode: u32,
    #[serde(default, with = "time")]
    pub(super) mtime: Timestamp,
    #[serde(default, with = "time")]
    pub(super) atime: Timestamp,
    #[serde(default, with = "time")]
    pub(super) ctime: Timestamp,
    #[serde(default)]
    pub(super) uid: u32,
    #[serde(default)]
    pub(super) gid: u32,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) inode: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) device_id: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) size: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) links: u64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) linktarget: String,
    /// Base64 of a target that is not UTF-8.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) linktarget_raw: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "null_as_default")]
    pub(super) extended_attributes: Vec<ExtendedAttribute>,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) device: u64,
    /// The data blobs of a file, in order.
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) content: Vec<Id>,
    /// The tree blob of a directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) subtree: Option<Id>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ExtendedAttribute {
    pub(super) name: String,
    /// Base64.
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) value: String,
}

fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Go writes an empty list as `null`.
fn null_as_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Times as in RFC 3339.
mod time {
    use super::{Deserialize, Deserializer, Serializer, Timestamp};

    pub(super) fn serialize<S: Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(time)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Permission bits with `os.FileMode`'s value for setuid, setgid and the sticky bit.
const SPECIAL: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

/// Converts the mode of a file to Go's `os.FileMode`.
pub(super) fn mode_out(kind: NodeKind, mode: u32) -> u32 {
    let kind = match kind {
        NodeKind::File => 0,
        NodeKind::Dir => 1 << 31,
        NodeKind::Symlink => 1 << 27,
        NodeKind::Dev => 1 << 26,
        NodeKind::Chardev => 1 << 26 | 1 << 21,
        NodeKind::Fifo => 1 << 25,
        NodeKind::Socket => 1 << 24,
    };
    let special = SPECIAL.iter().filter(|(bit, _)| mode & bit != 0).map(|(_, go)| go);
    special.fold(kind | mode & 0o777, |mode, go| mode | go)
}

/// The permission bits of Go's `os.FileMode`.
pub(super) fn mode_in(mode: u32) -> u32 {
    let special = SPECIAL.iter().filter(|(_, go)| mode & go != 0).map(|(bit, _)| bit);
    special.fold(mode & 0o777, |mode, bit| mode | bit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_converted_both_ways() {
        for (kind, mode, go) in [
            (NodeKind::File, 0o640, 0o640),
            (NodeKind::File, 0o4755, 1 << 23 | 0o755),
            (NodeKind::Dir, 0o1777, 1 << 31 | 1 << 20 | 0o777),
            (NodeKind::Dir, 0o2750, 1 << 31 | 1 << 22 | 0o750),
            (NodeKind::Chardev, 0o600, 1 << 26 | 1 << 21 | 0o600),
        ] {
            assert_eq!(mode_out(kind, mode), go, "{kind:?} {mode:o}");
            assert_eq!(mode_in(go), mode, "{kind:?} {mode:o}");
        }
    }
}
