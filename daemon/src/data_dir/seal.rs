//! Encrypts the secrets of a manager on disk if the swarm has autolock: the private key of its certificate and the key
//! of its Raft log.
//!
//! Each node generates a key for this. The file `autolock` contains the node's key, encrypted with the unlock key of
//! the swarm, so a new unlock key changes only this file. Unencrypted secrets are read too: the daemon may stop while
//! it encrypts them.
//!
//! When autolock ends, the file first gets the node's key without encryption. So a daemon that stops while it decrypts
//! the secrets needs no unlock key, which the swarm does not have any more.

use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
pub(crate) use skep_api::convert::unlock_key::Key;
use skep_common::file::replace_durably;

/// The first bytes of an encrypted secret.
const MAGIC: &[u8] = b"skep-sealed-1\n";
/// The first bytes of a node's key that is not encrypted.
const OPEN: &[u8] = b"skep-open-1\n";
/// The file in the run directory that has the node's key during the restart of an upgrade.
const HANDOVER: &str = "autolock-key";
/// The type of a tmpfs in the result of `statfs`.
const TMPFS: rustix::fs::FsWord = 0x0102_1994;

/// The node's key for its secrets on disk. Without a key, they are stored unencrypted. Clones share the key.
#[derive(Clone, Default)]
pub(crate) struct Seal(Arc<RwLock<Option<Key>>>);

impl std::fmt::Debug for Seal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Seal").finish_non_exhaustive()
    }
}

impl Seal {
    pub(crate) fn new(key: Option<Key>) -> Self {
        Self(Arc::new(RwLock::new(key)))
    }

    pub(crate) fn key(&self) -> Option<Key> {
        *self.0.read()
    }

    pub(crate) fn set(&self, key: Option<Key>) {
        *self.0.write() = key;
    }

    /// Converts a secret to the form on disk.
    pub(crate) fn encode(&self, secret: &[u8]) -> io::Result<Vec<u8>> {
        self.key().map_or_else(|| Ok(secret.to_vec()), |key| encrypt(&key, secret))
    }

    /// Converts the form on disk to the secret.
    pub(crate) fn decode(&self, stored: Vec<u8>) -> io::Result<Vec<u8>> {
        if !stored.starts_with(MAGIC) {
            return Ok(stored);
        }
        let secret = self.key().and_then(|key| decrypt(&key, &stored));
        secret.ok_or_else(|| {
            io::Error::other("this manager's data is encrypted: unlock this manager with \"docker swarm unlock\"")
        })
    }
}

fn encrypt(key: &Key, secret: &[u8]) -> io::Result<Vec<u8>> {
    let failed = |_| io::Error::other("failed to encrypt secret data");
    let nonce: [u8; NONCE_LEN] = rand::random();
    let mut sealed = secret.to_vec();
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).map_err(failed)?);
    key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(MAGIC), &mut sealed).map_err(failed)?;
    Ok([MAGIC, &nonce, &sealed].concat())
}

/// `None` if the key is wrong or the content is damaged.
fn decrypt(key: &Key, stored: &[u8]) -> Option<Vec<u8>> {
    let (nonce, sealed) = stored.strip_prefix(MAGIC)?.split_first_chunk::<NONCE_LEN>()?;
    let mut sealed = sealed.to_vec();
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).ok()?);
    let secret = key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(MAGIC), &mut sealed).ok()?;
    Some(secret.to_vec())
}

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("autolock")
}

