//! Connects to other nodes of the cluster with TCP and TLS, and verifies their certificates. Each step has a deadline.
//!
//! Connections are direct wherever that works, so that a restart of the tunnel causes no election and costs no lease.
//! Those to a node behind NAT go through the tunnel.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use skep_common::{Hinted, error_chain, tunnel};
use skep_manager::ca::certificate::{self, MANAGER};
use skep_manager::dialer::NodeClock;
use skep_proto::id::NodeId;
use skep_proto::v1::GetRootCaRequest;
use skep_proto::v1::certificate_authority_client::CertificateAuthorityClient;
use skep_worker::netdrv::TunnelSockets;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{CertificateError, ClientConfig, Error as TlsError};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

use super::connection::{Revocable, rights_lost};
use super::{Error, Holder, clock};
use crate::addresses::with_port;

/// How long an abandoned connection may still send what was written to it.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit of an answer. Certificates are much smaller.
pub(super) const MAX_ANSWER: usize = 64 * 1024;

/// The interval of HTTP/2 keepalive pings, and the timeout of their answers.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The timeout of a TLS handshake. It is longer than the TCP timeout: the other process may have to wait for CPU time.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// `TCP_USER_TIMEOUT`: closes the connection if sent data is not acknowledged. The kernel acknowledges it, even if the
/// other process is slow.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(5);

/// When further attempts to open a TCP connection start. The kernel repeats a lost SYN only after a second, which is
/// later than most deadlines.
const ATTEMPT_DELAYS: [Duration; 2] = [Duration::from_millis(150), Duration::from_millis(450)];

/// The TLS alerts for a certificate of an unknown CA. The second one is for a CA with the same name and another key.
const UNKNOWN_CA: [&str; 2] = ["UnknownCA", "DecryptError"];

/// Why there is no connection to a manager.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    /// There is no TCP connection to the address.
    #[error("{}", Hinted::new(
        format!("{address} can't be reached: {source}"),
        "does its daemon listen there, and does a firewall let this port pass?",
    ))]
    Unreachable { address: String, source: io::Error },
    /// Another kind of server answers at the address.
    #[error("the server at {address} is not a manager: {reason}")]
    NotAManager { address: String, reason: String },
    /// The certificate belongs to another cluster or not to a manager.
    #[error("{address} is not a manager of this cluster: {reason}")]
    Untrusted { address: String, reason: String },
    /// The manager's certificate is expired or not valid yet, according to this machine's clock. `state`:
    /// `valid from …` or `valid until …`.
    #[error("the certificate of manager {address} is {state}, and this machine's clock says {now}; compare the clocks")]
    PeerClock { address: String, state: String, now: String },
    /// The certificate of this node can't be used.
    #[error(transparent)]
    Own(#[from] Error),
}

/// Opens gRPC channels to other nodes with this node's current identity. Clones share the identity.
#[derive(Debug, Clone)]
pub struct Dialer {
    holder: Holder,
    /// The local address of connections to managers. `None`: the kernel chooses it.
    source: Option<IpAddr>,
    /// See [`Dialer::until`].
    abandoned: CancellationToken,
}

impl Dialer {
    /// A dialer for a node.
    pub fn new(holder: Holder) -> Self {
        Self { holder, source: None, abandoned: CancellationToken::new() }
    }

    /// Connects to managers from this address of the machine. Managers limit the connections of each address.
    #[must_use]
    pub fn with_source(self, address: IpAddr) -> Self {
        Self { source: Some(address), ..self }
    }

    /// Closes the connections of [`Dialer::node_channel`] soon after `abandoned` is cancelled. Dropping a call does not
    /// end it while the stream of its request is blocked.
    pub(crate) fn until(self, abandoned: CancellationToken) -> Self {
        Self { abandoned, ..self }
    }

    /// The identity of the node.
    pub(crate) fn holder(&self) -> &Holder {
        &self.holder
    }

    fn origin(&self) -> LocalEnd {
        LocalEnd { source: self.source, tunnel: self.holder.tunnel() }
    }

