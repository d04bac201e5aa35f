//! Join tokens: `SWMTKN-1-<digest of the root certificate>-<secret>`, both in base 36 (50 and 25 digits). Pure.
//!
//! With the digest, a joining node verifies the cluster before it sends the secret. The secret consists of 8 random
//! bytes and their HMAC (8 bytes) with a key that only managers have, derived from the root's private key. So a guess
//! is right with a probability of 2^-128, and managers can distinguish a rotated token from one that was never valid.
//! Only the current token of a role is valid.

use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use skep_common::Hinted;
use skep_proto::v1::{JoinTokens, Role};

use super::base36;
use super::root::{self, RootCa};

const PREFIX: &str = "SWMTKN-1-";
const DIGEST_DIGITS: usize = 50;
const SECRET_DIGITS: usize = 25;
/// The number of random bytes in the secret.
const NONCE: usize = 8;

/// What to do about a text that is not a join token.
const MALFORMED_HINT: &str = "run `skep swarm join-token worker` (or manager) on a manager to get it; a token has the form \
                              SWMTKN-1-<50 characters>-<25 characters>";

/// Why a text is not a join token, or why no token could be created.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    /// The text is not a join token.
    #[error("{}", Hinted::new(format!("this is not a join token: {reason}"), MALFORMED_HINT))]
    Malformed {
        /// The invalid part. Does not contain the token.
        reason: &'static str,
    },
    /// The cluster's root CA can't be used.
    #[error("no join token can be created: {0}")]
    Root(#[from] root::Error),
    /// The system returned no random numbers.
    #[error("no join token can be created: the system's random number generator failed")]
    Random,
}

/// A join token.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    digest: [u8; 32],
    secret: [u8; 16],
}

impl std::fmt::Debug for JoinToken {
    /// The secret must not appear in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinToken").field("digest", &self.digest_text()).finish_non_exhaustive()
    }
}

/// The result of checking a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Validity {
    /// Nodes with this token can join with this role.
    Valid(Role),
    /// The token was valid for this role, and was replaced.
    Rotated(Role),
    /// The token is for a cluster with another root CA.
    OtherCluster,
    /// The secret was never valid in this cluster.
    Wrong,
}

impl JoinToken {
    /// Creates a random token.
    ///
    /// # Errors
    /// The system returns no random numbers.
    pub fn generate(root: &RootCa, role: Role) -> Result<Self, Error> {
        let mut secret = [0; 16];
        SystemRandom::new().fill(&mut secret[..NONCE]).map_err(|_| Error::Random)?;
        let code = authentication_code(root, role, &secret[..NONCE]);
        secret[NONCE..].copy_from_slice(&code);
        Ok(Self { digest: root.digest(), secret })
    }

    /// Parses a token. White space around it is ignored.
    ///
    /// # Errors
    /// [`Error::Malformed`].
    pub fn parse(text: &str) -> Result<Self, Error> {
        let malformed = |reason| Error::Malformed { reason };
        let rest = text.trim().strip_prefix(PREFIX).ok_or_else(|| malformed("it does not begin with SWMTKN-1-"))?;
        let (digest, secret) = rest.split_once('-').ok_or_else(|| malformed("the part after the digest is missing"))?;
        if digest.len() != DIGEST_DIGITS {
            return Err(malformed("its digest does not have 50 characters"));
        }
        if secret.len() != SECRET_DIGITS {
            return Err(malformed("its secret does not have 25 characters"));
        }
        Ok(Self {
            digest: base36::decode(digest).ok_or_else(|| malformed("its digest is not a number in base 36"))?,
            secret: base36::decode(secret).ok_or_else(|| malformed("its secret is not a number in base 36"))?,
        })
    }

    /// SHA-256 of the cluster's root certificate (DER).
    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }

    /// The digest in the format of the token.
    pub fn digest_text(&self) -> String {
        base36::encode(&self.digest, DIGEST_DIGITS)
    }

    /// Checks the token, in constant time.
    pub fn check(&self, root: &RootCa, current: &JoinTokens) -> Validity {
        if !root.is_named_by(&self.digest) {
            return Validity::OtherCluster;
        }
        let mut validity = Validity::Wrong;
        // Current tokens are checked last, because they also have a valid authentication code.
        for role in [Role::Worker, Role::Manager] {
            if is_equal(&self.secret[NONCE..], &authentication_code(root, role, &self.secret[..NONCE])) {
                validity = Validity::Rotated(role);
            }
        }
        for (text, role) in [(&current.worker, Role::Worker), (&current.manager, Role::Manager)] {
            if Self::parse(text).is_ok_and(|token| is_equal(&self.secret, &token.secret)) {
                validity = Validity::Valid(role);
            }
        }
        validity
    }
}