/// Whether this node needs the unlock key to read its secrets.
pub(crate) fn is_locked(data_dir: &Path) -> bool {
    match std::fs::read(file(data_dir)) {
        Ok(stored) => !stored.starts_with(OPEN),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Writes the node's key without encryption, before the secrets are decrypted.
pub(crate) fn open(data_dir: &Path, node_key: &Key) -> io::Result<()> {
    replace_durably(&file(data_dir), &[OPEN, node_key].concat())
}

/// Reads the node's key if it is not encrypted: the daemon has stopped before all secrets were decrypted.
pub(crate) fn open_key(data_dir: &Path) -> Option<Key> {
    std::fs::read(file(data_dir)).ok()?.strip_prefix(OPEN)?.try_into().ok()
}

/// Writes the node's key, encrypted with the unlock key.
pub(crate) fn lock(data_dir: &Path, node_key: &Key, unlock_key: &Key) -> io::Result<()> {
    replace_durably(&file(data_dir), &encrypt(unlock_key, node_key)?)
}

/// Reads the node's key; `None` if the unlock key is wrong.
pub(crate) fn unlock(data_dir: &Path, unlock_key: &Key) -> io::Result<Option<Key>> {
    let node_key = decrypt(unlock_key, &std::fs::read(file(data_dir))?);
    Ok(node_key.and_then(|node_key| node_key.try_into().ok()))
}

/// Removes the node's key, after the secrets were decrypted.
pub(crate) fn forget(data_dir: &Path) -> io::Result<()> {
    skep_common::file::remove_durably(&file(data_dir))
}

/// Leaves the node's key for the next daemon. Refuses a directory that is not in memory: the key must not be on a disk.
pub(crate) fn hand_over(run_dir: &Path, node_key: &Key) -> io::Result<()> {
    if rustix::fs::statfs(run_dir)?.f_type != TMPFS {
        return Err(io::Error::other(format!(
            "can't pass the manager's key to the next daemon: {} is not on a tmpfs",
            run_dir.display()
        )));
    }
    std::fs::File::options().write(true).create_new(true).mode(0o600).open(run_dir.join(HANDOVER))?.write_all(node_key)
}

/// Reads and removes the key that the last daemon has left.
pub(crate) fn take_over(run_dir: &Path) -> Option<Key> {
    let path = run_dir.join(HANDOVER);
    let key = std::fs::read(&path).ok()?;
    std::fs::remove_file(path).ok()?;
    key.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_handed_over_once_and_in_memory_only() -> anyhow::Result<()> {
        let memory = tempfile::tempdir_in("/dev/shm")?;
        hand_over(memory.path(), &[1; 32])?;
        assert_eq!([take_over(memory.path()), take_over(memory.path())], [Some([1; 32]), None]);
        assert!(
            hand_over(Path::new("/proc"), &[1; 32]).is_err_and(|error| error.to_string().contains("not on a tmpfs"))
        );
        Ok(())
    }

    #[test]
    fn secrets_are_read_with_the_right_key_only() -> anyhow::Result<()> {
        let (plain, sealed) = (Seal::default(), Seal::new(Some([1; 32])));
        let stored = sealed.encode(b"secret")?;
        assert!(!stored.windows(6).any(|part| part == b"secret"));
        assert_eq!(sealed.decode(stored.clone())?, b"secret");
        assert_eq!(sealed.decode(plain.encode(b"secret")?)?, b"secret", "a secret from before autolock can be read");
        for other in [plain, Seal::new(Some([2; 32]))] {
            assert!(other.decode(stored.clone()).is_err());
        }
        let mut damaged = stored;
        damaged[MAGIC.len() + 20] ^= 1;
        assert!(sealed.decode(damaged).is_err());
        Ok(())
    }

    #[test]
    fn a_new_unlock_key_replaces_the_old_one_and_keeps_the_node_key() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        assert!(!is_locked(dir.path()));
        for unlock_key in [[3; 32], [4; 32]] {
            lock(dir.path(), &[1; 32], &unlock_key)?;
            assert!(is_locked(dir.path()));
            assert_eq!(unlock(dir.path(), &unlock_key)?, Some([1; 32]));
        }
        assert_eq!(unlock(dir.path(), &[3; 32])?, None, "the old unlock key still works");
        assert_eq!(open_key(dir.path()), None);
        open(dir.path(), &[1; 32])?;
        assert_eq!((is_locked(dir.path()), open_key(dir.path())), (false, Some([1; 32])));
        forget(dir.path())?;
        forget(dir.path())?;
        assert!(!is_locked(dir.path()));
        Ok(())
    }
}