    /// A channel to the manager at `address` (`host` or `host:port`). It connects at the first call, and reconnects
    /// with the certificate that is current then. `deadline` applies to the TCP connection. Without a connection, calls
    /// fail with `UNAVAILABLE`; `explain` returns the cause.
    ///
    /// # Errors
    /// The address is not valid.
    pub fn channel(&self, address: &str, deadline: Duration) -> io::Result<Channel> {
        let address = with_port(address);
        let endpoint = endpoint(&address)?;
        let dialer = self.clone();
        Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            let (dialer, address) = (dialer.clone(), address.clone());
            async move { connect_as_node(&dialer, &address, deadline).await.map(TokioIo::new) }
        })))
    }

    /// Like [`Dialer::channel`], but for a node with a certain id, which may be a worker.
    ///
    /// # Errors
    /// The address is not valid.
    pub fn node_channel(&self, address: &str, node_id: &NodeId, deadline: Duration) -> io::Result<Channel> {
        let endpoint = endpoint(address)?;
        let (dialer, address, node_id) = (self.clone(), address.to_owned(), node_id.to_owned());
        Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            let (Dialer { holder, abandoned, .. }, address, node_id) =
                (dialer.clone(), address.clone(), node_id.clone());
            async move {
                let identity = holder.current();
                identity.check_expiry(holder.clock().now())?;
                let config = super::tls::for_node(&identity, &node_id, holder.clock())?;
                let stream = connect_to_node(holder.tunnel(), &address, &node_id, config, deadline).await?;
                let stream = of_this_cluster(&holder, &address, stream)?;
                stream.revoke_on(Box::pin(async move {
                    abandoned.cancelled().await;
                    tokio::time::sleep(FLUSH_TIMEOUT).await;
                    "the connection is no longer used"
                }));
                Ok::<_, ConnectError>(TokioIo::new(stream))
            }
        })))
    }

    /// Reads the clock and the certificate of the node at `address`, whatever the clocks say. `node_id`: `None` accepts
    /// any node of the cluster. Returns `None` if the node does not answer. The caller sets the deadline.
    pub(crate) async fn read_clock(&self, address: &str, node_id: Option<&NodeId>) -> Option<NodeClock> {
        let config = super::tls::for_clock(&self.holder.current(), node_id).ok()?;
        let stream = connect_from(&self.origin(), address, config, Duration::from_secs(1)).await.ok()?;
        let certificate_expiry = certificate::read(stream.get_ref().1.peer_certificates()?.first()?).ok()?.not_after;
        let client = CertificateAuthorityClient::new(channel_over(stream, address).await.ok()?);
        let answer = client.max_decoding_message_size(MAX_ANSWER).get_root_ca(GetRootCaRequest {}).await.ok();
        let time = answer.map(|answer| std::time::UNIX_EPOCH + *skep_admission::untrusted::clock(answer.into_inner()));
        Some(NodeClock { time, certificate_expiry })
    }
}

impl skep_manager::raft::Dialer for Dialer {
    fn channel(&self, address: &str) -> io::Result<Channel> {
        Dialer::channel(self, address, Duration::from_secs(1))
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<TcpStream>> {
        let (origin, address) = (self.origin(), address.to_owned());
        Box::pin(async move { origin.open_tcp(&address).await })
    }
}

impl skep_manager::dialer::Dialer for Dialer {
    fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.holder.current().authorities().to_vec()
    }

    fn node_channel(&self, address: &str, node_id: &NodeId) -> io::Result<Channel> {
        Dialer::node_channel(self, address, node_id, Duration::from_secs(1))
    }

    fn read_clock(&self, address: &str, node_id: &NodeId) -> BoxFuture<'static, Option<NodeClock>> {
        let (dialer, address, node_id) = (self.clone(), address.to_owned(), node_id.to_owned());
        Box::pin(async move { Dialer::read_clock(&dialer, &address, Some(&node_id)).await })
    }
}

async fn connect_as_node(dialer: &Dialer, address: &str, deadline: Duration) -> Result<Revocable<()>, ConnectError> {
    let (holder, identity) = (&dialer.holder, dialer.holder.current());
    identity.check_expiry(holder.clock().now())?;
    let stream =
        connect_from(&dialer.origin(), &holder.detour(address), Arc::clone(&identity.client), deadline).await?;
    of_this_cluster(holder, address, stream)
}

/// Connects to a node at `address`, or through the tunnel if it is behind NAT. The tunnel is also the second choice:
/// the leader may share a private network with a node that this one can't reach there.
async fn connect_to_node(
    tunnel: TunnelSockets,
    address: &str,
    node_id: &NodeId,
    config: Arc<ClientConfig>,
    deadline: Duration,
) -> Result<TlsStream<TcpStream>, ConnectError> {
    let peer = tunnel.peer(node_id.as_str()).zip(address.parse::<SocketAddr>().ok());
    let origin = LocalEnd { source: None, tunnel };
    let connect = async |address: &str| connect_from(&origin, address, Arc::clone(&config), deadline).await;
    let Some((peer, direct)) = peer else { return connect(address).await };
    let in_tunnel = SocketAddr::from((peer.address, direct.port())).to_string();
    if peer.behind_nat {
        return connect(&in_tunnel).await;
    }
    match connect(address).await {
        Err(error) if !peer.lost && address != in_tunnel => connect(&in_tunnel).await.map_err(|_| error),
        result => result,
    }
}

