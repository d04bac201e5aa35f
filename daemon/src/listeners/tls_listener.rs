//! Serves the Engine API over TCP with TLS. A client needs a token, or a certificate of the CA in the settings.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use anyhow::{Context, Result};
use axum::serve::Listener;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::server::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use super::server_certificate::ServerCertificates;
use crate::config::{TLS_DIRECTORY, Tls};
use crate::identity::accept::{ACCEPT_QUEUE, Accepted, ManagerAddresses, accept};
use crate::node::Node;
use crate::pem;

/// Accepts connections of clients with a valid certificate, or without one.
pub(crate) struct TlsListener {
    address: SocketAddr,
    accepted: mpsc::Receiver<Accepted>,
    _accept_loop: AbortOnDropHandle<()>,
}

impl TlsListener {
    pub(crate) async fn bind(address: SocketAddr, tls: &Tls, node: Weak<Node>) -> Result<Self> {
        let config = Arc::new(server_config(tls, node)?);
        let listener = TcpListener::bind(address).await.with_context(|| format!("can't listen on tcp://{address}"))?;
        let address = listener.local_addr()?;
        let (sender, accepted) = mpsc::channel(ACCEPT_QUEUE);
        let accept_loop = AbortOnDropHandle::new(tokio::spawn(accept(
            listener,
            move || Arc::clone(&config),
            ManagerAddresses::default(),
            sender,
        )));
        Ok(Self { address, accepted, _accept_loop: accept_loop })
    }
}

impl Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        match self.accepted.recv().await {
            Some(accepted) => accepted,
            // The accept loop runs as long as `self` exists.
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        Ok(self.address)
    }
}

fn server_config(tls: &Tls, node: Weak<Node>) -> Result<ServerConfig> {
    let provider = Arc::new(crate::tls_provider::ring());
    // The files at the default place are optional. Any other path is an error if it is wrong.
    let is_given = |path: &std::path::Path| path.exists() || !path.starts_with(TLS_DIRECTORY);
    let verifier = if is_given(&tls.ca_cert) {
        WebPkiClientVerifier::builder_with_provider(Arc::new(pem::authorities(&tls.ca_cert)?), Arc::clone(&provider))
            .allow_unauthenticated()
            .build()?
    } else {
        WebPkiClientVerifier::no_client_auth()
    };
    let of_user = if is_given(&tls.cert) || is_given(&tls.key) {
        let key = rustls::sign::CertifiedKey::from_der(pem::certificates(&tls.cert)?, pem::key(&tls.key)?, &provider);
        Some(key.context("the certificate of the Engine API does not match its private key")?)
    } else {
        None
    };
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(builder.with_client_cert_verifier(verifier).with_cert_resolver(Arc::new(ServerCertificates::new(node, of_user))))
}
