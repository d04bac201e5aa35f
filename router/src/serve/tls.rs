//! Chooses the certificate for a handshake.

use std::collections::HashMap;
use std::sync::Arc;
use std::{fmt, io};

use parking_lot::RwLock;
use rcgen::{CertificateParams, CustomExtension, DnType};
use ring::digest::{SHA256, digest};
use rustls::ServerConfig;
use rustls::crypto::ring::{Ticketer, sign};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_rustls::TlsAcceptor;

use crate::config::{KeyPair, RouterConfig};
use crate::rules::routes::by_host;

/// The protocol that a CA offers for TLS-ALPN-01 (RFC 8737).
pub(super) const ACME: &[u8] = b"acme-tls/1";
pub(super) const HTTP2: &[u8] = b"h2";

pub(super) struct Certificates {
    by_name: RwLock<HashMap<String, Arc<CertifiedKey>>>,
    challenges: RwLock<HashMap<String, Arc<CertifiedKey>>>,
    /// For names without a certificate. It reveals no name of the cluster.
    fallback: Arc<CertifiedKey>,
}

impl Certificates {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            by_name: RwLock::default(),
            challenges: RwLock::default(),
            fallback: self_signed("unknown.invalid", None)?,
        })
    }

    /// Returns the names whose certificates can't be used. They keep their previous ones.
    pub(super) fn replace(&self, config: &RouterConfig, kept: &[String]) -> Vec<String> {
        let (mut by_name, mut unusable) = (HashMap::new(), Vec::new());
        for (name, pair) in &config.certificates {
            match parse(pair) {
                Some(key) => drop(by_name.insert(name.clone(), key)),
                None => unusable.push(name.clone()),
            }
        }
        let known = |name: &String| Some((name.clone(), self.by_name.read().get(name)?.clone()));
        by_name.extend(kept.iter().chain(&unusable).filter_map(known));
        *self.by_name.write() = by_name;
        let challenges = config.challenges.iter().filter_map(|(name, challenge)| {
            let proof =
                CustomExtension::new_acme_identifier(digest(&SHA256, challenge.key_authorization.as_bytes()).as_ref());
            Some((name.clone(), self_signed(name, Some(proof)).ok()?))
        });
        *self.challenges.write() = challenges.collect();
        unusable
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name().unwrap_or_default().trim_end_matches('.');
        if hello.alpn().is_some_and(|offered| offered.eq([ACME])) {
            return self.challenges.read().get(name).cloned();
        }
        Some(by_host(&self.by_name.read(), name).unwrap_or(&self.fallback).clone())
    }
}

impl fmt::Debug for Certificates {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Certificates").finish_non_exhaustive()
    }
}

pub(super) fn acceptor(certificates: Arc<Certificates>) -> Result<TlsAcceptor, rustls::Error> {
    let builder = ServerConfig::builder_with_provider(Arc::new(crate::tls_provider::ring()))
        .with_safe_default_protocol_versions()?;
    let mut config = builder.with_no_client_auth().with_cert_resolver(certificates);
    config.alpn_protocols = [HTTP2, b"http/1.1", b"http/1.0", ACME].map(Vec::from).into();
    config.ticketer = Ticketer::new()?;
    Ok(Arc::new(config).into())
}

fn parse(pair: &KeyPair) -> Option<Arc<CertifiedKey>> {
    let pem = pair.pem.0.as_bytes();
    let chain = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().ok()?;
    CertifiedKey::from_der(chain, PrivateKeyDer::from_pem_slice(pem).ok()?, &crate::tls_provider::ring())
        .ok()
        .map(Arc::new)
}

fn self_signed(name: &str, extension: Option<CustomExtension>) -> io::Result<Arc<CertifiedKey>> {
    let key = rcgen::KeyPair::generate().map_err(io::Error::other)?;
    let mut params = CertificateParams::new([name.to_owned()]).map_err(io::Error::other)?;
    params.distinguished_name.push(DnType::CommonName, "Skep has no certificate for this name");
    params.custom_extensions.extend(extension);
    let certificate = params.self_signed(&key).map_err(io::Error::other)?;
    let key = sign::any_ecdsa_type(&PrivateKeyDer::Pkcs8(key.serialize_der().into())).map_err(io::Error::other)?;
    Ok(Arc::new(CertifiedKey::new(vec![certificate.into()], key)))
}
