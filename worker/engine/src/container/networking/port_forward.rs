//! Connects to TCP servers inside of containers, for `skep service port-forward`.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use skep_lifecycle::Phase;
use skep_netdrv::Namespace;

use crate::container::Containers;
use crate::error::{Error, Result};

/// How long a server in a container may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

impl Containers {
    /// Connects to a TCP port from inside the network of a running container, at the first address that accepts.
    ///
    /// # Errors
    /// `Conflict`: no address accepts connections on the port, or the container does not run.
    pub async fn connect_to_port(&self, reference: &str, addresses: Vec<IpAddr>, port: u16) -> Result<TcpStream> {
        let entry = self.find_running(reference)?;
        let name = entry.record().name.clone();
        let Phase::Running { pid, .. } = entry.phase() else {
            return Err(Error::Conflict(format!("container {name} is not running")));
        };
        let connect = move || {
            let namespace = Namespace::open(&PathBuf::from(format!("/proc/{pid}/ns/net")))?;
            let mut connected = Err(None);
            for address in addresses {
                connected = namespace.tcp_connect(SocketAddr::new(address, port), CONNECT_TIMEOUT).map_err(Some);
                if connected.is_ok() {
                    break;
                }
            }
            Ok::<_, skep_netdrv::NamespaceError>(connected)
        };
        let connected = tokio::task::spawn_blocking(connect).await?;
        let refused =
            |why: String| Error::Conflict(format!("container {name} accepts no connection on port {port}: {why}"));
        match connected {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => Err(refused(error.map_or_else(|| "no address".to_owned(), |error| error.to_string()))),
            Err(error) => Err(refused(error.to_string())),
        }
    }
}
