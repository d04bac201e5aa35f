//! The root certificate of a cluster and its private key. They are created with the cluster and stored in the
//! replicated cluster object, which is encrypted on disk. All managers sign node certificates with them. Pure except
//! for random numbers.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber,
};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use sha2::{Digest, Sha256};
use skep_proto::v1::{self, Role};

use super::certificate;
use crate::peer::Peer;

/// Certificates are valid from this long before they are created, because the clocks of nodes may differ.
pub const BACKDATE: Duration = Duration::from_secs(3600);

/// Default lifetime of a node certificate: 90 days.
pub const DEFAULT_LIFETIME: Duration = skep_proto::DEFAULT_CERTIFICATE_LIFETIME;

/// Common name of the root certificate, and an alternative name of all managers.
pub const CA_NAME: &str = "swarm-ca";

/// Lifetime of the root certificate: 20 years of 365 days.
const ROOT_LIFETIME: Duration = Duration::from_secs(20 * 365 * 86_400);

/// Size limit of a certificate request. A request for a P-256 key has about 250 bytes.
const MAX_REQUEST_BYTES: usize = 8 * 1024;

/// An error of the CA.
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    /// The root certificate is invalid.
    #[error("the cluster's root certificate is invalid: {0}")]
    Certificate(String),
    /// The root key is invalid, or does not match the root certificate.
    #[error("the root key can't be used: {0}")]
    Key(String),
    /// The certificate request is invalid, is not signed with its own key, or has an unsupported key.
    #[error("the certificate request was refused: {0}")]
    Request(String),
    /// The certificate could not be created.
    #[error("the certificate could not be created: {0}")]
    Sign(String),
}

/// A root CA with its private key.
#[derive(Clone)]
pub struct RootCa {
    certificate_pem: String,
    key_pem: String,
    digest: [u8; 32],
    token_key: hmac::Key,
}

impl std::fmt::Debug for RootCa {
    /// The key must not appear in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RootCa").field("digest", &hex::encode(self.digest)).finish_non_exhaustive()
    }
}

