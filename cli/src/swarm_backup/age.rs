//! Encryption with a password, in the format of the program `age` (<https://age-encryption.org/v1>), so that a backup can also be
//! opened without Skep: `age --decrypt FILE`.
//!
//! The `age` crate is not used, because it has 30 further dependencies, most of them for translations.

use anyhow::{Result, bail};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::{hkdf, hmac};

const VERSION: &str = "age-encryption.org/v1";
/// The work factor of scrypt: the binary logarithm of its cost. 17 needs 128 MiB and some tenths of a second, as OWASP
/// recommends.
const WORK_FACTOR: u8 = 17;
/// A higher work factor would need more than 1 GiB.
const MAX_WORK_FACTOR: u8 = 20;
/// Size of the encrypted pieces in bytes, without their tags.
const CHUNK: usize = 64 << 10;
/// Size limit of the header in bytes. That of a file with a password has about 150.
const MAX_HEADER: usize = 16 << 10;

type Key = [u8; 32];
/// The random key of a file.
type FileKey = [u8; 16];

const DAMAGED: &str = "the file is damaged or incomplete";

/// Encrypts `plain`.
pub(super) fn encrypt(plain: &[u8], password: &str) -> Result<Vec<u8>> {
    encrypt_with(plain, password, WORK_FACTOR, &random()?, &random()?, &random()?)
}

fn random<const N: usize>() -> Result<[u8; N]> {
    match ring::rand::generate(&ring::rand::SystemRandom::new()) {
        Ok(random) => Ok(random.expose()),
        Err(_) => bail!("the system provides no random numbers"),
    }
}

fn encrypt_with(
    plain: &[u8],
    password: &str,
    work_factor: u8,
    salt: &[u8; 16],
    file_key: &FileKey,
    nonce: &[u8; 16],
) -> Result<Vec<u8>> {
    let mut wrapped = file_key.to_vec();
    seal(&cipher(&password_key(password, salt, work_factor)?), [0; NONCE_LEN], &mut wrapped)?;
    let (salt, wrapped) = (BASE64_STANDARD_NO_PAD.encode(salt), BASE64_STANDARD_NO_PAD.encode(wrapped));
    let header = format!("{VERSION}\n-> scrypt {salt} {work_factor}\n{wrapped}\n---");
    let tag = hmac::sign(&header_key(file_key), header.as_bytes());
    let mut file = format!("{header} {}\n", BASE64_STANDARD_NO_PAD.encode(tag)).into_bytes();
    file.extend_from_slice(nonce);
    let key = cipher(&derive(file_key, nonce, b"payload"));
    let mut chunks = plain.chunks(CHUNK).peekable();
    let mut number = 0;
    loop {
        let mut chunk = chunks.next().unwrap_or_default().to_vec();
        let is_last = chunks.peek().is_none();
        seal(&key, chunk_nonce(number, is_last), &mut chunk)?;
        file.extend_from_slice(&chunk);
        number += 1;
        if is_last {
            return Ok(file);
        }
    }
}

/// Decrypts the content of a file.
pub(super) fn decrypt(file: &[u8], password: &str) -> Result<Vec<u8>> {
    if !file.starts_with(VERSION.as_bytes()) {
        bail!("this is not an encrypted backup");
    }
    let (header, rest) = split_header(file)?;
    let (file_key, tag) = open_header(header, password)?;
    let Some(end) = header.rfind("---") else { bail!(DAMAGED) };
    if hmac::verify(&header_key(&file_key), &header.as_bytes()[..end + 3], &tag).is_err() {
        bail!(DAMAGED);
    }
    let Some((nonce, body)) = rest.split_first_chunk::<16>() else { bail!(DAMAGED) };
    let key = cipher(&derive(&file_key, nonce, b"payload"));
    let mut plain = Vec::with_capacity(body.len());
    let mut chunks = body.chunks(CHUNK + MAX_TAG_LEN).enumerate().peekable();
    if chunks.peek().is_none() {
        bail!(DAMAGED);
    }
    while let Some((number, chunk)) = chunks.next() {
        let nonce = chunk_nonce(number as u64, chunks.peek().is_none());
        let mut chunk = chunk.to_vec();
        match key.open_in_place(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut chunk) {
            Ok(opened) => plain.extend_from_slice(opened),
            Err(_) => bail!(DAMAGED),
        }
    }
    Ok(plain)
}

/// The lines up to the one that starts with `---`, and the encrypted content after them.
fn split_header(file: &[u8]) -> Result<(&str, &[u8])> {
    let start = &file[..file.len().min(MAX_HEADER)];
    let last_line = start.windows(5).position(|bytes| bytes == b"\n--- ").map(|at| at + 1);
    let end = last_line.and_then(|at| Some(at + start[at..].iter().position(|byte| *byte == b'\n')?));
    match end.map(|end| (std::str::from_utf8(&file[..end]), &file[end + 1..])) {
        Some((Ok(header), rest)) => Ok((header, rest)),
        _ => bail!(DAMAGED),
    }
}

