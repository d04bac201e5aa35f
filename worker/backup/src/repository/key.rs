//! The key of a repository. The library does not export its cipher, which locks and the limit of decompressed sizes
//! need.

use std::io;

use aes256ctr_poly1305aes::aead::Aead as _;
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes, Key, Nonce};
use parking_lot::Mutex;
use rustic_core::repofile::{KeyFile, MasterKey};

use super::invalid;
use super::store::{CONFIG, FileKind, FileStore};

/// Size of the nonce at the beginning of encrypted content, in bytes.
const NONCE: usize = 16;
/// Number of keys that a password is tried with. Each attempt takes some tenths of a second.
const MAX_KEYS: usize = 20;
/// Maximum memory for the derivation of a key in bytes: 128 * N * r. New keys need 128 MiB.
const MAX_MEMORY: u64 = 1 << 30;
const MAX_P: u32 = 16;

/// Encrypts and authenticates with the key of a repository.
pub(super) struct Cipher([u8; 64]);

impl Cipher {
    pub(super) fn new(key: &MasterKey) -> io::Result<Self> {
        let parts = [key.encrypt.as_slice(), key.mac.k.as_slice(), key.mac.r.as_slice()].concat();
        parts.try_into().map(Self).map_err(|_| invalid("the repository's key has a wrong length"))
    }

    fn aead(&self) -> Aes256CtrPoly1305Aes {
        Aes256CtrPoly1305Aes::new(Key::from_slice(&self.0))
    }

    pub(super) fn seal(&self, content: &[u8]) -> io::Result<Vec<u8>> {
        let nonce: [u8; NONCE] = rand::random();
        let sealed = self.aead().encrypt(Nonce::from_slice(&nonce), content);
        Ok([&nonce[..], &sealed.map_err(|_| invalid("the content is too large to be encrypted"))?[..]].concat())
    }

    /// `None`: the content was changed, or has another key.
    pub(super) fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_at_checked(NONCE)?;
        self.aead().decrypt(Nonce::from_slice(nonce), rest).ok()
    }
}

/// Finds the key that a password gives access to, and that decrypts `config`, the content of the file [`CONFIG`].
///
/// A password can also open the key file of a program that lost the race to create the repository. Key files are not
/// authenticated, and the library accepts any cost in them.
pub(super) fn unlock(store: &dyn FileStore, config: &[u8], target: &str, password: &str) -> io::Result<MasterKey> {
    // Backups with the same schedule derive their keys one after the other, so that the memory does not add up.
    static DERIVATION: Mutex<()> = Mutex::new(());
    let mut refusal = format!("wrong password for {target}");
    for listed in store.list(FileKind::Key)?.iter().take(MAX_KEYS) {
        let path = FileKind::Key.path(&listed.id);
        let Some(content) = store.read(&path)? else { continue };
        let Some(file) = serde_json::from_slice(&content).ok().filter(is_affordable) else {
            refusal = format!("wrong password for {target}, or {path} is damaged or has unsupported parameters");
            continue;
        };
        let _turn = DERIVATION.lock();
        let Ok(found) = file.key_from_password(&password) else { continue };
        let mut key = MasterKey::new();
        (key.encrypt, key.mac.k, key.mac.r) = found.to_keys();
        if Cipher::new(&key)?.open(config).is_some() {
            return Ok(key);
        }
        refusal = format!("the file {CONFIG} of {target} is damaged: no key with this password decrypts it");
    }
    Err(invalid(refusal))
}

fn is_affordable(file: &KeyFile) -> bool {
    let memory = (u64::from(file.n) + u64::from(file.p)).saturating_mul(file.r.into()).saturating_mul(128);
    file.kdf == "scrypt" && file.n.is_power_of_two() && memory <= MAX_MEMORY && file.p <= MAX_P
}
