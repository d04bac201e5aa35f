//! The gRPC services that every node offers to other nodes.

pub(crate) mod announcement;
pub(crate) mod clock;
pub(crate) mod engine;
pub(crate) mod floating;
pub(crate) mod image;
pub(crate) mod introduction;
pub(crate) mod manager_check;
pub(crate) mod port;
pub(crate) mod volume;

use std::net::SocketAddr;

use tokio::net::TcpListener;

/// The connections that the kernel accepts before the daemon does; the default is 128. All nodes connect at once after
/// a failure. And a node whose daemon hangs looks like a lost one when its queue is full.
const BACKLOG: i32 = 4096;

/// Binds a port for other nodes.
pub(crate) async fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    let listener = TcpListener::bind(address).await?;
    rustix::net::listen(&listener, BACKLOG)?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpStream};
    use std::time::Duration;

    #[tokio::test]
    async fn the_port_of_a_daemon_that_hangs_answers_many_probes() -> std::io::Result<()> {
        let listener = super::bind((Ipv4Addr::LOCALHOST, 0).into()).await?;
        (0..500)
            .try_for_each(|_| TcpStream::connect_timeout(&listener.local_addr()?, Duration::from_secs(20)).map(drop))
    }
}
