//! Creates certificate requests and parses node certificates. Pure except for random numbers.
//!
//! Parsing does not verify signatures; TLS does that.

use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData};
use skep_proto::v1::Role;
use x509_parser::prelude::{FromDer, X509Certificate, X509Name};

use crate::peer::Peer;

/// Organisational unit of a worker's certificate, and one of its alternative names.
pub const WORKER: &str = "swarm-worker";

/// Organisational unit of a manager's certificate, and one of its alternative names. TLS clients check this name.
pub const MANAGER: &str = "swarm-manager";

/// Why a certificate or key can't be used.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    /// Not an X.509 certificate.
    #[error("not a certificate: {0}")]
    Malformed(String),
    /// A certificate, but not a node's.
    #[error("not a node's certificate: {0}")]
    NotANode(&'static str),
    /// The private key is invalid, or could not be created.
    #[error("the private key can't be used: {0}")]
    Key(String),
}

/// The content of a node certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The node's id.
    pub subject: Peer,
    /// Start of the validity: [`super::BACKDATE`] before the certificate was created.
    pub not_before: SystemTime,
    /// End of the validity.
    pub not_after: SystemTime,
    /// The public key, an uncompressed P-256 point.
    pub public_key: Vec<u8>,
}

/// The organisational unit in certificates of this role.
pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Worker => WORKER,
        Role::Manager => MANAGER,
    }
}

/// Parses a certificate (DER).
///
/// # Errors
/// [`Error::Malformed`], [`Error::NotANode`].
pub fn read(der: &[u8]) -> Result<Certificate, Error> {
    let (rest, parsed) = X509Certificate::from_der(der).map_err(|error| Error::Malformed(error.to_string()))?;
    if !rest.is_empty() {
        return Err(Error::Malformed("trailing data after the certificate".into()));
    }
    let subject = parsed.subject();
    let role = match only(subject.iter_organizational_unit()) {
        Some(WORKER) => Role::Worker,
        Some(MANAGER) => Role::Manager,
        _ => return Err(Error::NotANode("its organisational unit is neither swarm-worker nor swarm-manager")),
    };
    let node_id = node_id(subject).ok_or(Error::NotANode("its common name is not a node's id"))?;
    let cluster_id = only(subject.iter_organization()).ok_or(Error::NotANode("it has no cluster id"))?.to_owned();
    Ok(Certificate {
        subject: Peer { node_id: node_id.into(), role, cluster_id },
        not_before: time(parsed.validity().not_before.timestamp()),
        not_after: time(parsed.validity().not_after.timestamp()),
        public_key: parsed.public_key().subject_public_key.data.to_vec(),
    })
}

/// The common name in the subject of any certificate (DER).
pub fn common_name(der: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    node_id(certificate.subject())
}

/// The name and the public key of a CA certificate (DER), both DER: what [`skep_proto::v1::CertificateIssuer`]
/// contains.
///
/// # Errors
/// [`Error::Malformed`].
pub fn issuer(der: &[u8]) -> Result<(Vec<u8>, Vec<u8>), Error> {
    let (_, parsed) = X509Certificate::from_der(der).map_err(|error| Error::Malformed(error.to_string()))?;
    Ok((parsed.subject().as_raw().to_vec(), parsed.public_key().raw.to_vec()))
}

/// Creates a private key (PKCS #8, PEM) and a certificate request for it (PKCS #10, DER).
///
/// # Errors
/// The system returns no random numbers.
pub fn request() -> Result<(String, Vec<u8>), Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|error| Error::Key(error.to_string()))?;
    // The CA sets the subject.
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    let request = params.serialize_request(&key).map_err(|error| Error::Key(error.to_string()))?;
    Ok((key.serialize_pem(), request.der().to_vec()))
}

/// The public key of a private key (PEM), in the format of [`Certificate::public_key`].
///
/// # Errors
/// [`Error::Key`].
pub fn public_key(key_pem: &str) -> Result<Vec<u8>, Error> {
    KeyPair::from_pem(key_pem).map(|key| key.der_bytes().to_vec()).map_err(|error| Error::Key(error.to_string()))
}

fn node_id(subject: &X509Name<'_>) -> Option<String> {
    only(subject.iter_common_name()).filter(|name| !name.is_empty()).map(str::to_owned)
}

/// The value of an attribute. `None` if there are several, because that would be ambiguous.
fn only<'a>(mut values: impl Iterator<Item = &'a x509_parser::x509::AttributeTypeAndValue<'a>>) -> Option<&'a str> {
    let value = values.next()?;
    if values.next().is_some() { None } else { value.as_str().ok() }
}

fn time(seconds: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or_default())
}
