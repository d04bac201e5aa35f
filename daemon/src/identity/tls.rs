//! TLS settings: version 1.3, HTTP/2, and certificates of the cluster's root on both sides. Session resumption is off,
//! because a resumed session would continue with the old certificate after its renewal.
//!
//! Nodes accept a certificate before its validity begins. That only shows that the clock of this node or of the signing
//! manager was wrong, and a refusal would separate the nodes until that time.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_proto::id::{NodeId, OwnedNodeId};
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig,
    SignatureScheme,
};

use skep_manager::ca::certificate;

use super::{Clock, Error, Identity};

const ALPN: &[u8] = b"h2";

/// The settings of an identity, as a server and as a client.
pub(super) struct Configs {
    pub(super) server: Arc<ServerConfig>,
    pub(super) client: Arc<ClientConfig>,
    pub(super) verifier: Arc<dyn ClientCertVerifier>,
}

/// Creates the settings. Checks that the root has signed the certificate chain.
pub(super) fn configs(
    root_pem: &str,
    chain: Vec<CertificateDer<'static>>,
    key_pem: &str,
    clock: &Clock,
) -> Result<Configs, Error> {
    let roots = Arc::new(roots(root_pem)?);
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider())
        // Clients without a certificate may call the certificate authority only: see `guard`.
        .allow_unauthenticated()
        .build()
        .map_err(tls)?;
    let verifier: Arc<dyn ClientCertVerifier> = Arc::new(ExpiryOnly(verifier));
    if let Some((leaf, rest)) = chain.split_first() {
        verifier.verify_client_cert(leaf, rest, UnixTime::since_unix_epoch(Duration::ZERO)).map_err(tls)?;
    }
    let mut server = ServerConfig::builder_with_details(provider(), Arc::new(clock.clone()))
        .with_protocol_versions(&[&TLS13])
        .map_err(tls)?
        .with_client_cert_verifier(Arc::clone(&verifier))
        .with_single_cert(chain.clone(), key(key_pem)?)
        .map_err(tls)?;
    server.alpn_protocols = vec![ALPN.to_vec()];
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    let client = client(Accepted::managers(roots)?, Some((chain, key_pem)), clock)?;
    Ok(Configs { server: Arc::new(server), client, verifier })
}

/// Client settings for a connection to a certain node.
pub(super) fn for_node(identity: &Identity, node_id: &NodeId, clock: &Clock) -> Result<Arc<ClientConfig>, Error> {
    let own = (super::chain(&identity.chain_pem)?, identity.key_pem.as_str());
    client(Accepted::node(identity, Some(node_id)), Some(own), clock)
}

/// Client settings for reading the clock of a node, which must work with any clocks: the node's certificate may have
/// expired, and this node shows none. `node_id`: `None` accepts any node of the cluster.
pub(super) fn for_clock(identity: &Identity, node_id: Option<&NodeId>) -> Result<Arc<ClientConfig>, Error> {
    client(Accepted::node(identity, node_id), None, &Clock::new(|| SystemTime::UNIX_EPOCH))
}

/// Client settings for a node without a certificate that knows the root certificate.
pub(super) fn joining_client(root_pem: &str, clock: &Clock) -> Result<Arc<ClientConfig>, Error> {
    client(Accepted::managers(Arc::new(roots(root_pem)?))?, None, clock)
}

/// Client settings for the download of the root certificate, whose digest the caller checks. The server is not
/// authenticated: never send a secret over such a connection.
pub(super) fn unauthenticated_client(clock: &Clock) -> Result<Arc<ClientConfig>, Error> {
    client(Accepted::Any, None, clock)
}

