//! `/containers/{id}/port-forward`: a connection to a TCP port inside of a container. Only Skep has this request.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use axum::extract::{Request, State};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use skep_model::container::PortForwardQuery;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::attach::copy_streams;
use crate::ApiError;
use crate::containers::Containers;
use crate::protocol::params::{Params, Path};
use crate::protocol::stream::upgraded;

/// Connects to a TCP port inside of a container.
///
/// The request needs the header `Upgrade: tcp`.
#[cfg_attr(test, utoipa::path(
    post, path = "/containers/{id}/port-forward", operation_id = "ContainerPortForward",
    params(PortForwardQuery),
    responses((status = 101, description = "The connection now leads to the port.")),
))]
pub(crate) async fn connect(
    State(containers): State<Containers>,
    State(ending): State<CancellationToken>,
    Path(name): Path,
    params: Params,
    mut request: Request,
) -> Result<Response, ApiError> {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let upgrade = upgrade.ok_or_else(|| ApiError::bad_request("this request needs the header \"Upgrade: tcp\""))?;
    let PortForwardQuery { port } = params.read()?;
    let port = u16::try_from(port).ok().filter(|port| *port != 0);
    let port = port.ok_or_else(|| ApiError::bad_request("invalid port: use 1 to 65535"))?;
    let container = containers.inspect(&name).await?;
    let own = container.networks.iter().filter_map(|network| network.address.parse::<IpAddr>().ok());
    let addresses = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()].into_iter().chain(own).collect();
    let server = containers.engine.containers().connect_to_port(&container.record.id, addresses, port).await?;
    let server = server.set_nonblocking(true).and_then(|()| TcpStream::from_std(server));
    let server = server.map_err(ApiError::internal)?;
    tokio::spawn(ending.run_until_cancelled_owned(async move {
        if let Ok(client) = upgrade.await {
            copy_streams(TokioIo::new(client), server, (), None).await;
        }
    }));
    Ok(upgraded("tcp"))
}
