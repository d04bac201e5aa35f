//! The node's WireGuard key pair. The managers receive the public key; the private key never leaves the node.

use std::fmt;
use std::io;
use std::path::Path;

use boringtun::x25519::{PublicKey, StaticSecret};
use serde::{Deserialize, Serialize};
use skep_common::record;

/// A private key.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key([u8; 32]);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

impl Key {
    /// Generates a random key.
    #[must_use]
    pub fn generate() -> Self {
        Self(rand::random())
    }

    /// Reads the key from a file. Generates a new key if the file is missing or damaged.
    ///
    /// # Errors
    /// A file that can't be read or written.
    pub fn open(path: &Path) -> io::Result<Self> {
        let parse =
            |content: &[u8]| content.try_into().map(Self).map_err(|_| "the key has the wrong length".to_owned());
        match record::read(path, parse) {
            Ok(Some(key)) => Ok(key),
            Err(error) if error.kind() != io::ErrorKind::InvalidData => Err(error),
            Ok(None) | Err(_) => {
                let key = Self::generate();
                record::write_durably(path, None, &key.0)?;
                Ok(key)
            }
        }
    }

    /// The key of the node with this id. Machines that were cloned from one image have the same file, and still need
    /// different keys.
    #[must_use]
    pub fn for_node(&self, node_id: &str) -> Self {
        Self(blake3::keyed_hash(&self.0, node_id.as_bytes()).into())
    }

    /// The public key.
    #[must_use]
    pub fn public(&self) -> [u8; 32] {
        PublicKey::from(&self.secret()).to_bytes()
    }

    pub(crate) fn secret(self) -> StaticSecret {
        StaticSecret::from(self.0)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_key_is_made_once_and_only_root_reads_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tunnel.key");
        let key = Key::open(&path).unwrap();
        assert_eq!(Key::open(&path).unwrap(), key);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_ne!(Key::generate().public(), key.public());
        for damaged in ["x", ""] {
            std::fs::write(&path, damaged).unwrap();
            let new = Key::open(&path).unwrap();
            assert!(new != key && Key::open(&path).unwrap() == new);
        }
    }
}
