//! Authenticates the requests of other nodes: adds the caller's [`Peer`] and [`Address`] to each request. Callers
//! without a valid certificate of this cluster can call only the certificate authority.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::SystemTime;

use futures::future::Either;
use skep_manager::peer::{Address, Peer};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use super::Clock;

/// The service that can be called without a certificate.
const PUBLIC_SERVICE: &str = "/skep.v1.CertificateAuthority/";

/// An additional check of callers with a certificate. An error is returned to the caller. This runs for every request,
/// so it must not block.
pub type PeerCheck = Arc<dyn Fn(&Peer) -> Result<(), Status> + Send + Sync>;

/// The client of a connection.
#[derive(Debug, Clone)]
pub(super) struct Caller {
    pub(super) address: Option<SocketAddr>,
    /// The node, and when its certificate expires. A connection may stay open for longer.
    pub(super) peer: Option<(Peer, SystemTime)>,
}

/// Wraps services in a [`Guard`].
#[derive(Clone)]
pub(super) struct GuardLayer {
    pub(super) clock: Clock,
    pub(super) peer_check: Option<PeerCheck>,
}

impl<S> Layer<S> for GuardLayer {
    type Service = Guard<S>;

    fn layer(&self, inner: S) -> Guard<S> {
        Guard { inner, settings: self.clone() }
    }
}

/// A service with authentication.
#[derive(Clone)]
pub(super) struct Guard<S> {
    inner: S,
    settings: GuardLayer,
}

impl GuardLayer {
    fn check(&self, caller: Option<&Caller>, path: &str) -> Result<Option<Peer>, Status> {
        let Some((peer, not_after)) = caller.and_then(|caller| caller.peer.as_ref()) else {
            return if path.starts_with(PUBLIC_SERVICE) {
                Ok(None)
            } else {
                Err(Status::unauthenticated("this call needs the certificate of a node: join the cluster first"))
            };
        };
        if self.clock.now() > *not_after {
            return Err(Status::unauthenticated(format!(
                "the certificate of node {} has expired since it connected; reconnect with a new certificate",
                peer.node_id
            )));
        }
        if let Some(peer_check) = &self.peer_check {
            peer_check(peer)?;
        }
        Ok(Some(peer.clone()))
    }
}

impl<S> Service<http::Request<Body>> for Guard<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, Ready<Result<Self::Response, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let caller = request.extensions_mut().remove::<Caller>();
        match self.settings.check(caller.as_ref(), request.uri().path()) {
            Err(status) => Either::Right(ready(Ok(status.into_http()))),
            Ok(peer) => {
                if let Some(peer) = peer {
                    request.extensions_mut().insert(peer);
                }
                if let Some(address) = caller.and_then(|caller| caller.address) {
                    request.extensions_mut().insert(Address(address));
                }
                Either::Left(self.inner.call(request))
            }
        }
    }
}
