//! Encryption at rest, for all values of the log and the snapshots.
//!
//! **Nonces.** AES-256-GCM is broken if a key encrypts two values with the same nonce. Log indexes can't be nonces,
//! because an index can be written twice, for example when a follower replaces uncommitted entries. So each [`Cipher`]
//! creates a random 128-bit salt and derives its own key from the data-encryption key and the salt (HKDF-SHA256). Its
//! nonces count up from zero. The counter is never stored: a new process has a new salt. After 2^32 values, a cipher
//! creates a new salt. Each encrypted value contains its salt and counter, so that other ciphers with the same
//! data-encryption key can decrypt it.
//!
//! The associated data of a value is its location (previous record, name, snapshot and chunk number), so that a value
//! can't be decrypted at another location. Format in bytes: version 1, salt 16, counter 8, ciphertext, tag 16.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};

const VERSION: u8 = 1;
const SALT: usize = 16;
const HEADER: usize = 1 + SALT + 8;
/// Size of the authentication tag at the end of an encrypted value.
pub(super) const TAG: usize = 16;
const SEALS_PER_SALT: u64 = 1 << 32;
/// The number of derived keys in the cache. Deriving a key takes a few microseconds.
const MAX_CACHED_KEYS: usize = 64;
const INFO: &[u8] = b"skep manager data at rest, 1";

/// The number of bytes that encryption adds to a value.
pub(crate) const OVERHEAD: usize = HEADER + TAG;

/// Why a value could not be encrypted or decrypted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CryptError {
    #[error("{what} is damaged: {len} bytes are too few for an encrypted value")]
    Short { what: String, len: usize },
    #[error("{what} has the format {version}, which this version of Skep does not know; run the version that wrote it")]
    Version { what: String, version: u8 },
    #[error("{what} could not be decrypted: it is damaged, or was encrypted with another data-encryption key")]
    Refused { what: String },
    #[error("the system returned no random bytes for a new key")]
    Random,
}

type KeySalt = [u8; SALT];

struct Current {
    salt: KeySalt,
    key: Arc<LessSafeKey>,
    counter: u64,
}

/// Encrypts and decrypts with one data-encryption key.
pub(crate) struct Cipher {
    root: [u8; 32],
    current: Mutex<Current>,
    derived: Mutex<HashMap<KeySalt, Arc<LessSafeKey>>>,
}

impl Cipher {
    pub(crate) fn new(root: [u8; 32]) -> Result<Self, CryptError> {
        let current = new_key(&root)?;
        Ok(Self { root, current: Mutex::new(current), derived: Mutex::new(HashMap::new()) })
    }

    /// Encrypts `plain` with the associated data `aad`.
    pub(crate) fn seal(&self, aad: &[u8], plain: &[u8]) -> Result<Vec<u8>, CryptError> {
        let (salt, key, counter) = self.next()?;
        let mut out = Vec::with_capacity(plain.len() + OVERHEAD);
        out.push(VERSION);
        out.extend_from_slice(&salt);
        out.extend_from_slice(&counter.to_be_bytes());
        out.extend_from_slice(plain);
        let tag = key
            .seal_in_place_separate_tag(nonce(counter), Aad::from(aad), &mut out[HEADER..])
            .map_err(|_| CryptError::Refused { what: "a value to encrypt".into() })?;
        out.extend_from_slice(tag.as_ref());
        Ok(out)
    }

    /// Decrypts a value of [`Cipher::seal`]. `aad` must be the same. `what` is the name of the value in errors.
    pub(crate) fn open(&self, aad: &[u8], sealed: &[u8], what: impl Fn() -> String) -> Result<Vec<u8>, CryptError> {
        if sealed.len() < OVERHEAD {
            return Err(CryptError::Short { what: what(), len: sealed.len() });
        }
        if sealed[0] != VERSION {
            return Err(CryptError::Version { what: what(), version: sealed[0] });
        }
        let mut salt = [0; SALT];
        salt.copy_from_slice(&sealed[1..1 + SALT]);
        let mut counter = [0; 8];
        counter.copy_from_slice(&sealed[1 + SALT..HEADER]);
        let key = self.key_of(salt)?;
        let mut plain = sealed[HEADER..].to_vec();
        let len = key
            .open_in_place(nonce(u64::from_be_bytes(counter)), Aad::from(aad), &mut plain)
            .map_err(|_| CryptError::Refused { what: what() })?
            .len();
        plain.truncate(len);
        Ok(plain)
    }

