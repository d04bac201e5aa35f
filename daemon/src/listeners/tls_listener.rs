//! Serves the Engine API over TCP with TLS. Clients need a certificate, because a client of this API has root access to the
//! machine.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result};
use axum::serve::Listener;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::server::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use crate::config::Tls;
use crate::identity::accept::{ACCEPT_QUEUE, Accepted, accept};
use crate::pem;

/// Accepts connections of clients with a valid certificate.
pub(crate) struct TlsListener {
    address: SocketAddr,
    accepted: mpsc::Receiver<Accepted>,
    _accept_loop: AbortOnDropHandle<()>,
}

impl TlsListener {
    pub(crate) async fn bind(address: SocketAddr, tls: &Tls) -> Result<Self> {
        let config = Arc::new(server_config(tls)?);
        let listener = TcpListener::bind(address).await.with_context(|| format!("can't listen on tcp://{address}"))?;
        let address = listener.local_addr()?;
        let (sender, accepted) = mpsc::channel(ACCEPT_QUEUE);
        let accept_loop = AbortOnDropHandle::new(tokio::spawn(accept(listener, move || Arc::clone(&config), sender)));
        Ok(Self { address, accepted, _accept_loop: accept_loop })
    }
}

fn server_config(tls: &Tls) -> Result<ServerConfig> {
    let provider = Arc::new(tokio_rustls::rustls::crypto::ring::default_provider());
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(pem::authorities(&tls.ca_cert)?), Arc::clone(&provider))
            .build()?;
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let config = builder
        .with_client_cert_verifier(verifier)
        .with_single_cert(pem::certificates(&tls.cert)?, pem::key(&tls.key)?);
    config.context("the certificate of the Engine API does not match its private key")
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