/// Checks that the server is a node of this cluster. The connection is closed when that node loses its rights.
fn of_this_cluster(
    holder: &Holder,
    address: &str,
    stream: TlsStream<TcpStream>,
) -> Result<Revocable<()>, ConnectError> {
    // Each cluster has its own root certificate. This check is for two clusters that were configured with the same one.
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    match chain.first().map(|leaf| certificate::read(leaf)) {
        Some(Ok(read)) if read.subject.cluster_id == holder.current().subject.cluster_id => {
            let revoked = rights_lost(holder, &read, chain);
            Ok(Revocable::new(stream.into(), (), revoked))
        }
        _ => Err(ConnectError::Untrusted {
            address: address.to_owned(),
            reason: "its certificate belongs to another cluster".into(),
        }),
    }
}

/// The result of the attempt that ends first. Earlier attempts continue while later ones start.
async fn first_answer<F: Future>(attempt: impl Fn() -> F) -> F::Output {
    let attempt = &attempt;
    let [second, third] = ATTEMPT_DELAYS.map(|delay| async move {
        tokio::time::sleep(delay).await;
        attempt().await
    });
    tokio::select! {
        biased;
        answer = attempt() => answer,
        answer = second => answer,
        answer = third => answer,
    }
}

/// Connects with TCP within `deadline`, then with TLS. `config` decides which certificates are accepted.
pub(super) async fn connect(
    address: &str,
    config: Arc<ClientConfig>,
    deadline: Duration,
) -> Result<TlsStream<TcpStream>, ConnectError> {
    connect_from(&LocalEnd::default(), address, config, deadline).await
}

/// Where a node's connections start.
#[derive(Debug, Default)]
struct LocalEnd {
    /// The local address. `None`: the kernel chooses it.
    source: Option<IpAddr>,
    tunnel: TunnelSockets,
}

impl LocalEnd {
    async fn open_tcp(&self, address: &str) -> io::Result<TcpStream> {
        if let Some(address) = tunnel::socket_address(address) {
            return self.tunnel.connect(address).await;
        }
        let Some(source) = self.source else { return TcpStream::connect(address).await };
        let socket = if source.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind((source, 0).into())?;
        socket.connect(address.parse().map_err(io::Error::other)?).await
    }
}

async fn connect_from(
    origin: &LocalEnd,
    address: &str,
    config: Arc<ClientConfig>,
    deadline: Duration,
) -> Result<TlsStream<TcpStream>, ConnectError> {
    let not_a_manager = |reason: String| ConnectError::NotAManager { address: address.to_owned(), reason };
    let tcp = timeout(deadline, first_answer(|| origin.open_tcp(address)))
        .await
        .unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {deadline:?}"))));
    let tcp = tcp.map_err(|source| ConnectError::Unreachable { address: address.to_owned(), source })?;
    // Errors are ignored: the handshake below fails too if the socket is closed.
    let _ = tcp.set_nodelay(true);
    let unconfirmed = u32::try_from(TCP_USER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    let _ = rustix::net::sockopt::set_tcp_user_timeout(&tcp, unconfirmed);
    #[expect(clippy::expect_used, reason = "a constant that is a valid DNS name")]
    let name = ServerName::try_from(MANAGER).expect("a DNS name");
    let tls = timeout(TLS_HANDSHAKE_TIMEOUT, TlsConnector::from(config).connect(name, tcp)).await;
    let stream = match tls {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(classify(address, &error)),
        Err(_) => return Err(not_a_manager(format!("no TLS handshake within {TLS_HANDSHAKE_TIMEOUT:?}"))),
    };
    if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
        Ok(stream)
    } else {
        Err(not_a_manager("it does not support HTTP/2".into()))
    }
}

/// A gRPC channel over an established connection. It does not reconnect.
pub(super) async fn channel_over(stream: TlsStream<TcpStream>, address: &str) -> Result<Channel, ConnectError> {
    let not_a_manager = |reason: String| ConnectError::NotAManager { address: address.to_owned(), reason };
    let endpoint = endpoint(address).map_err(|error| not_a_manager(error.to_string()))?;
    let mut once = Some(TokioIo::new(stream));
    let connector = tower::service_fn(move |_: Uri| {
        let stream = once.take().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected));
        async move { stream }
    });
    endpoint.connect_with_connector(connector).await.map_err(|error| not_a_manager(error_chain(&error)))
}

