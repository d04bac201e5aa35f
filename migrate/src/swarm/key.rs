//! The keys that encrypt a manager's state.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use crypto_secretbox::aead::{Aead, KeyInit};
use crypto_secretbox::{Nonce, XSalsa20Poly1305};
use prost::Message;
use skep_common::Hinted;

use crate::docker::Sealed;
use crate::{Error, Result, file};

/// The manager's private key, with the keys of its state in the header.
const KEY_FILE: &str = "certificates/swarm-node.key";
/// Headers with a key of the state. While Docker changes the key, both are in use.
const HEADERS: [&str; 2] = ["raft-dek", "raft-dek-pending"];
const UNLOCK_PREFIX: &str = "SWMKEY-1-";
/// Size limit of the key file in bytes.
const MAX_KEY_FILE: u64 = 64 << 10;

/// Values of `Sealed.algorithm`.
const PLAIN: i32 = 0;
const SECRETBOX: i32 = 1;

type Key = [u8; 32];

/// The keys of a manager's state.
pub(super) struct Keys(Vec<Key>);

impl Keys {
    /// Reads the keys in the directory `swarm` of a manager. `unlock_key`: for a locked swarm, `SWMKEY-1-…`.
    pub(super) fn read(directory: &Path, unlock_key: Option<&str>) -> Result<Self> {
        let path = directory.join(KEY_FILE);
        let content = file::read(&path, MAX_KEY_FILE)?;
        let text = String::from_utf8(content).map_err(|_| Error::damaged(&path, "it is not a PEM file"))?;
        let unlock_key = unlock_key.map(|text| parse_unlock_key(text).ok_or(Error::WrongKey)).transpose()?;
        let mut keys = Vec::new();
        for line in text.lines().take_while(|line| !line.is_empty()) {
            let Some((name, value)) = line.split_once(':') else { continue };
            if !HEADERS.contains(&name.trim()) {
                continue;
            }
            let damaged = |why: &str| Error::damaged(&path, format!("header {name}: {why}"));
            let sealed = STANDARD.decode(value.trim()).map_err(|_| damaged("it is not base64"))?;
            let sealed = Sealed::decode(sealed.as_slice()).map_err(|error| damaged(&error.to_string()))?;
            let key = match (sealed.algorithm, &unlock_key) {
                (PLAIN, _) => sealed.data,
                (SECRETBOX, None) => return Err(Error::Locked),
                (SECRETBOX, Some(unlock_key)) => open(&sealed, unlock_key).ok_or(Error::WrongKey)?,
                _ => return Err(fips()),
            };
            keys.push(key.try_into().map_err(|_| damaged("the key does not have 32 bytes"))?);
        }
        if keys.is_empty() {
            let why = "it has no key for the swarm's state: is this the directory of a manager?";
            return Err(Error::damaged(&path, why));
        }
        Ok(Self(keys))
    }

    /// Decrypts a part of the state. `None`: no key fits.
    pub(super) fn open(&self, data: &[u8]) -> Result<Option<Vec<u8>>> {
        let Ok(sealed) = Sealed::decode(data) else { return Ok(None) };
        match sealed.algorithm {
            PLAIN => Ok(Some(sealed.data)),
            SECRETBOX => Ok(self.0.iter().find_map(|key| open(&sealed, key))),
            _ => Err(fips()),
        }
    }
}

fn fips() -> Error {
    let text = "this swarm was created in FIPS mode, which encrypts its state in another way";
    Error::Unsupported(Hinted::new(text, "deploy its stacks to a new swarm").into())
}

fn parse_unlock_key(text: &str) -> Option<Key> {
    STANDARD_NO_PAD.decode(text.trim().strip_prefix(UNLOCK_PREFIX)?).ok()?.try_into().ok()
}

/// The text form of an unlock key; empty without one.
pub(super) fn unlock_key_text(key: &[u8]) -> String {
    if key.is_empty() { String::new() } else { format!("{UNLOCK_PREFIX}{}", STANDARD_NO_PAD.encode(key)) }
}

fn open(sealed: &Sealed, key: &Key) -> Option<Vec<u8>> {
    let nonce: [u8; 24] = sealed.nonce.as_slice().try_into().ok()?;
    XSalsa20Poly1305::new(key.into()).decrypt(&Nonce::from(nonce), sealed.data.as_slice()).ok()
}
