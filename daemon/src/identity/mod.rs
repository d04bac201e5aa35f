//! The identity of this node: its private key and certificate. Nodes connect with mutual TLS 1.3.
//!
//! `join` requests the first certificate, and `renew` the next ones. [`serve`] adds the verified identity of the caller
//! to each request; without a certificate, a caller reaches only the certificate authority. [`Dialer`] connects to
//! other nodes and verifies their certificates. The gRPC services check the role of the caller. Both ends close a
//! connection when the other one loses its rights.

pub(crate) mod accept;
mod clock;
mod connection;
mod connection_slots;
mod dial;
mod error;
mod files;
mod guard;
mod holder;
mod join;
mod listener;
mod renew;
mod second_runtime;
mod serve;
#[cfg(test)]
mod tests;
mod tls;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_manager::ca::{self, Issuer, certificate};
use skep_manager::peer::Peer;
use skep_proto::v1::{CertificateIssuer, Role};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};

pub use clock::Clock;
pub use dial::Dialer;
pub(crate) use dial::{connection_error, explain, is_unknown_to_manager};
pub use error::Error;
pub use guard::PeerCheck;
pub use holder::Holder;
pub use join::{JoinError, JoiningNode, join};
pub(crate) use renew::{Authority, renew};
pub use serve::{Serving, serve};

/// A node's certificate with its private key, the root certificate, and the TLS settings for them.
pub struct Identity {
    /// The node id, role and cluster id in the certificate.
    pub subject: Peer,
    /// First moment of the certificate's validity.
    pub not_before: SystemTime,
    /// Last moment of the certificate's validity.
    pub not_after: SystemTime,
    /// The CA that signed the certificate, for the managers.
    pub issuer: CertificateIssuer,
    authorities: Vec<CertificateDer<'static>>,
    root_pem: String,
    chain_pem: String,
    key_pem: String,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    /// Verifies the certificates of nodes of either role.
    verifier: Arc<dyn ClientCertVerifier>,
    clock: Clock,
}

impl std::fmt::Debug for Identity {
    /// Omits the private key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity")
            .field("subject", &self.subject)
            .field("not_after", &clock::text(self.not_after))
            .finish_non_exhaustive()
    }
}

impl Identity {
    /// Checks that the certificate is a node's, belongs to this key, and is signed by this root. [`Identity::check`]
    /// checks whether it is valid now.
    ///
    /// # Errors
    /// A part can't be parsed, or the parts do not belong together.
    pub fn new(root_pem: &str, chain_pem: &str, key_pem: &str, clock: &Clock) -> Result<Self, Error> {
        let chain = chain(chain_pem)?;
        let leaf = chain.first().ok_or(Error::Mismatch { reason: "the certificate chain is empty" })?;
        let read = certificate::read(leaf)?;
        if certificate::public_key(key_pem)? != read.public_key {
            return Err(Error::Mismatch { reason: "the private key does not belong to the certificate" });
        }
        let trusted = self::chain(root_pem)?;
        // Without an intermediate certificate, the issuer is the root CA.
        let issuer =
            chain.get(1).or(trusted.first()).ok_or(Error::Mismatch { reason: "the root certificate is missing" })?;
        let (subject, public_key) = certificate::issuer(issuer)?;
        let issuer = CertificateIssuer { subject: subject.into(), public_key: public_key.into() };
        let authorities = trusted.into_iter().chain(chain[1..].iter().cloned()).collect();
        let tls = tls::configs(root_pem, chain, key_pem, clock)?;
        Ok(Self {
            subject: read.subject,
            not_before: read.not_before,
            not_after: read.not_after,
            issuer,
            authorities,
            root_pem: root_pem.to_owned(),
            chain_pem: chain_pem.to_owned(),
            key_pem: key_pem.to_owned(),
            server: tls.server,
            client: tls.client,
            verifier: tls.verifier,
            clock: clock.clone(),
        })
    }

    /// Creates a key and has its certificate signed by the cluster's CA. Only for the first or only manager of a
    /// cluster: other nodes request a certificate from a manager.
    ///
    /// # Errors
    /// The system provides no random numbers, or the CA can't sign.
    pub fn issue(issuer: &Issuer, subject: &Peer, lifetime: Duration, clock: &Clock) -> Result<Self, Error> {
        let (key_pem, request) = certificate::request()?;
        let chain_pem = issuer.sign(&request, subject, lifetime, clock.now())?;
        Self::new(issuer.trusted_pem(), &chain_pem, &key_pem, clock)
    }

    /// The certificates of the CAs that this node knows: the trusted root, and those that have signed its certificate.
    pub fn authorities(&self) -> &[CertificateDer<'static>] {
        &self.authorities
    }

    /// Whether the trusted root has issued this chain of certificates, whatever the time is.
    fn trusts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let earliest = UnixTime::since_unix_epoch(Duration::ZERO);
        chain.split_first().is_some_and(|(leaf, rest)| self.verifier.verify_client_cert(leaf, rest, earliest).is_ok())
    }

    /// The clock with which the TLS settings check certificates.
    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    /// The root certificate, PEM.
    pub fn root_pem(&self) -> &str {
        &self.root_pem
    }

    /// The node's certificate, PEM.
    pub fn chain_pem(&self) -> &str {
        &self.chain_pem
    }

    /// Whether the certificate is a manager's.
    pub fn is_manager(&self) -> bool {
        self.subject.role == Role::Manager
    }

    /// When to renew the certificate: after `fraction` (0 to 1) of its lifetime. The lifetime starts when the
    /// certificate was issued, which is later than its backdated `not_before`.
    pub fn renewal_at(&self, fraction: f64) -> SystemTime {
        renewal_at(self.not_before, self.not_after, fraction)
    }

    /// Checks that the certificate is valid at this time.
    ///
    /// # Errors
    /// [`Error::Expired`], [`Error::NotYetValid`].
    pub fn check(&self, now: SystemTime) -> Result<(), Error> {
        if now < self.not_before {
            return Err(Error::NotYetValid {
                node_id: self.subject.node_id.clone(),
                from: clock::text(self.not_before),
                now: clock::text(now),
            });
        }
        self.check_expiry(now)
    }

    /// Checks that the certificate has not expired at this time. Other nodes accept it before its validity begins.
    ///
    /// # Errors
    /// [`Error::Expired`].
    pub fn check_expiry(&self, now: SystemTime) -> Result<(), Error> {
        if now > self.not_after {
            return Err(Error::Expired {
                node_id: self.subject.node_id.clone(),
                until: clock::text(self.not_after),
                now: clock::text(now),
            });
        }
        Ok(())
    }
}

fn renewal_at(not_before: SystemTime, not_after: SystemTime, fraction: f64) -> SystemTime {
    let issued = (not_before + ca::BACKDATE).min(not_after);
    let lifetime = not_after.duration_since(issued).unwrap_or_default();
    issued + lifetime.mul_f64(fraction.clamp(0.0, 1.0))
}

fn chain(pem: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|error| Error::Pem { what: "certificate", reason: error.to_string() })
}