/// The key of the file, and the tag of the header.
fn open_header(header: &str, password: &str) -> Result<(FileKey, Vec<u8>)> {
    let lines: Vec<&str> = header.lines().collect();
    let [_, recipient, wrapped, tag] = lines.as_slice() else { bail!("the file is not encrypted with a password") };
    let ["->", "scrypt", salt, work_factor] = recipient.split(' ').collect::<Vec<_>>()[..] else {
        bail!("the file is not encrypted with a password");
    };
    let decode = |text: &str| BASE64_STANDARD_NO_PAD.decode(text).unwrap_or_default();
    let (Ok(salt), Ok(work_factor)) = (<[u8; 16]>::try_from(decode(salt)), work_factor.parse()) else { bail!(DAMAGED) };
    if work_factor > MAX_WORK_FACTOR {
        bail!("the file needs too much memory to open (scrypt with a work factor of {work_factor})");
    }
    let mut wrapped = decode(wrapped);
    if wrapped.len() != size_of::<FileKey>() + MAX_TAG_LEN {
        bail!(DAMAGED);
    }
    let key = cipher(&password_key(password, &salt, work_factor)?);
    let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
    let opened =
        key.open_in_place(nonce, Aad::empty(), &mut wrapped).ok().and_then(|key| FileKey::try_from(&*key).ok());
    let Some(file_key) = opened else { bail!("the password is wrong, or the start of the file is damaged") };
    Ok((file_key, decode(tag.trim_start_matches("--- "))))
}

fn password_key(password: &str, salt: &[u8; 16], work_factor: u8) -> Result<Key> {
    let mut key = Key::default();
    let salt = [format!("{VERSION}/scrypt").as_bytes(), salt].concat();
    let params = scrypt::Params::new(work_factor, 8, 1, key.len()).map_err(anyhow::Error::msg)?;
    scrypt::scrypt(password.as_bytes(), &salt, &params, &mut key).map_err(anyhow::Error::msg)?;
    Ok(key)
}

fn header_key(file_key: &FileKey) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &derive(file_key, &[], b"header"))
}

/// Derives a key with HKDF and SHA-256.
fn derive(file_key: &FileKey, salt: &[u8], purpose: &[u8]) -> Key {
    let mut key = Key::default();
    let derived = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(file_key);
    // Fails only for keys of more than 8,160 bytes.
    let _ = derived.expand(&[purpose], hkdf::HKDF_SHA256).and_then(|derived| derived.fill(&mut key));
    key
}

#[expect(clippy::expect_used, reason = "fails only for a key of another length")]
fn cipher(key: &Key) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("32 bytes"))
}

fn seal(key: &LessSafeKey, nonce: [u8; NONCE_LEN], bytes: &mut Vec<u8>) -> Result<()> {
    match key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), bytes) {
        Ok(()) => Ok(()),
        Err(_) => bail!("the content can't be encrypted"),
    }
}

/// The number of a piece, and whether it is the last one.
fn chunk_nonce(number: u64, is_last: bool) -> [u8; NONCE_LEN] {
    let mut nonce = [0; NONCE_LEN];
    nonce[3..11].copy_from_slice(&number.to_be_bytes());
    nonce[11] = u8::from(is_last);
    nonce
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quick(plain: &[u8]) -> Result<Vec<u8>> {
        encrypt_with(plain, "open sesame", 4, &[1; 16], &[2; 16], &[3; 16])
    }

    #[test]
    fn content_of_any_length_is_decrypted() -> Result<()> {
        for length in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 2 * CHUNK] {
            let plain: Vec<u8> = (0..length).map(|n| n.to_le_bytes()[0]).collect();
            assert_eq!(decrypt(&quick(&plain)?, "open sesame")?, plain, "{length} bytes");
        }
        Ok(())
    }

    /// `sample.age` was made with `age --passphrase`.
    #[test]
    fn a_file_of_the_program_age_is_decrypted() -> Result<()> {
        assert_eq!(decrypt(include_bytes!("sample.age"), "open sesame")?, b"made by age\n");
        Ok(())
    }

    #[test]
    fn damage_is_detected_and_explained() -> Result<()> {
        let whole = quick(&[7; 2 * CHUNK + 10])?;
        let content = whole.len() - 2 * CHUNK - 10 - 3 * MAX_TAG_LEN;
        let changed = |at: usize| {
            let mut file = whole.clone();
            file[at] ^= 1;
            file
        };
        let text = |from: &str, to: &str| {
            let header = String::from_utf8_lossy(&whole[..content - 16]).replacen(from, to, 1);
            [header.as_bytes(), &whole[content - 16..]].concat()
        };
        let without_second = [&whole[..content + CHUNK + 16], &whole[content + 2 * (CHUNK + 16)..]].concat();
        let cases: [(&str, Vec<u8>, &str, &str); 12] = [
            ("another password", whole.clone(), "Open sesame", "the password is wrong"),
            ("another file", b"PK\x03\x04".to_vec(), "open sesame", "not an encrypted backup"),
            ("an empty file", Vec::new(), "open sesame", "not an encrypted backup"),
            ("half of the header", whole[..60].to_vec(), "open sesame", DAMAGED),
            ("only the header", whole[..content - 16].to_vec(), "open sesame", DAMAGED),
            ("without content", whole[..content].to_vec(), "open sesame", DAMAGED),
            ("without the last piece", whole[..content + 2 * (CHUNK + 16)].to_vec(), "open sesame", DAMAGED),
            ("without the last byte", whole[..whole.len() - 1].to_vec(), "open sesame", DAMAGED),
            ("without the second piece", without_second, "open sesame", DAMAGED),
            ("a changed byte", changed(content + CHUNK), "open sesame", DAMAGED),
            ("a changed tag", text("--- ", "--- A"), "open sesame", DAMAGED),
            ("too much work", text(" 4\n", " 30\n"), "open sesame", "too much memory"),
        ];
        for (name, file, password, expected) in cases {
            let error = decrypt(&file, password).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(error.contains(expected), "{name}: {error}");
        }
        let other = text("-> scrypt", "-> X25519");
        assert!(decrypt(&other, "open sesame").is_err_and(|error| error.to_string().contains("with a password")));
        Ok(())
    }
}
