//! TCP connections through the tunnel, for the calls to nodes behind NAT.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use skep_common::tunnel::is_tunnel_address;
use skep_net_kernel::ns::Namespace;
use skep_net_plan::{Desired, TunnelPeer};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// The connections that the kernel accepts before the daemon does.
const BACKLOG: u32 = 4096;

/// Opens sockets in the tunnel's namespace. The default value is that of a node without a tunnel.
#[derive(Debug, Clone)]
pub struct TunnelSockets {
    pub(crate) namespace: watch::Receiver<Option<Namespace>>,
    pub(crate) desired: watch::Receiver<Arc<Desired>>,
}

impl Default for TunnelSockets {
    fn default() -> Self {
        Self { namespace: watch::channel(None).1, desired: watch::channel(Arc::default()).1 }
    }
}

impl TunnelSockets {
    /// Connects through the tunnel if the address is a tunnel address, and else directly. The caller sets the deadline.
    ///
    /// # Errors
    /// There is no connection. Without a tunnel, the kind is `NetworkUnreachable`.
    pub async fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        if !is_tunnel_address(address.ip()) {
            return TcpStream::connect(address).await;
        }
        let no_tunnel = || io::Error::new(io::ErrorKind::NetworkUnreachable, "this node's tunnel is not set up yet");
        let namespace = self.namespace.borrow().clone().ok_or_else(no_tunnel)?;
        socket_in(namespace).await?.connect(address).await
    }

    /// A node inside the tunnel. `None`: it is no peer of this node, or the data path is plain.
    #[must_use]
    pub fn peer(&self, node_id: &str) -> Option<TunnelPeer> {
        self.desired.borrow().tunnel.as_ref()?.peers.get(node_id).cloned()
    }

    /// Listens on a port inside the tunnel. `None`: there is no tunnel. The listener is useless after
    /// [`TunnelSockets::replaced`] has returned.
    ///
    /// # Errors
    /// The port is in use.
    pub async fn listen(&mut self, port: u16) -> io::Result<Option<TcpListener>> {
        let Some(namespace) = self.namespace.borrow_and_update().clone() else { return Ok(None) };
        let socket = socket_in(namespace).await?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::UNSPECIFIED, port).into())?;
        socket.listen(BACKLOG).map(Some)
    }

    /// Waits until the tunnel's namespace was created or removed since the last call of [`TunnelSockets::listen`].
    pub async fn replaced(&mut self) {
        if self.namespace.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

async fn socket_in(namespace: Namespace) -> io::Result<TcpSocket> {
    spawn_blocking(move || namespace.run(TcpSocket::new_v4).map_err(io::Error::other)?).await?
}