impl std::fmt::Display for JoinToken {
    /// The complete token, including its secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{PREFIX}{}-{}", self.digest_text(), base36::encode(&self.secret, SECRET_DIGITS))
    }
}

/// The digest of a root certificate in the format of tokens, for messages.
pub fn digest_text(digest: &[u8; 32]) -> String {
    base36::encode(digest, DIGEST_DIGITS)
}

fn authentication_code(root: &RootCa, role: Role, nonce: &[u8]) -> [u8; 16 - NONCE] {
    let mut context = hmac::Context::with_key(root.token_key());
    context.update(if role == Role::Manager { b"manager" } else { b"worker " });
    context.update(nonce);
    let mut code = [0; 16 - NONCE];
    code.copy_from_slice(&context.sign().as_ref()[..16 - NONCE]);
    code
}

/// Compares in constant time, with the HMACs of both values. The key has no meaning.
fn is_equal(a: &[u8], b: &[u8]) -> bool {
    let key = hmac::Key::new(hmac::HMAC_SHA256, b"comparison");
    hmac::verify(&key, a, hmac::sign(&key, b).as_ref()).is_ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::SystemTime;

    use super::*;

    fn tokens(root: &RootCa) -> JoinTokens {
        JoinTokens {
            worker: JoinToken::generate(root, Role::Worker).unwrap().to_string(),
            manager: JoinToken::generate(root, Role::Manager).unwrap().to_string(),
        }
    }

    #[test]
    fn a_token_has_the_documented_format_and_can_be_parsed() {
        let root = RootCa::create(SystemTime::now()).unwrap();
        let token = JoinToken::generate(&root, Role::Worker).unwrap();
        let text = token.to_string();
        let parts: Vec<&str> = text.split('-').collect();
        assert_eq!((parts[0], parts[1], parts[2].len(), parts[3].len()), ("SWMTKN", "1", 50, 25));
        assert_eq!(JoinToken::parse(&format!(" {text}\n")).unwrap(), token);
        assert_ne!(JoinToken::generate(&root, Role::Worker).unwrap(), token);
        assert!(!format!("{token:?}").contains(parts[3]), "the secret must not be in debug output");
    }

    #[test]
    fn malformed_tokens_are_refused_with_a_reason() {
        let (digest, secret) = ("1".repeat(50), "2".repeat(25));
        let table = [
            (String::new(), "begin with"),
            ("SWMTKN-2-x-y".into(), "begin with"),
            (format!("SWMTKN-1-{digest}"), "missing"),
            (format!("SWMTKN-1-{}-{secret}", "1".repeat(49)), "50 characters"),
            (format!("SWMTKN-1-{digest}-{}", "2".repeat(26)), "25 characters"),
            (format!("SWMTKN-1-{}-{secret}", "Z".repeat(50)), "digest is not a number"),
            (format!("SWMTKN-1-{}-{secret}", "z".repeat(50)), "digest is not a number"),
            (format!("SWMTKN-1-{digest}-{}", "_".repeat(25)), "secret is not a number"),
        ];
        for (text, reason) in table {
            let error = JoinToken::parse(&text).unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn a_token_of_docker_has_the_digest_of_the_pem_text() {
        let root = RootCa::create(SystemTime::now()).unwrap();
        let digest = ring::digest::digest(&ring::digest::SHA256, root.certificate_pem().as_bytes());
        let token = JoinToken { digest: digest.as_ref().try_into().unwrap(), secret: [7; 16] };
        let current = JoinTokens { worker: token.to_string(), manager: String::new() };
        assert_eq!(token.check(&root, &current), Validity::Valid(Role::Worker));
        let other = RootCa::create(SystemTime::now()).unwrap();
        assert_eq!(token.check(&other, &current), Validity::OtherCluster);
    }

    #[test]
    fn only_the_current_tokens_are_valid() {
        let (root, other) = (RootCa::create(SystemTime::now()).unwrap(), RootCa::create(SystemTime::now()).unwrap());
        let (before, now) = (tokens(&root), tokens(&root));
        let guess = JoinToken { digest: root.digest(), secret: [7; 16] }.to_string();
        let table = [
            (now.worker.clone(), Validity::Valid(Role::Worker)),
            (now.manager.clone(), Validity::Valid(Role::Manager)),
            (before.worker, Validity::Rotated(Role::Worker)),
            (before.manager, Validity::Rotated(Role::Manager)),
            (guess, Validity::Wrong),
            (tokens(&other).worker, Validity::OtherCluster),
        ];
        for (text, validity) in table {
            assert_eq!(JoinToken::parse(&text).unwrap().check(&root, &now), validity, "{text}");
        }
        // In a cluster without tokens, no token is valid.
        let none = JoinTokens::default();
        assert_eq!(JoinToken::parse(&now.worker).unwrap().check(&root, &none), Validity::Rotated(Role::Worker));
    }
}