/// `own`: the chain and the key in PEM that the client shows.
fn client(
    servers: Accepted,
    own: Option<(Vec<CertificateDer<'static>>, &str)>,
    clock: &Clock,
) -> Result<Arc<ClientConfig>, Error> {
    let builder = ClientConfig::builder_with_details(provider(), Arc::new(clock.clone()))
        .with_protocol_versions(&[&TLS13])
        .map_err(tls)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(servers));
    let mut config = match own {
        Some((chain, key_pem)) => builder.with_client_auth_cert(chain, key(key_pem)?).map_err(tls)?,
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

fn tls(error: impl std::error::Error) -> Error {
    Error::Tls(error.to_string())
}

fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: std::sync::OnceLock<Arc<CryptoProvider>> = std::sync::OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| {
        use ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256};
        // AES-128 with SHA-256 comes first: CPUs accelerate SHA-256 but not SHA-384, which took most of the time of a
        // handshake.
        let cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
        Arc::new(CryptoProvider { cipher_suites, ..crate::tls_provider::ring() })
    }))
}

fn roots(root_pem: &str) -> Result<RootCertStore, Error> {
    let mut store = RootCertStore::empty();
    for certificate in super::chain(root_pem)? {
        store.add(certificate).map_err(tls)?;
    }
    if store.is_empty() {
        return Err(Error::Mismatch { reason: "the root certificate is missing" });
    }
    Ok(store)
}

fn key(pem: &str) -> Result<PrivateKeyDer<'static>, Error> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|error| Error::Pem { what: "private key", reason: error.to_string() })
}

/// Verifies like the inner verifier, but also accepts certificates whose validity has not begun.
#[derive(Debug)]
struct ExpiryOnly(Arc<dyn ClientCertVerifier>);

/// Calls `verify` with `now`, and again with a later time while a certificate of the chain is not valid yet.
fn ignoring_start<T>(
    mut now: UnixTime,
    verify: impl Fn(UnixTime) -> Result<T, rustls::Error>,
) -> Result<T, rustls::Error> {
    // A chain has up to three certificates below the root.
    for _ in 0..3 {
        match verify(now) {
            Err(rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. })) => {
                now = not_before;
            }
            verified => return verified,
        }
    }
    verify(now)
}

impl ClientCertVerifier for ExpiryOnly {
    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        ignoring_start(now, |at| self.0.verify_client_cert(leaf, chain, at))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// The servers that a client accepts. Each must have the private key of its certificate.
#[derive(Debug)]
enum Accepted {
    Managers(Arc<WebPkiServerVerifier>),
    /// One node of the cluster, or any. Certificates of workers are client certificates without a host name, so they
    /// are verified like those of clients, and the node id is compared.
    Node {
        verifier: Arc<dyn ClientCertVerifier>,
        node_id: Option<OwnedNodeId>,
        cluster_id: String,
    },
    Any,
}

impl Accepted {
    fn managers(roots: Arc<RootCertStore>) -> Result<Self, Error> {
        WebPkiServerVerifier::builder_with_provider(roots, provider()).build().map(Self::Managers).map_err(tls)
    }

    fn node(identity: &Identity, node_id: Option<&NodeId>) -> Self {
        let (verifier, cluster_id) = (Arc::clone(&identity.verifier), identity.subject.cluster_id.clone());
        Self::Node { verifier, node_id: node_id.map(NodeId::to_owned), cluster_id }
    }
}

impl ServerCertVerifier for Accepted {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self {
            Self::Managers(verifier) => {
                ignoring_start(now, |at| verifier.verify_server_cert(leaf, chain, name, ocsp, at))
            }
            Self::Node { verifier, node_id, cluster_id } => {
                verifier.verify_client_cert(leaf, chain, now)?;
                let found = certificate::read(leaf).map_err(|error| rustls::Error::General(error.to_string()))?.subject;
                let expected = node_id.as_deref().unwrap_or(&found.node_id);
                if found.node_id == expected && found.cluster_id == *cluster_id {
                    return Ok(ServerCertVerified::assertion());
                }
                Err(rustls::Error::General(format!(
                    "expected node {expected} at this address, but reached node {}",
                    found.node_id
                )))
            }
            Self::Any => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
