//! Accepts the TCP connections of other nodes: on the node's own address, and on the same port inside the tunnel.

use std::io;
use std::net::SocketAddr;

use skep_worker::netdrv::TunnelSockets;
use tokio::net::{TcpListener, TcpStream};

pub(crate) struct Listener {
    direct: TcpListener,
    tunnel: TunnelSockets,
    /// `None`: the node has no tunnel.
    in_tunnel: Option<TcpListener>,
}

impl From<TcpListener> for Listener {
    /// A listener that does not use the tunnel.
    fn from(direct: TcpListener) -> Self {
        Self { direct, tunnel: TunnelSockets::default(), in_tunnel: None }
    }
}

impl Listener {
    pub(crate) async fn new(direct: TcpListener, tunnel: TunnelSockets) -> Self {
        let mut listener = Self { direct, tunnel, in_tunnel: None };
        listener.listen_in_tunnel().await;
        listener
    }

    pub(crate) async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        loop {
            tokio::select! {
                accepted = self.direct.accept() => return accepted,
                Some(accepted) = accept_if_open(self.in_tunnel.as_ref()) => return accepted,
                () = self.tunnel.replaced() => self.listen_in_tunnel().await,
            }
        }
    }

    async fn listen_in_tunnel(&mut self) {
        self.in_tunnel = None;
        let Ok(address) = self.direct.local_addr() else { return };
        match self.tunnel.listen(address.port()).await {
            Ok(listener) => self.in_tunnel = listener,
            Err(error) => {
                tracing::warn!(port = address.port(), %error, "failed to listen in the tunnel, so other nodes can't reach this node through it")
            }
        }
    }
}

async fn accept_if_open(listener: Option<&TcpListener>) -> Option<io::Result<(TcpStream, SocketAddr)>> {
    Some(listener?.accept().await)
}
