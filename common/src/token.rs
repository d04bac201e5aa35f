//! The text of a token for the API, which nodes and clients read: `SKEP-1-<SHA-256 of the root certificate>-<secret>`.

use sha2::{Digest as _, Sha256};

/// The beginning of all tokens. Scanners for leaked secrets can look for it.
pub const PREFIX: &str = "SKEP-1-";

/// The TLS server name for which a manager shows a certificate of the swarm's CA. No certificate of a node has it.
pub const SERVER_NAME: &str = "skep-api";

/// The hexadecimal digits of each part.
const DIGITS: usize = 64;

/// A text that has the form of a token.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenText(String);

impl TokenText {
    /// The token for the root certificate with this digest.
    pub fn new(root_digest: &[u8; 32], secret: &[u8; 32]) -> Self {
        Self(format!("{PREFIX}{}-{}", hex::encode(root_digest), hex::encode(secret)))
    }

    /// Checks the form. White space around the text is ignored.
    pub fn parse(text: &str) -> Option<Self> {
        let (root, secret) = text.trim().strip_prefix(PREFIX)?.split_once('-')?;
        let is_valid = |part: &str| part.len() == DIGITS && part.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_valid(root) && is_valid(secret)).then(|| Self(text.trim().to_owned()))
    }

    /// Whether the token is for the swarm with this root certificate (DER).
    pub fn names_root(&self, certificate: &[u8]) -> bool {
        self.0[PREFIX.len()..].starts_with(&digest(certificate))
    }

    /// What managers store. The secret is random, so a fast hash without a salt is enough.
    pub fn digest(&self) -> String {
        digest(self.0.as_bytes())
    }

    /// The whole text, with the secret.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for TokenText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenText")
    }
}

fn digest(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}