/// The cause of a failed call if it was a connection error or a refused certificate; else `None`.
pub(crate) fn explain(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    std::iter::successors(Some(error), |error| error.source()).find_map(|error| {
        let known = error.downcast_ref::<ConnectError>().map(ToString::to_string);
        known.or_else(|| received_alert(error).map(|alert| alert_text(&alert)))
    })
}

/// Whether a call failed because a manager, whose own certificate this node accepts, does not know the CA of this
/// node's certificate. Managers forget a CA only when all nodes of the cluster have certificates of the next one. So
/// this node is not one of them.
pub(crate) fn is_unknown_to_manager(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    causes.any(|error| received_alert(error).is_some_and(|alert| UNKNOWN_CA.contains(&alert.as_str())))
}

/// Why there was no TCP connection, if that is the cause of a failed call.
pub(crate) fn connection_error(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.filter_map(|error| error.downcast_ref()).find_map(|error| match error {
        ConnectError::Unreachable { source, .. } => Some(source.to_string()),
        _ => None,
    })
}

/// Finds the TLS error inside an I/O error: `source()` of an I/O error skips the inner error.
fn tls_error<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a TlsError> {
    error
        .downcast_ref::<TlsError>()
        .or_else(|| error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref::<TlsError>())
}

/// The name of the TLS alert that the other side sent.
fn received_alert(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    if let Some(TlsError::AlertReceived(alert)) = tls_error(error) {
        return Some(format!("{alert:?}"));
    }
    // In TLS 1.3, a client receives this alert after its handshake; the HTTP/2 library then keeps only the text of the
    // error.
    let text = error.downcast_ref::<io::Error>()?.to_string();
    text.strip_prefix("received fatal alert: ").map(str::to_owned)
}

fn alert_text(alert: &str) -> String {
    match alert {
        "CertificateExpired" => {
            "the manager refused this node's certificate: by the manager's clock it has expired; compare the clocks".into()
        }
        "UnknownCA" | "DecryptError" | "BadCertificate" => {
            "the manager refused this node's certificate: the swarm's root CA was rotated while this node was away, or the manager \
             belongs to another swarm, or its clock is wrong. If the clocks are right, use `skep swarm leave --force` and join again"
                .into()
        }
        other => format!("the manager closed the TLS connection: {other}"),
    }
}

fn classify(address: &str, error: &io::Error) -> ConnectError {
    let address = address.to_owned();
    let time = |at: UnixTime| clock::text(SystemTime::UNIX_EPOCH + Duration::from_secs(at.as_secs()));
    let Some(tls) = tls_error(error) else {
        return ConnectError::NotAManager {
            address,
            reason: format!("it closed the connection during the TLS handshake ({error})"),
        };
    };
    match tls {
        TlsError::InvalidCertificate(CertificateError::ExpiredContext { time: now, not_after }) => {
            ConnectError::PeerClock { address, state: format!("valid until {}", time(*not_after)), now: time(*now) }
        }
        TlsError::InvalidCertificate(CertificateError::NotValidYetContext { time: now, not_before }) => {
            ConnectError::PeerClock { address, state: format!("valid from {}", time(*not_before)), now: time(*now) }
        }
        TlsError::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            let reason = "its certificate was not issued by the root CA that this node trusts. If the swarm's CA was rotated while \
                          this node was away, use `skep swarm leave --force` and join again";
            ConnectError::Untrusted { address, reason: reason.into() }
        }
        TlsError::InvalidCertificate(_) => {
            ConnectError::Untrusted { address, reason: format!("its certificate is not a manager's ({tls})") }
        }
        TlsError::AlertReceived(alert) => {
            ConnectError::NotAManager { address, reason: alert_text(&format!("{alert:?}")) }
        }
        other => ConnectError::NotAManager { address, reason: other.to_string() },
    }
}

fn endpoint(address: &str) -> io::Result<Endpoint> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| {
        io::Error::new(io::ErrorKind::InvalidInput, format!("{address:?} is not an address: {error}"))
    })?;
    Ok(endpoint
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_INTERVAL)
        .keep_alive_while_idle(true))
}

#[cfg(test)]
mod tests {
    use super::first_answer;

    #[tokio::test]
    async fn an_attempt_without_an_answer_is_followed_by_another() {
        for lost in 0..3 {
            let attempts = std::cell::Cell::new(0);
            let answered = first_answer(|| async {
                let number = attempts.replace(attempts.get() + 1);
                if number < lost { std::future::pending().await } else { number }
            });
            assert_eq!(answered.await, lost);
        }
    }
}
