//! Encryption with a password, in the format of the program `age` (<https://age-encryption.org/v1>), so that a backup
//! can also be opened without Skep: `age --decrypt FILE`.

use std::io::Read as _;

use age::secrecy::SecretString;
use age::{DecryptError, Decryptor, scrypt};

/// The start of each file.
const VERSION: &[u8] = b"age-encryption.org/v1";
/// The work factor of scrypt: the binary logarithm of its cost. 17 needs 128 MiB and some tenths of a second, as OWASP
/// recommends. The library's default depends on the speed of the machine, so a small server might not open the file.
const WORK_FACTOR: u8 = 17;
/// A higher work factor would need more than 1 GiB.
const MAX_WORK_FACTOR: u8 = 20;

/// Why a file can't be decrypted.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("this is not an encrypted backup")]
    NotEncrypted,
    #[error("the file is not encrypted with a password")]
    NoPassword,
    #[error("the password is wrong, or the start of the file is damaged")]
    WrongPassword,
    #[error("the file needs too much memory to open (scrypt with a work factor of {0})")]
    WorkFactor(u8),
    #[error("the file is damaged or incomplete")]
    Damaged,
}

impl From<DecryptError> for Error {
    fn from(error: DecryptError) -> Self {
        match error {
            DecryptError::NoMatchingKeys => Self::NoPassword,
            DecryptError::DecryptionFailed | DecryptError::KeyDecryptionFailed => Self::WrongPassword,
            DecryptError::ExcessiveWork { required, .. } => Self::WorkFactor(required),
            _ => Self::Damaged,
        }
    }
}

/// Encrypts `plain`.
pub(super) fn encrypt(plain: &[u8], password: &str) -> anyhow::Result<Vec<u8>> {
    encrypt_with(plain, password, WORK_FACTOR)
}

fn encrypt_with(plain: &[u8], password: &str, work_factor: u8) -> anyhow::Result<Vec<u8>> {
    let mut recipient = scrypt::Recipient::new(SecretString::from(password));
    recipient.set_work_factor(work_factor);
    Ok(age::encrypt(&recipient, plain)?)
}

/// Decrypts the content of a file.
pub(super) fn decrypt(file: &[u8], password: &str) -> Result<Vec<u8>, Error> {
    if !file.starts_with(VERSION) {
        return Err(Error::NotEncrypted);
    }
    let mut identity = scrypt::Identity::new(SecretString::from(password));
    identity.set_max_work_factor(MAX_WORK_FACTOR);
    let mut reader = Decryptor::new_buffered(file)?.decrypt(std::iter::once(&identity as _))?;
    let mut plain = Vec::with_capacity(file.len());
    reader.read_to_end(&mut plain).map_err(|_| Error::Damaged)?;
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use anyhow::Result;

    use super::*;

    /// Size of the encrypted pieces in bytes, without their tags.
    const CHUNK: usize = 64 << 10;
    const TAG: usize = 16;
    const DAMAGED: &str = "the file is damaged or incomplete";

    /// `sample.age` was made with `age --passphrase`.
    #[test]
    fn files_of_the_program_age_are_decrypted() -> Result<()> {
        assert_eq!(decrypt(include_bytes!("sample.age"), "open sesame")?, b"made by age\n");
        Ok(())
    }

    #[test]
    fn damage_is_detected_and_explained() -> Result<()> {
        let whole = encrypt_with(&[7; 2 * CHUNK + 10], "open sesame", 4)?;
        let content = whole.len() - 2 * CHUNK - 10 - 3 * TAG;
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