    fn next(&self) -> Result<(KeySalt, Arc<LessSafeKey>, u64), CryptError> {
        let mut current = self.current.lock();
        if current.counter >= SEALS_PER_SALT {
            *current = new_key(&self.root)?;
        }
        let counter = current.counter;
        current.counter += 1;
        Ok((current.salt, Arc::clone(&current.key), counter))
    }

    fn key_of(&self, salt: KeySalt) -> Result<Arc<LessSafeKey>, CryptError> {
        {
            let current = self.current.lock();
            if current.salt == salt {
                return Ok(Arc::clone(&current.key));
            }
        }
        let mut derived = self.derived.lock();
        if let Some(key) = derived.get(&salt) {
            return Ok(Arc::clone(key));
        }
        let key = Arc::new(derive(&self.root, &salt)?);
        if derived.len() >= MAX_CACHED_KEYS {
            derived.clear();
        }
        derived.insert(salt, Arc::clone(&key));
        Ok(key)
    }
}

/// Random bytes for salts and file ids.
pub(crate) fn random<const N: usize>() -> Result<[u8; N], CryptError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| CryptError::Random)?;
    Ok(bytes)
}

/// Derives a key from a new salt.
fn new_key(root: &[u8; 32]) -> Result<Current, CryptError> {
    let salt = random::<SALT>()?;
    Ok(Current { salt, key: Arc::new(derive(root, &salt)?), counter: 0 })
}

fn derive(root: &[u8; 32], salt: &KeySalt) -> Result<LessSafeKey, CryptError> {
    let prk = Salt::new(HKDF_SHA256, salt).extract(root);
    // Fails only if the key is too long for HKDF, which it is not.
    let okm = prk.expand(&[INFO], &AES_256_GCM).map_err(|_| CryptError::Random)?;
    Ok(LessSafeKey::new(UnboundKey::from(okm)))
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn values_of_an_earlier_process_can_be_decrypted() {
        let first = Cipher::new([7; 32]).unwrap();
        let second = Cipher::new([7; 32]).unwrap();
        let sealed = first.seal(b"log/1", b"secret").unwrap();
        assert_eq!(second.open(b"log/1", &sealed, String::new).unwrap(), b"secret");
        assert!(matches!(second.open(b"log/2", &sealed, String::new), Err(CryptError::Refused { .. })));
        let other = Cipher::new([8; 32]).unwrap();
        assert!(matches!(other.open(b"log/1", &sealed, String::new), Err(CryptError::Refused { .. })));
        for at in 0..sealed.len() {
            let mut bad = sealed.clone();
            bad[at] ^= 1;
            assert!(second.open(b"log/1", &bad, String::new).is_err(), "a changed byte {at} was not detected");
        }
        assert!(matches!(second.open(b"", &sealed[..10], String::new), Err(CryptError::Short { .. })));
    }

    #[test]
    fn no_two_values_have_the_same_salt_and_counter() {
        let cipher = Cipher::new([1; 32]).unwrap();
        let mut seen = std::collections::HashSet::new();
        for _ in 0..1000 {
            assert!(seen.insert(cipher.seal(b"", b"same").unwrap()[1..HEADER].to_vec()));
        }
        cipher.current.lock().counter = SEALS_PER_SALT;
        let before = cipher.current.lock().salt;
        let sealed = cipher.seal(b"", b"x").unwrap();
        assert_ne!(sealed[1..1 + SALT], before);
        assert_eq!(cipher.open(b"", &sealed, String::new).unwrap(), b"x");
    }
}
