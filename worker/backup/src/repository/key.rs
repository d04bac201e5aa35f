//! Encryption: AES-256 in counter mode with Poly1305-AES, and keys from passwords by scrypt.

use std::io;

use aes256ctr_poly1305aes::aead::AeadInPlace as _;
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes, Key as CipherKey, Nonce, Tag};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;

use super::format::{KeyFile, MacKey, MasterKey};
use super::invalid;

const NONCE: usize = 16;
const TAG: usize = 16;
const KEY: usize = 64;
/// Parameters of new keys, as restic's: 32 MiB of memory, and about 0.1 s.
const LOG_N: u8 = 15;
const R: u32 = 8;
const P: u32 = 1;
/// Maximum memory for the key of another program in bytes: 128 * N * r.
const MAX_MEMORY: u64 = 1 << 30;
const MAX_P: u32 = 16;

/// A key for encryption and authentication.
pub(super) struct Key([u8; KEY]);

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Key").finish_non_exhaustive()
    }
}

impl Key {
    /// A new random key.
    pub(super) fn random() -> Self {
        let mut key = [0; KEY];
        rand::fill(&mut key[..]);
        Self(key)
    }

    fn from_password(password: &str, salt: &[u8], log_n: u8, r: u32, p: u32) -> io::Result<Self> {
        let mut key = [0; KEY];
        let parameters = scrypt::Params::new(log_n, r, p, KEY).map_err(|error| invalid(error.to_string()))?;
        scrypt::scrypt(password.as_bytes(), salt, &parameters, &mut key).map_err(|error| invalid(error.to_string()))?;
        Ok(Self(key))
    }

    fn cipher(&self) -> Aes256CtrPoly1305Aes {
        Aes256CtrPoly1305Aes::new(CipherKey::from_slice(&self.0))
    }

    /// Encrypts some content. The result is [`OVERHEAD`] bytes longer.
    pub(super) fn seal(&self, content: &[u8]) -> io::Result<Vec<u8>> {
        let nonce: [u8; NONCE] = rand::random();
        let mut sealed = Vec::with_capacity(NONCE + content.len() + TAG);
        sealed.extend_from_slice(&nonce);
        sealed.extend_from_slice(content);
        let tag = self.cipher().encrypt_in_place_detached(Nonce::from_slice(&nonce), &[], &mut sealed[NONCE..]);
        sealed.extend_from_slice(&tag.map_err(|_| invalid("the content is too large to be encrypted"))?);
        Ok(sealed)
    }

    /// Decrypts what [`Key::seal`] returned. `None`: it was changed, or has another key.
    pub(super) fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_at_checked(NONCE)?;
        let (content, tag) = rest.split_at_checked(rest.len().checked_sub(TAG)?)?;
        let mut content = content.to_vec();
        let opened =
            self.cipher().decrypt_in_place_detached(Nonce::from_slice(nonce), &[], &mut content, Tag::from_slice(tag));
        opened.ok().map(|()| content)
    }

    /// Encrypts this key with a password, and returns the key file.
    pub(super) fn protect(&self, password: &str, hostname: &str) -> io::Result<KeyFile> {
        let salt: [u8; 64] = rand::random();
        let encode = |bytes: &[u8]| STANDARD.encode(bytes);
        let plain = MasterKey {
            mac: MacKey { k: encode(&self.0[32..48]), r: encode(&self.0[48..]) },
            encrypt: encode(&self.0[..32]),
        };
        let data = Self::from_password(password, &salt, LOG_N, R, P)?.seal(&serde_json::to_vec(&plain)?)?;
        Ok(KeyFile {
            created: Timestamp::now(),
            username: "root".to_owned(),
            hostname: hostname.to_owned(),
            kdf: "scrypt".to_owned(),
            n: 1 << LOG_N,
            r: R,
            p: P,
            salt: encode(&salt),
            data: encode(&data),
        })
    }

    /// Reads the key of a repository. `None`: the password is wrong.
    pub(super) fn unlock(file: &KeyFile, password: &str) -> io::Result<Option<Self>> {
        let memory = file.n.saturating_mul(u64::from(file.r)).saturating_mul(128);
        if file.kdf != "scrypt" || !file.n.is_power_of_two() || memory > MAX_MEMORY || file.p > MAX_P {
            return Err(invalid("a key file has unsupported parameters"));
        }
        let log_n = u8::try_from(file.n.trailing_zeros()).unwrap_or(u8::MAX);
        let (salt, data) = (decode(&file.salt)?, decode(&file.data)?);
        let Some(plain) = Self::from_password(password, &salt, log_n, file.r, file.p)?.open(&data) else {
            return Ok(None);
        };
        let plain: MasterKey = serde_json::from_slice(&plain)?;
        let parts = [decode(&plain.encrypt)?, decode(&plain.mac.k)?, decode(&plain.mac.r)?].concat();
        let key = parts.try_into().map_err(|_| invalid("the repository's key has a wrong length"))?;
        Ok(Some(Self(key)))
    }
}

/// Decodes Base64.
pub(super) fn decode(text: &str) -> io::Result<Vec<u8>> {
    STANDARD.decode(text).map_err(|error| invalid(format!("invalid Base64: {error}")))
}

/// Encodes Base64.
pub(super) fn encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}
