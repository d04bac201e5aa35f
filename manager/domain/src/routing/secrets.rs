//! Reads the secrets that labels of routes name: certificates, and users for basic authentication.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_common::labels::{HostName, Value};
use skep_proto::time::UnixTime;
use skep_proto::v1::Secret;
use skep_state::State;
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384};
use x509_parser::prelude::{GeneralName, Pem, X509Certificate};
use x509_parser::public_key::PublicKey;

/// The largest chain with its key. Each router gets it once for each name.
const MAX_PEM: usize = 32 * 1024;
/// The largest list of users; about 800. Each router gets it once for each service.
const MAX_USERS_BYTES: usize = 64 * 1024;
/// The costs of bcrypt that routers accept. The highest one takes a second for each wrong password.
const BCRYPT_COSTS: std::ops::RangeInclusive<u8> = 4..=14;

/// Why routers can't use a secret. `Display` follows its name, and never shows its content.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    #[error("does not exist")]
    Missing,
    #[error(
        "needs a certificate chain and its unencrypted key in PEM format, 32 KiB at most: `cat fullchain.pem privkey.pem`"
    )]
    NoPair,
    #[error("has a type of key that routers can't use: use ECDSA with P-256 or P-384, or RSA with 2048 to 4096 bits")]
    KeyType,
    #[error("has a key that does not belong to its first certificate")]
    OtherKey,
    #[error("has a certificate that is not valid for {0}")]
    OtherNames(HostName),
    #[error("is invalid in line {0}: use the output of `htpasswd -nB USER`, with a cost of 14 at most")]
    NoUser(usize),
    #[error("has more than 64 KiB of users: use skep.http.forward-auth for so many")]
    TooManyUsers,
}

/// The current version of the secret with exactly this name.
pub(super) fn named(state: &State, name: &str) -> Result<Arc<Secret>, Unusable> {
    let is_current = |secret: &Arc<Secret>| secret.name() == name && !secret.spec().annotations().is_former_version();
    state.find_secret(name).ok().filter(is_current).ok_or(Unusable::Missing)
}

/// A certificate that a user has stored, with its key.
#[derive(Debug)]
pub(super) struct OwnCertificate {
    names: Vec<HostName>,
    pub(super) expires: UnixTime,
}

impl OwnCertificate {
    pub(super) fn parse(data: &[u8]) -> Result<Self, Unusable> {
        let blocks = blocks(data).ok_or(Unusable::NoPair)?;
        let first =
            |labels: &[&str]| blocks.iter().find(|block| labels.contains(&&*block.label)).ok_or(Unusable::NoPair);
        let leaf = first(&["CERTIFICATE"])?.parse_x509().map_err(|_| Unusable::NoPair)?;
        check_key(&leaf, &first(&["PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY"])?.contents)?;
        let names = leaf.subject_alternative_name().ok().flatten().into_iter().flat_map(|san| &san.value.general_names);
        let host = |name: &GeneralName<'_>| {
            if let GeneralName::DNSName(name) = name { HostName::parse(name).ok() } else { None }
        };
        let expires = Duration::from_secs(leaf.validity().not_after.timestamp().try_into().unwrap_or(0));
        Ok(Self { names: names.filter_map(host).collect(), expires: UnixTime::EPOCH + expires })
    }

    pub(super) fn check_host(&self, host: &HostName) -> Result<(), Unusable> {
        self.names.iter().any(|name| name.covers(host)).then_some(()).ok_or_else(|| Unusable::OtherNames(host.clone()))
    }
}

/// Each form of a private key that routers load contains the public key, so no computation is needed to compare them.
fn check_key(leaf: &X509Certificate<'_>, private_key: &[u8]) -> Result<(), Unusable> {
    let curve = leaf.public_key().algorithm.parameters.as_ref().and_then(|parameters| parameters.as_oid().ok());
    let parsed = leaf.public_key().parsed();
    let public_key = match &parsed {
        Ok(PublicKey::RSA(key)) if (2048..=4096).contains(&key.key_size()) => key.modulus,
        Ok(PublicKey::EC(point)) if [Some(OID_EC_P256), Some(OID_NIST_EC_P384)].contains(&curve) => point.data(),
        _ => return Err(Unusable::KeyType),
    };
    let is_inside = !public_key.is_empty() && private_key.windows(public_key.len()).any(|part| part == public_key);
    is_inside.then_some(()).ok_or(Unusable::OtherKey)
}

fn blocks(data: &[u8]) -> Option<Vec<Pem>> {
    (data.len() <= MAX_PEM).then(|| Pem::iter_from_buffer(data).map(Result::ok).collect())?
}

/// Whether a text has certificates, and nothing else.
pub(super) fn is_bundle(pem: &str) -> bool {
    blocks(pem.as_bytes()).is_some_and(|all| !all.is_empty() && all.iter().all(|block| block.parse_x509().is_ok()))
}

/// The hashes of passwords by user.
pub(super) fn users(data: &[u8]) -> Result<BTreeMap<String, String>, Unusable> {
    let text = String::from_utf8_lossy(data);
    if text.len() > MAX_USERS_BYTES {
        return Err(Unusable::TooManyUsers);
    }
    let lines = text.lines().map(str::trim).zip(1..).filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
    let user = |(line, number): (&str, usize)| match line.split_once(':') {
        Some((user, hash)) if !user.is_empty() && !line.chars().any(char::is_control) && is_bcrypt(hash) => {
            Ok((user.to_owned(), hash.to_owned()))
        }
        _ => Err(Unusable::NoUser(number)),
    };
    lines.map(user).collect()
}

fn is_bcrypt(hash: &str) -> bool {
    let ["", "2a" | "2b" | "2y", cost, digest] = hash.split('$').collect::<Vec<_>>()[..] else { return false };
    digest.len() == 53 && cost.parse().is_ok_and(|cost| BCRYPT_COSTS.contains(&cost))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_users_stays_small_on_its_way_to_the_routers() {
        let count = |name: &str| users(format!("{name}:$2y$05${}", "a".repeat(53)).as_bytes()).map(|all| all.len());
        assert_eq!(count("ada"), Ok(1));
        assert_eq!(count("a\u{1}a"), Err(Unusable::NoUser(1)));
        assert_eq!(count(&"a".repeat(MAX_USERS_BYTES)), Err(Unusable::TooManyUsers));
    }
}
