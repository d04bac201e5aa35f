//! Validates paths in a layer, without access to a file system: they are relative to the layer's root, have no `..`,
//! and have a limited length. Pure.

use crate::limits::{LimitExceeded, Limits};

const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
const RESERVED: &[u8] = b".wh..wh.";

/// A checked path: the directory (empty for the root) and the name in it (empty for the root itself).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EntryPath {
    pub(super) parent: Vec<u8>,
    pub(super) name: Vec<u8>,
}

/// The meaning of a name in a layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NameKind {
    /// The entry itself.
    Entry,
    /// This file of the layers below is deleted.
    Whiteout(Vec<u8>),
    /// All files of the layers below in this directory are deleted.
    Opaque,
    /// Metadata of another storage driver.
    Ignored,
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(super) enum PathError {
    #[error("the path leads upwards (`..`)")]
    Upwards,
    #[error("the whiteout entry (.wh.) has no valid file name")]
    BadWhiteout,
    #[error(transparent)]
    Limit(#[from] LimitExceeded),
}

impl EntryPath {
    /// Parses a path in an archive. A leading `/` means the layer's root.
    pub(super) fn parse(raw: &[u8], limits: &Limits) -> Result<Self, PathError> {
        let mut parts: Vec<&[u8]> = Vec::new();
        for part in raw.split(|byte| *byte == b'/') {
            match part {
                b"" | b"." => {}
                b".." => return Err(PathError::Upwards),
                _ => {
                    LimitExceeded::check("bytes of a file name", part.len() as u64, limits.name_bytes as u64)?;
                    LimitExceeded::check("levels of directories", parts.len() as u64 + 1, limits.depth as u64)?;
                    parts.push(part);
                }
            }
        }
        let name = parts.pop().unwrap_or_default().to_vec();
        Ok(Self { parent: parts.join(&b'/'), name })
    }

    pub(super) fn is_root(&self) -> bool {
        self.name.is_empty()
    }

    /// The complete path without a leading slash.
    pub(super) fn joined(&self) -> Vec<u8> {
        if self.parent.is_empty() { self.name.clone() } else { [&self.parent[..], &self.name[..]].join(&b'/') }
    }

    pub(super) fn meaning(&self) -> Result<NameKind, PathError> {
        if self.name == OPAQUE {
            return Ok(NameKind::Opaque);
        }
        if self.name.starts_with(RESERVED) {
            return Ok(NameKind::Ignored);
        }
        match self.name.strip_prefix(WHITEOUT) {
            None => Ok(NameKind::Entry),
            Some(b"" | b"." | b"..") => Err(PathError::BadWhiteout),
            Some(hidden) => Ok(NameKind::Whiteout(hidden.to_vec())),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn paths_are_relative_to_the_root_and_never_lead_up() {
        let limits = Limits { depth: 3, name_bytes: 5, ..Limits::default() };
        let parse = |raw: &str| {
            EntryPath::parse(raw.as_bytes(), &limits).map(|path| {
                format!("{}|{}", String::from_utf8_lossy(&path.parent), String::from_utf8_lossy(&path.name))
            })
        };
        for (raw, expected) in [
            ("", "|"),
            ("./", "|"),
            ("/", "|"),
            ("a", "|a"),
            ("./a/b/", "a|b"),
            ("/a//b/./c", "a/b|c"),
            ("...", "|..."),
        ] {
            assert_eq!(parse(raw).as_deref(), Ok(expected), "{raw}");
        }
        for raw in ["..", "../a", "a/..", "a/../b", "/..", "./../x"] {
            assert_eq!(parse(raw), Err(PathError::Upwards), "{raw}");
        }
        for raw in ["a/b/c/d", "sixsix"] {
            assert!(matches!(parse(raw), Err(PathError::Limit(_))), "{raw}");
        }
    }

    #[test]
    fn whiteouts_are_recognised() {
        let meaning = |raw: &str| EntryPath::parse(raw.as_bytes(), &Limits::default()).unwrap().meaning();
        assert_eq!(meaning("a/.wh.b"), Ok(NameKind::Whiteout(b"b".to_vec())));
        assert_eq!(meaning("a/.wh..wh..opq"), Ok(NameKind::Opaque));
        assert_eq!(meaning(".wh..wh.plnk"), Ok(NameKind::Ignored));
        assert_eq!(meaning("a/.who"), Ok(NameKind::Entry));
        assert_eq!(meaning("x.wh.y"), Ok(NameKind::Entry));
        for bad in [".wh.", ".wh..", ".wh..."] {
            assert_eq!(meaning(bad), Err(PathError::BadWhiteout), "{bad}");
        }
    }
}
