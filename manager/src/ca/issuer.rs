//! The CA that signs the certificates of nodes. While the root CA is rotated, this is the new one, which no node trusts
//! yet: its certificates come with one that the old CA has signed.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, UnixTime};
use skep_proto::v1::{Cluster, Role};

use super::certificate;
use super::root::{Error, RootCa};
use crate::peer::Peer;

/// The CA that signs certificates now.
#[derive(Debug, Clone)]
pub struct Issuer {
    root: RootCa,
    intermediates_pem: String,
    trusted_pem: String,
}

impl From<RootCa> for Issuer {
    /// A CA that all nodes trust.
    fn from(root: RootCa) -> Self {
        Self { intermediates_pem: String::new(), trusted_pem: root.certificate_pem().to_owned(), root }
    }
}

impl Issuer {
    /// The CA that signs the certificates of this cluster.
    ///
    /// # Errors
    /// The certificate or the key is invalid.
    pub fn of(cluster: &Cluster) -> Result<Self, Error> {
        Ok(Self {
            root: RootCa::load(cluster.issuer())?,
            intermediates_pem: cluster.issuer().intermediates_pem.clone(),
            trusted_pem: cluster.root_ca().certificate_pem.clone(),
        })
    }

    /// The root certificate that nodes trust, PEM.
    pub fn trusted_pem(&self) -> &str {
        &self.trusted_pem
    }

    /// Like [`RootCa::sign`]. Returns the whole chain, PEM: the node's certificate first.
    ///
    /// # Errors
    /// The errors of [`RootCa::sign`].
    pub fn sign(&self, request: &[u8], subject: &Peer, lifetime: Duration, now: SystemTime) -> Result<String, Error> {
        Ok(self.root.sign(request, subject, lifetime, now)? + &self.intermediates_pem)
    }

    /// Checks with a sample that nodes accept the certificates of this CA.
    ///
    /// # Errors
    /// Why they refuse them.
    pub(super) fn verify(&self, now: SystemTime) -> Result<(), Error> {
        let refused = |error: &dyn std::fmt::Display| {
            Error::Certificate(format!("nodes would reject certificates signed by this CA: {error}"))
        };
        let (_, request) = certificate::request().map_err(|error| refused(&error))?;
        let subject = Peer { node_id: "sample".into(), role: Role::Manager, cluster_id: "sample".into() };
        let chain = certificates(&self.sign(&request, &subject, Duration::from_secs(60), now)?)?;
        let mut roots = RootCertStore::empty();
        for root in certificates(&self.trusted_pem)? {
            roots.add(root).map_err(|error| refused(&error))?;
        }
        let provider = Arc::new(crate::tls_provider::ring());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
        let verifier = verifier.map_err(|error| refused(&error))?;
        let now = UnixTime::since_unix_epoch(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        let (leaf, intermediates) = chain.split_first().ok_or_else(|| refused(&"there is no certificate"))?;
        verifier.verify_client_cert(leaf, intermediates, now).map(drop).map_err(|error| refused(&error))
    }
}

/// Parses all certificates in a PEM text.
pub(crate) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let parsed = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>();
    parsed.map_err(|error| Error::Certificate(error.to_string()))
}
