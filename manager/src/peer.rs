//! Authorization of gRPC calls by the caller's certificate.
//!
//! The daemon terminates TLS, verifies the client certificate, and puts a [`Peer`] into the extensions of the request.
//! Services do not read certificates themselves.

use std::sync::Arc;

use skep_proto::id::OwnedNodeId;
use skep_proto::v1::Role;
use tonic::service::Interceptor;
use tonic::{Extensions, Request, Status};

use crate::reason::Reason;
use crate::store::Store;

/// The holder of a verified node certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The node's id (common name).
    pub node_id: OwnedNodeId,
    /// The role that the certificate grants (organisational unit).
    pub role: Role,
    /// The cluster's id (organisation).
    pub cluster_id: String,
}

/// The caller, if it has a certificate of either role.
pub fn require_node<T>(request: &Request<T>) -> Result<Peer, Status> {
    node_of(request.extensions()).cloned()
}

/// The caller, if it has a manager's certificate.
pub fn require_manager<T>(request: &Request<T>) -> Result<Peer, Status> {
    manager_of(request.extensions()).cloned()
}

/// The callers that a service accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Callers {
    Managers,
    /// Nodes of either role.
    Nodes,
    /// Also clients without a certificate.
    Any,
}

/// Interceptor of the manager's services. Refuses callers that the service does not accept and nodes that were removed
/// from the cluster, before their message is read. The state remembers removed nodes until their certificates expire.
#[derive(Clone)]
pub(crate) struct CallerCheck {
    pub(crate) store: Arc<Store>,
    pub(crate) callers: Callers,
}

impl Interceptor for CallerCheck {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let peer = match self.callers {
            Callers::Managers => Some(manager_of(request.extensions())?),
            Callers::Nodes => Some(node_of(request.extensions())?),
            Callers::Any => request.extensions().get::<Peer>(),
        };
        match peer {
            Some(peer) if self.store.view().state.was_removed(&peer.node_id) => Err(removed(peer)),
            _ => Ok(request),
        }
    }
}

/// The error for a node that was removed from the cluster.
pub fn removed(peer: &Peer) -> Status {
    Reason::NodeRemoved.status(format!("node {} is not part of the cluster any more", peer.node_id))
}

fn node_of(extensions: &Extensions) -> Result<&Peer, Status> {
    extensions
        .get::<Peer>()
        .ok_or_else(|| Status::unauthenticated("this call needs a node's certificate: join the cluster first"))
}

/// The caller of a request, if it has a manager's certificate.
pub(crate) fn manager_of(extensions: &Extensions) -> Result<&Peer, Status> {
    let peer = node_of(extensions)?;
    if peer.role == Role::Manager {
        Ok(peer)
    } else {
        Err(Status::permission_denied(format!(
            "node {} has a worker's certificate; only managers may make this call",
            peer.node_id
        )))
    }
}

/// The caller's socket address. The daemon puts it into the request's extensions.
#[derive(Debug, Clone, Copy)]
pub struct Address(pub std::net::SocketAddr);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::convert::Infallible;
    use std::pin::Pin;
    use std::task::{Context, Poll};
    use std::time::Duration;

    use skep_proto::v1::{Action, Node};
    use tonic::Code;
    use tonic::codegen::{Body, Bytes};
    use tower::ServiceExt as _;

    use super::*;
    use crate::testing::start_single_manager;

    /// The body of a caller that never sends its message.
    struct Silent;

    impl Body for Silent {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<hyper::body::Frame<Bytes>, Infallible>>> {
            Poll::Pending
        }
    }

    /// Service and name of every call in the `.proto` files.
    fn calls() -> Vec<(String, String)> {
        let files = [
            include_str!("../../proto/proto/skep/v1/ca.proto"),
            include_str!("../../proto/proto/skep/v1/control.proto"),
            include_str!("../../proto/proto/skep/v1/dispatch.proto"),
            include_str!("../../proto/proto/skep/v1/raft.proto"),
        ];
        let (mut service, mut calls) = (String::new(), Vec::new());
        for line in files.iter().flat_map(|file| file.lines()) {
            let name = |text: &str| text.trim().split([' ', '(', '{']).next().unwrap_or_default().to_owned();
            if let Some(rest) = line.strip_prefix("service ") {
                service = name(rest);
            } else if let Some(rest) = line.trim().strip_prefix("rpc ") {
                calls.push((service.clone(), name(rest)));
            }
        }
        calls
    }

    #[tokio::test]
    async fn every_call_checks_its_caller_before_it_reads_a_message() {
        let removed = Peer { node_id: "r".into(), role: Role::Manager, cluster_id: "c".into() };
        let node = Node { id: removed.node_id.to_string(), ..Node::default() };
        let first = vec![Action::put(node), Action::remove(&removed.node_id, 0)];
        let (_dir, manager) = start_single_manager(first).await;
        let routes = manager.routes().prepare();
        let calls = calls();
        let services: std::collections::BTreeSet<&str> = calls.iter().map(|(service, _)| service.as_str()).collect();
        assert_eq!(
            services.into_iter().collect::<Vec<_>>(),
            ["CertificateAuthority", "Control", "Dispatcher", "Peers", "Raft"],
            "add the allowed callers of the new service to this test"
        );
        let worker = Peer { node_id: "w".into(), role: Role::Worker, cluster_id: "c".into() };
        for (service, call) in &calls {
            // The results for no certificate, a worker's, and a removed manager's. `None`: the service reads the
            // message.
            let denied = Some(Code::PermissionDenied);
            let expected = match service.as_str() {
                "CertificateAuthority" => [None, None, denied],
                "Dispatcher" => [Some(Code::Unauthenticated), None, denied],
                _ => [Some(Code::Unauthenticated), denied, denied],
            };
            for (caller, expected) in [None, Some(&worker), Some(&removed)].into_iter().zip(expected) {
                let mut request = http::Request::post(format!("/skep.v1.{service}/{call}"))
                    .header("content-type", "application/grpc")
                    .body(tonic::body::Body::new(Silent))
                    .unwrap();
                if let Some(peer) = caller {
                    request.extensions_mut().insert(peer.clone());
                }
                let within = if expected.is_some() { Duration::from_secs(5) } else { Duration::from_millis(20) };
                let answer = tokio::time::timeout(within, routes.clone().oneshot(request)).await;
                // An accepted stream has headers without a status.
                let code =
                    answer.ok().and_then(|answer| Some(Status::from_header_map(answer.unwrap().headers())?.code()));
                assert_eq!(code, expected, "{service}/{call} by {caller:?}");
            }
        }
        manager.shutdown().await;
    }
}