impl RootCa {
    /// Creates a root certificate: P-256, valid for 20 years.
    ///
    /// # Errors
    /// The system returns no random numbers.
    pub fn create(now: SystemTime) -> Result<Self, Error> {
        let sign = |error: rcgen::Error| Error::Sign(error.to_string());
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(sign)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, CA_NAME);
        params.serial_number = Some(serial()?);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        set_validity(&mut params, now, ROOT_LIFETIME);
        let certificate = params.self_signed(&key).map_err(sign)?;
        let (certificate_pem, key_pem) = (certificate.pem(), key.serialize_pem());
        Self::load(&v1::RootCa { certificate_pem, key_pem, ..v1::RootCa::default() })
    }

    /// Loads the root CA from the cluster object.
    ///
    /// # Errors
    /// The certificate or the key is invalid. Whether they match is checked when a certificate is signed.
    pub fn load(stored: &v1::RootCa) -> Result<Self, Error> {
        let key = PrivatePkcs8KeyDer::from_pem_slice(stored.key_pem.as_bytes())
            .map_err(|error| Error::Key(error.to_string()))?;
        let derived = Sha256::new().chain_update(b"skep join token\0").chain_update(key.secret_pkcs8_der()).finalize();
        Ok(Self {
            digest: digest(&stored.certificate_pem)?,
            certificate_pem: stored.certificate_pem.clone(),
            key_pem: stored.key_pem.clone(),
            token_key: hmac::Key::new(hmac::HMAC_SHA256, &derived),
        })
    }

    /// Loads a root CA that another program has made. Its key may have the format PKCS #8, SEC 1 (`EC PRIVATE KEY`) or
    /// PKCS #1 (`RSA PRIVATE KEY`).
    ///
    /// # Errors
    /// The certificate is invalid. The key is encrypted, has an unsupported type, or does not belong to the
    /// certificate.
    pub fn import(certificate_pem: &str, key_pem: &str) -> Result<Self, Error> {
        let refused = |reason: &str| Error::Key(reason.to_owned());
        let public_key = public_key(certificate_pem)?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes())
            .map_err(|_| refused("it must be in PEM format, and not encrypted; `openssl pkey` decrypts a key"))?;
        let key = KeyPair::try_from(key.secret_der()).ok().or_else(|| {
            let pkcs8 = PrivatePkcs8KeyDer::from(wrap_in_pkcs8(key.secret_der(), &public_key)?);
            KeyPair::try_from(&pkcs8).ok()
        });
        let key = key.ok_or_else(|| {
            refused(
                "use the key of the certificate, for ECDSA (P-256 or P-384), Ed25519, or RSA with 2048 to 4096 bits",
            )
        })?;
        if key.subject_public_key_info() != public_key {
            return Err(refused("it does not belong to the certificate"));
        }
        let (certificate_pem, key_pem) = (certificate_pem.to_owned(), key.serialize_pem());
        Self::load(&v1::RootCa { certificate_pem, key_pem, ..v1::RootCa::default() })
    }

    /// The root CA for the cluster object, including its private key.
    pub fn to_stored(&self) -> v1::RootCa {
        let (certificate_pem, key_pem) = (self.certificate_pem.clone(), self.key_pem.clone());
        v1::RootCa { certificate_pem, key_pem, ..v1::RootCa::default() }
    }

    /// The certificate, PEM.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// SHA-256 of the certificate (DER).
    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }

    /// Whether a join token with this digest is for the cluster of this root.
    pub fn is_named_by(&self, digest: &[u8; 32]) -> bool {
        is_named_by(&self.certificate_pem, digest).unwrap_or(false)
    }

    /// The public key in the certificate, DER.
    pub(super) fn public_key(&self) -> Result<Vec<u8>, Error> {
        public_key(&self.certificate_pem)
    }

    /// Parses the private key of the CA.
    pub(super) fn key(&self) -> Result<KeyPair, Error> {
        KeyPair::from_pem(&self.key_pem).map_err(|error| Error::Key(error.to_string()))
    }

    pub(super) fn token_key(&self) -> &hmac::Key {
        &self.token_key
    }

    /// Signs a certificate for the key of a PKCS #10 request (DER). Names and role are taken from `subject`, not from
    /// the request. Returns PEM.
    ///
    /// The subject has CN = node id, OU = role, O = cluster id. The alternative names are node id and role, and
    /// `swarm-ca` for a manager. A worker's certificate is valid only for TLS clients.
    ///
    /// # Errors
    /// The request is invalid, not signed with its key, or not for P-256; or the root CA can't sign.
    pub fn sign(&self, request: &[u8], subject: &Peer, lifetime: Duration, now: SystemTime) -> Result<String, Error> {
        let public_key = requested_key(request)?;
        let sign = |error: rcgen::Error| Error::Sign(error.to_string());
        let mut params = CertificateParams::default();
        let role = certificate::role_name(subject.role);
        let name = &mut params.distinguished_name;
        *name = rcgen::DistinguishedName::new();
        name.push(DnType::OrganizationName, subject.cluster_id.as_str());
        name.push(DnType::OrganizationalUnitName, role);
        name.push(DnType::CommonName, subject.node_id.as_str());
        let mut names = vec![subject.node_id.as_str(), role];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if subject.role == Role::Manager {
            names.push(CA_NAME);
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        for name in names {
            params.subject_alt_names.push(SanType::DnsName(name.try_into().map_err(sign)?));
        }
        params.serial_number = Some(serial()?);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, lifetime);
        self.sign_params(&params, &public_key)
    }

    /// Creates a key and a certificate with which a manager serves the Engine API under these names and addresses. It
    /// is no certificate of a node. Returns the certificate in PEM, and the key.
    ///
    /// # Errors
    /// A name is invalid, or the root CA can't sign.
    pub fn sign_for_api(
        &self,
        names: Vec<String>,
        lifetime: Duration,
        now: SystemTime,
    ) -> Result<(String, PrivateKeyDer<'static>), Error> {
        let sign = |error: rcgen::Error| Error::Sign(error.to_string());
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(sign)?;
        let mut params = CertificateParams::new(names).map_err(sign)?;
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, skep_common::token::SERVER_NAME);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.serial_number = Some(serial()?);
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, lifetime);
        Ok((self.sign_params(&params, &key)?, PrivatePkcs8KeyDer::from(key.serialize_der()).into()))
    }

    /// Signs a certificate for a public key. Returns PEM.
    pub(super) fn sign_params(&self, params: &CertificateParams, key: &impl PublicKeyData) -> Result<String, Error> {
        let issuer = Issuer::from_ca_cert_pem(&self.certificate_pem, self.key()?);
        let issuer = issuer.map_err(|error| Error::Certificate(error.to_string()))?;
        Ok(params.signed_by(key, &issuer).map_err(|error| Error::Sign(error.to_string()))?.pem())
    }
}

