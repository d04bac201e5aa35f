//! Finds the programs and containers that use a port that a service wants to publish, and the paths that a node lacks.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, stream};
use skep_engine::{Engine, listeners};
use skep_proto::id::OwnedNodeId;
use skep_proto::v1::ports_client::PortsClient;
use skep_proto::v1::{FindPortOwnersRequest, FindPortOwnersResponse, ImageHolder, PortConfig, PortOwner};

use crate::images::Images;
use crate::network_config;

/// How long a node may take to answer. A busy node needs seconds to search its processes. One that is silent for longer
/// is about to count as down, and is ignored.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long all nodes together may take.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a node checks its paths. It leaves time for the rest of the answer.
const PATHS_TIMEOUT: Duration = Duration::from_secs(2);
/// The most nodes that are asked at once.
const MAX_PARALLEL: usize = 64;
/// Size limit of an answer in bytes: enough for the most ports that a service can publish.
const MAX_ANSWER: usize = 256 << 10;

/// The owners of these ports on this node, and the addresses and paths that it does not have.
pub(crate) async fn here(
    engine: &Engine,
    FindPortOwnersRequest { ports, paths }: FindPortOwnersRequest,
) -> FindPortOwnersResponse {
    // A path may be on a network file system that hangs.
    let missing_paths =
        tokio::time::timeout(PATHS_TIMEOUT, skep_engine::missing_paths(paths)).await.unwrap_or_default();
    let container = |port: &PortConfig| Some(PortOwner { port: port.published_port, owner: engine.publisher(port)? });
    let mut owners: Vec<PortOwner> = ports.iter().filter_map(container).collect();
    let wanted: BTreeSet<_> = ports.iter().flat_map(network_config::node_ports).collect();
    let programs = tokio::task::spawn_blocking(move || listeners::owners(wanted)).await.unwrap_or_default();
    owners.extend(programs.into_iter().map(|((_, port), owner)| PortOwner { port: port.into(), owner }));
    let addresses: BTreeSet<_> = ports.iter().flat_map(PortConfig::addresses).flatten().collect();
    let missing = addresses.into_iter().filter(|address| skep_engine::check_own([*address].into_iter()).is_err());
    FindPortOwnersResponse {
        owners,
        missing_addresses: missing.map(|address| address.to_string()).collect(),
        missing_paths,
    }
}

/// The answers of other nodes that arrive in time. `check` validates each one.
pub(crate) async fn elsewhere<T>(
    images: &Images,
    nodes: Vec<ImageHolder>,
    request: &FindPortOwnersRequest,
    check: fn(FindPortOwnersResponse, &FindPortOwnersRequest) -> T,
) -> Vec<(OwnedNodeId, T)> {
    let ask = |node: ImageHolder| async move {
        let mut client = PortsClient::new(images.channel(&node).ok()?).max_decoding_message_size(MAX_ANSWER);
        let answer = client.find_port_owners(request.clone());
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, answer).await.ok()?.ok()?.into_inner();
        Some((node.node_id().to_owned(), check(answer, request)))
    };
    let answers = stream::iter(nodes).map(ask).buffer_unordered(MAX_PARALLEL).filter_map(std::future::ready);
    answers.take_until(tokio::time::sleep(TOTAL_TIMEOUT)).collect().await
}
