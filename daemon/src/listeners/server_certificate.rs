//! Chooses the certificate of the Engine API's TLS port: the user's own, or one that this manager signs with the
//! swarm's CA.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use skep_common::token::SERVER_NAME;
use skep_manager::ca::root::RootCa;

use crate::node::Node;

/// Far longer than a certificate is used, for clients with a wrong clock.
const LIFETIME: Duration = Duration::from_hours(48);
/// How long a certificate is used. The addresses of the machine may change.
const REUSE: Duration = Duration::from_secs(60);

/// The certificates of one listener.
pub(super) struct ServerCertificates {
    node: Weak<Node>,
    of_user: Option<Arc<CertifiedKey>>,
    last: Mutex<Option<Signed>>,
}

struct Signed {
    name: String,
    root_pem: String,
    at: Instant,
    key: Arc<CertifiedKey>,
}

impl ServerCertificates {
    pub(super) fn new(node: Weak<Node>, of_user: Option<CertifiedKey>) -> Self {
        Self { node, of_user: of_user.map(Arc::new), last: Mutex::default() }
    }

    /// A certificate for the name that a client has asked for. The manager does not know under which names it is
    /// reached, and the key never leaves it.
    fn of_swarm(&self, name: &str) -> Result<Arc<CertifiedKey>> {
        let node = self.node.upgrade().context("the daemon stops")?;
        let manager = node.manager().context("this node is not a manager")?;
        let cluster = manager.store().view().state.cluster().context("the swarm's state is not loaded")?;
        let (root, mut last) = (cluster.root_ca(), self.last.lock());
        if let Some(last) = last
            .as_ref()
            .filter(|last| last.name == name && last.root_pem == root.certificate_pem && last.at.elapsed() < REUSE)
        {
            return Ok(Arc::clone(&last.key));
        }
        let addresses = if_addrs::get_if_addrs()?.into_iter().map(|interface| interface.ip().to_string());
        let names = addresses.chain([node.swarm_facts().node_address, name.to_owned()]).filter(|name| !name.is_empty());
        let (own, key) = RootCa::load(root)?.sign_for_api(names.collect(), LIFETIME, manager.clocks().now())?;
        // A client finds the root that its token names in the chain. With the former one, tokens outlast one rotation.
        let chain = [own.as_str(), &root.intermediates_pem, &root.certificate_pem, &root.former_pem].join("\n");
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<_, _>>()?;
        let key = Arc::new(CertifiedKey::from_der(chain, key, &crate::tls_provider::ring())?);
        *last = Some(Signed {
            name: name.to_owned(),
            root_pem: root.certificate_pem.clone(),
            at: Instant::now(),
            key: Arc::clone(&key),
        });
        Ok(key)
    }
}

impl ResolvesServerCert for ServerCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if self.of_user.is_some() && hello.server_name() != Some(SERVER_NAME) {
            return self.of_user.clone();
        }
        // Nodes recognise managers by these names.
        let name = hello.server_name().filter(|name| !["swarm-ca", "swarm-manager"].contains(name));
        self.of_swarm(name.unwrap_or(SERVER_NAME))
            .inspect_err(|error| tracing::info!(error = format!("{error:#}"), "the TLS port has no certificate"))
            .ok()
    }
}

impl std::fmt::Debug for ServerCertificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerCertificates").finish_non_exhaustive()
    }
}