/// The public key in a certificate (PEM), DER.
fn public_key(certificate_pem: &str) -> Result<Vec<u8>, Error> {
    let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes());
    let der = der.map_err(|error| Error::Certificate(error.to_string()))?;
    let (_, public_key) = certificate::issuer(&der).map_err(|error| Error::Certificate(error.to_string()))?;
    Ok(public_key)
}

/// Converts a key in the format SEC 1 or PKCS #1 to PKCS #8, which adds the algorithm (RFC 5208, 5). The algorithm is
/// taken from the public key (RFC 5280, 4.1).
fn wrap_in_pkcs8(key: &[u8], public_key: &[u8]) -> Option<Vec<u8>> {
    let parts = yasna::parse_der(public_key, |reader| {
        reader.read_sequence(|parts| Ok((parts.next().read_der()?, parts.next().read_der()?)))
    });
    let (algorithm, _) = parts.ok()?;
    Some(yasna::construct_der(|writer| {
        writer.write_sequence(|parts| {
            parts.next().write_u8(0);
            parts.next().write_der(&algorithm);
            parts.next().write_bytes(key);
        });
    }))
}

/// SHA-256 of a certificate (PEM) in DER format. Join tokens contain the digest of the root certificate.
///
/// # Errors
/// [`Error::Certificate`].
pub fn digest(certificate_pem: &str) -> Result<[u8; 32], Error> {
    let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
        .map_err(|error| Error::Certificate(error.to_string()))?;
    Ok(Sha256::digest(&der).into())
}

/// Whether a digest in a join token is that of a root certificate (PEM). Join tokens of Docker have the digest of the
/// PEM text. They are valid in a cluster that was created from a Docker Swarm.
///
/// # Errors
/// [`Error::Certificate`].
pub fn is_named_by(certificate_pem: &str, wanted: &[u8; 32]) -> Result<bool, Error> {
    let of_text: [u8; 32] = Sha256::digest(certificate_pem).into();
    Ok(digest(certificate_pem)? == *wanted || of_text == *wanted)
}

/// The public key of a request. Checks the signature, which proves that the sender has the private key.
fn requested_key(request: &[u8]) -> Result<rcgen::PublicKey, Error> {
    let refused = |reason: &str| Error::Request(reason.to_owned());
    if request.len() > MAX_REQUEST_BYTES {
        return Err(refused("it is larger than 8 KiB"));
    }
    let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(request))
        .map_err(|error| Error::Request(error.to_string()))?;
    let key = request.public_key;
    // An uncompressed P-256 point has 65 bytes. The signature algorithm alone does not determine the curve.
    if PublicKeyData::algorithm(&key) != &PKCS_ECDSA_P256_SHA256 || key.der_bytes().len() != 65 {
        return Err(refused("its key is not a P-256 key"));
    }
    Ok(key)
}

/// A serial number: positive, at most 20 bytes (RFC 5280, 4.1.2.2), with more than 64 random bits.
pub(super) fn serial() -> Result<SerialNumber, Error> {
    let mut bytes = [0_u8; 16];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| Error::Sign("the system's random number generator failed".into()))?;
    bytes[0] = bytes[0] & 0x7f | 0x40;
    Ok(SerialNumber::from_slice(&bytes))
}

/// Sets the validity. Times before 1970 are replaced by 1970.
pub(crate) fn set_validity(params: &mut CertificateParams, now: SystemTime, lifetime: Duration) {
    let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(BACKDATE);
    params.not_after = epoch + now + lifetime.min(ROOT_LIFETIME);
}
