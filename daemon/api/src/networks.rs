//! `/networks`: networks of the swarm and of this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use bollard_stubs::models::{NetworkConnectRequest, NetworkCreateRequest, NetworkDisconnectRequest};
use http::StatusCode;
use serde_json::{Map, Value, json};
use skep_admission::access::{Denial, Permit};
use skep_common::Hinted;
use skep_common::labels;
use skep_engine::{Engine, Error};
use skep_proto::id::NetworkId;
use skep_proto::v1;

use super::containers::{Container, Containers};
use super::convert::local_container;
use super::convert::network::{
    LocalNetwork, Networks, assigned_network_out, bridge_in, bridge_out, ignored_options, network_out, request_in,
    take_unused_ipv6,
};
use super::convert::node::status_out;
use super::convert::task_spec::BRIDGE;
use super::{ApiError, EventHub, EventKind, Swarm};
use crate::protocol::body::JsonBody;
use crate::protocol::filters::Filters;
use crate::protocol::params::{Params, Path};
use crate::protocol::warning::with_warning;

const FILTERS: [&str; 7] = ["dangling", "driver", "id", "label", "name", "scope", "type"];

/// The node's predefined networks.
async fn local(swarm: &Swarm) -> Vec<LocalNetwork> {
    let facts = swarm.node.facts().await;
    let plain =
        |name: &str, driver| LocalNetwork { name: name.to_owned(), driver, subnet: None, created_ns: facts.started_ns };
    let mut networks = vec![plain("host", "host"), plain("none", "null")];
    if let Some(gateway) = facts.gateway {
        networks
            .push(LocalNetwork { subnet: Some((gateway.subnet, gateway.gateway)), ..plain(&gateway.name, "bridge") });
    }
    networks
}

/// The swarm's networks by id.
pub(super) async fn by_id(swarm: &Swarm) -> Result<Networks, ApiError> {
    let request = swarm.call(v1::ListNetworksRequest {});
    let networks = swarm.control().await?.list_networks(request).await?.into_inner().networks;
    Ok(networks.into_iter().map(|network| (network.id().to_owned(), network)).collect())
}

/// The networks of the swarm. Only a manager knows them: the list of another node is empty.
async fn of_swarm(swarm: &Swarm) -> Result<Vec<v1::Network>, ApiError> {
    let Some(control) = swarm.cluster.control() else { return Ok(Vec::new()) };
    Ok(control.list_networks(swarm.call(v1::ListNetworksRequest {})).await?.into_inner().networks)
}

/// The networks of the swarm that a worker is on. Empty on a manager, which knows all of them.
fn of_worker(swarm: &Swarm) -> Vec<v1::NetworkAssignment> {
    let is_worker = swarm.cluster.control().is_none() && swarm.caller.sees_all();
    if is_worker { swarm.cluster.assigned_networks() } else { Vec::new() }
}

/// All networks that this node knows.
async fn all(swarm: &Swarm, engine: &Engine) -> Result<Vec<Value>, ApiError> {
    let mut networks: Vec<Value> = local(swarm).await.iter().map(LocalNetwork::out).collect();
    networks
        .extend(engine.networks().list().iter().filter(|_| swarm.caller.sees_all()).map(|network| bridge_out(network)));
    networks.extend(of_swarm(swarm).await?.iter().map(network_out));
    networks.extend(of_worker(swarm).into_iter().map(assigned_network_out));
    Ok(networks)
}

pub(crate) async fn list(
    swarm: Swarm,
    State(containers): State<Containers>,
    params: Params,
) -> Result<Json<Vec<Value>>, ApiError> {
    let filters = params.filters(&FILTERS)?;
    filters.known("type", &["builtin", "custom"])?;
    filters.known("scope", &["local", "swarm", "global"])?;
    let in_use = match filters.flag("dangling")? {
        Some(dangling) => {
            let mut used = in_use(&swarm).await?;
            let running = containers.list().await.into_iter().filter(|container| container.status.state.runs());
            used.extend(running.flat_map(|container| container.networks).map(|network| network.id));
            Some((dangling, used))
        }
        None => None,
    };
    let networks = all(&swarm, &containers.engine).await?.into_iter().filter(|network| {
        let wanted = in_use
            .as_ref()
            .is_none_or(|(dangling, used)| (!is_builtin(network) && !used.contains(text(network, "Id"))) == *dangling);
        wanted && matches_filters(network, &filters)
    });
    Ok(Json(networks.collect()))
}

fn is_builtin(network: &Value) -> bool {
    network["Ingress"] == true || matches!(text(network, "Name"), "host" | "none" | "bridge" | "skep-gw")
}

fn matches_filters(network: &Value, filters: &Filters) -> bool {
    let name = text(network, "Name");
    let labels = network["Labels"].as_object().cloned().unwrap_or_default();
    let labels = labels.into_iter().map(|(key, value)| (key, value.as_str().unwrap_or_default().to_owned())).collect();
    filters.prefix("id", text(network, "Id"))
        && filters.pattern("name", name)
        && filters.exact("driver", text(network, "Driver"))
        && filters.exact("scope", text(network, "Scope"))
        && filters.exact("type", if is_builtin(network) { "builtin" } else { "custom" })
        && filters.labels("label", &labels)
}

fn text<'a>(network: &'a Value, field: &str) -> &'a str {
    network[field].as_str().unwrap_or_default()
}

pub(crate) async fn inspect(
    swarm: Swarm,
    State(containers): State<Containers>,
    Path(reference): Path,
    params: Params,
) -> Result<Json<Value>, ApiError> {
    let scope = params.text("scope");
    if scope == "swarm"
        && let Some(network) = bridge(&containers.engine, BRIDGE).filter(|_| reference == BRIDGE)
    {
        // Services refer to the default bridge network by name, because its id differs on each node.
        let mut out = bridge_out(&network);
        (out["Id"], out["Scope"]) = (json!(BRIDGE), json!(scope));
        return Ok(Json(out));
    }
    for network in local(&swarm).await {
        // Clients look for a service's networks with the scope `swarm`, and expect `host` there too.
        let seen = matches!(scope, "" | "local") || network.name == "host";
        if seen && (network.name == reference || network.id() == reference) {
            let mut out = network.out();
            out["Containers"] = on_network(&visible(&swarm, &containers).await, &network.id());
            return Ok(Json(out));
        }
    }
    if let Some(network) = bridge(&containers.engine, &reference).filter(|_| matches!(scope, "" | "local")) {
        let mut out = bridge_out(&network);
        out["Containers"] = on_network(&visible(&swarm, &containers).await, &network.id);
        return Ok(Json(out));
    }
    if let Some(network) = assigned(&swarm, &reference).filter(|_| scope != "local") {
        let on_it = on_network(&visible(&swarm, &containers).await, &network.id);
        let mut out = assigned_network_out(network);
        out["Containers"] = on_it;
        return Ok(Json(out));
    }
    let control = match swarm.cluster.control() {
        Some(control) if scope != "local" => control,
        _ => return Err(ApiError::not_found(format!("network {reference} not found"))),
    };
    let network = control.get_network(swarm.call(v1::GetRequest { reference })).await?.into_inner();
    let mut out = network_out(&network);
    out["Containers"] = on_network(&visible(&swarm, &containers).await, &network.id);
    out["Peers"] = peers(&swarm, network.id()).await?;
    if params.flag("verbose") {
        out["Services"] = services(&swarm, network.id()).await?;
    }
    Ok(Json(out))
}

/// The containers of this node that the caller sees.
async fn visible(swarm: &Swarm, containers: &Containers) -> Vec<Container> {
    let mut all = containers.list().await;
    if let Some(ids) = swarm.caller.permit().filter(|permit| !permit.sees(None)).map(Permit::container_ids) {
        all.retain(|container| ids.contains(&container.record.id));
    }
    all
}

/// The running containers on a network. A stopped container has released its address.
fn on_network(containers: &[Container], network_id: &str) -> Value {
    let mut found = Map::new();
    for container in containers.iter().filter(|container| container.status.state.runs()) {
        for network in container.networks.iter().filter(|network| network.id == network_id) {
            let v4 = if network.address.is_empty() {
                String::new()
            } else {
                format!("{}/{}", network.address, network.prefix_len)
            };
            let entry = json!({
                "Name": container.record.name, "EndpointID": container.record.id, "MacAddress": network.mac,
                "IPv4Address": v4, "IPv6Address": network.ipv6_address,
            });
            found.insert(container.record.id.clone(), entry);
        }
    }
    Value::Object(found)
}

/// The nodes that are connected to a network.
async fn peers(swarm: &Swarm, network_id: &NetworkId) -> Result<Value, ApiError> {
    let nodes = swarm.list_nodes().await?;
    let peers = nodes
        .iter()
        .filter(|node| node.attachments.iter().any(|attachment| attachment.network_id() == network_id))
        .map(|node| {
            let description = node.description.clone().unwrap_or_default();
            let status = node.status.clone().unwrap_or_default();
            let address =
                if description.data_path_address.is_empty() { status.address } else { description.data_path_address };
            json!({ "Name": node.id, "IP": address })
        });
    Ok(peers.collect())
}

/// The services on a network with their tasks, for `network inspect --verbose`.
async fn services(swarm: &Swarm, network_id: &NetworkId) -> Result<Value, ApiError> {
    let views = swarm.list_services().await?;
    let tasks = swarm.list_tasks(v1::ListTasksRequest::default()).await?;
    let mut found = Map::new();
    for service in views.into_iter().filter_map(|view| view.service) {
        let endpoint = service.endpoint.clone().unwrap_or_default();
        let members: Vec<Value> = tasks
            .iter()
            .filter_map(|view| view.task.as_ref())
            .filter(|task| task.service_id == service.id && task.is_ready())
            .flat_map(|task| {
                let attached = task.networks.iter().filter(|network| network.network_id() == network_id);
                attached.map(move |network| (task, network))
            })
            .map(|(task, network)| {
                json!({ "Name": task.name, "EndpointID": task.id, "EndpointIP": network.address, "Info": {} })
            })
            .collect();
        let address = endpoint.virtual_ips.iter().find(|virtual_ip| virtual_ip.network_id() == network_id);
        if members.is_empty() && address.is_none() {
            continue;
        }
        let name =
            service.spec.and_then(|spec| spec.annotations).map(|annotations| annotations.name).unwrap_or_default();
        let ports: Vec<String> = endpoint
            .ports
            .iter()
            .map(|port| format!("Target: {}, Publish: {}", port.target_port, port.published_port))
            .collect();
        let vip = address.map(|virtual_ip| virtual_ip.address.clone()).unwrap_or_default();
        found.insert(name, json!({ "VIP": vip, "Ports": ports, "LocalLBIndex": 0, "Tasks": members }));
    }
    let containers = attachments(swarm, network_id).await?;
    if !containers.is_empty() {
        // These endpoints belong to no service.
        found.insert(String::new(), json!({ "VIP": "", "Ports": [], "LocalLBIndex": 0, "Tasks": containers }));
    }
    Ok(Value::Object(found))
}

/// Users' containers on the network, on all nodes. They keep it in use, also while their node is down.
async fn attachments(swarm: &Swarm, network_id: &NetworkId) -> Result<Vec<Value>, ApiError> {
    let request = v1::ListTasksRequest { attachments: true, ..v1::ListTasksRequest::default() };
    let tasks = swarm.list_tasks(request).await?;
    let nodes = swarm.list_nodes().await?;
    let shown = |view: &v1::TaskView| {
        let task = view.task.as_ref().filter(|task| !task.observed().is_terminal() && !task.node_id.is_empty())?;
        let place = task.networks.iter().find(|network| network.network_id() == network_id)?;
        let spec = view.spec.as_ref().filter(|spec| !spec.attached_container_id.is_empty())?;
        let node = nodes.iter().find(|node| node.id == task.node_id).cloned().unwrap_or_default();
        let status = node.status.unwrap_or_default();
        let hostname = node.description.unwrap_or_default().hostname;
        let name = spec.networks.iter().flat_map(|network| &network.aliases).next();
        Some(json!({
            "Name": name.unwrap_or(&spec.attached_container_id),
            "EndpointID": spec.attached_container_id,
            "EndpointIP": place.address,
            "Info": {
                "Host IP": status.address,
                "Node": hostname,
                "Node State": status_out(&status).state,
            },
        }))
    };
    Ok(tasks.iter().filter_map(shown).collect())
}

/// Finds a bridge network of this node.
fn bridge(engine: &Engine, reference: &str) -> Option<Arc<v1::LocalNetwork>> {
    find(&engine.networks().list(), reference, |network| (&network.id, &network.name))
}

/// On a worker, finds a network of the swarm that it is on.
fn assigned(swarm: &Swarm, reference: &str) -> Option<v1::NetworkAssignment> {
    find(&of_worker(swarm), reference, |network| (&network.id, &network.name))
}

/// Finds a network by its name, id, or a unique prefix of its id.
fn find<T: Clone>(networks: &[T], reference: &str, id_and_name: fn(&T) -> (&String, &String)) -> Option<T> {
    let exact = networks.iter().find(|network| {
        let (id, name) = id_and_name(network);
        id == reference || name == reference
    });
    let mut begins =
        networks.iter().filter(|network| !reference.is_empty() && id_and_name(network).0.starts_with(reference));
    let only = || begins.next().filter(|_| begins.next().is_none());
    exact.or_else(only).cloned()
}

pub(crate) async fn create(
    swarm: Swarm,
    State(engine): State<Engine>,
    JsonBody(mut body): JsonBody<NetworkCreateRequest>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    // The names of predefined networks are reserved, even if this node lacks these networks.
    if ["bridge", "default", "host", "none"].contains(&body.name.as_str()) {
        let text = format!("operation is not permitted on predefined {} network", body.name);
        return Err(ApiError::new(StatusCode::FORBIDDEN, text));
    }
    let ipam = body.ipam.as_ref().and_then(|ipam| ipam.driver.as_deref()).unwrap_or_default();
    if !["", "default"].contains(&ipam) {
        return Err(ApiError::not_found(format!("plugin {ipam:?} not found: Skep allocates addresses itself")));
    }
    swarm.caller.note_object(&body.name, None);
    let mut warnings = take_unused_ipv6(&mut body);
    if let Some(network) = bridge_in(&body)? {
        if swarm.caller.permit().is_some() {
            return Err(Denial::reserved("a network of one node", "use --driver overlay").into());
        }
        labels::check(labels::Object::Network, &network.labels, &[]).map_err(ApiError::bad_request)?;
        check_name(&network.name, of_swarm(&swarm).await?.iter().map(v1::Network::name))?;
        let ignored: Vec<&str> = ignored_options(&network).map(String::as_str).collect();
        warnings.extend((!ignored.is_empty()).then(|| format!("no effect: {}", ignored.join(", "))));
        let id = &engine.networks().create(network).await?.id;
        return Ok((StatusCode::CREATED, Json(json!({ "Id": id, "Warning": warnings.join("; ") }))));
    }
    let mut spec = request_in(body)?;
    swarm.adopt(&mut spec.annotations);
    swarm.caller.permit().map_or(Ok(()), |permit| permit.check_network(&spec))?;
    let name = spec.annotations.as_ref().map(|annotations| annotations.name.clone()).unwrap_or_default();
    let (predefined, bridges) = (local(&swarm).await, engine.networks().list());
    check_name(
        &name,
        predefined.iter().map(|network| network.name.as_str()).chain(bridges.iter().map(|bridge| bridge.name.as_str())),
    )?;
    warnings.extend(Some(skep_admission::validate::network_warnings(&spec)).filter(|text| !text.is_empty()));
    let request = v1::CreateNetworkRequest { spec: Some(spec), id: skep_proto::id::new() };
    let control = swarm.control().await?;
    // The subnet may still be used by tasks that are stopping on a network that was just removed.
    let network =
        swarm.retry_during_removal(|| control.create_network(swarm.call(request.clone()))).await?.into_inner();
    Ok((StatusCode::CREATED, Json(json!({ "Id": network.id, "Warning": warnings.join("; ") }))))
}

/// Checks that no network of this node and of the swarm have the same name: clients could not tell which one is meant.
fn check_name<'a>(name: &str, mut others: impl Iterator<Item = &'a str>) -> Result<(), ApiError> {
    if others.any(|other| other == name) {
        let text = format!("network with name {name} already exists");
        return Err(ApiError::new(StatusCode::CONFLICT, Hinted::new(text, "choose another name")));
    }
    Ok(())
}

/// Fails if a network of this node and one of the swarm have this name. They were created on different nodes.
async fn check_ambiguous(swarm: &Swarm, engine: &Engine, reference: &str) -> Result<(), ApiError> {
    let listed = of_swarm(swarm).await?;
    if engine.networks().list().iter().any(|network| network.name == reference)
        && listed.iter().any(|network| network.name() == reference)
    {
        let text = format!("network {reference} is ambiguous (2 matches found on name)");
        return Err(ApiError::bad_request(Hinted::new(text, "give the id of one: docker network ls")));
    }
    Ok(())
}

pub(crate) async fn remove(
    swarm: Swarm,
    State(engine): State<Engine>,
    Path(reference): Path,
) -> Result<StatusCode, ApiError> {
    if local(&swarm).await.iter().any(|network| network.name == reference || network.id() == reference) {
        let text = format!("{reference} is a pre-defined network and cannot be removed");
        return Err(ApiError::new(StatusCode::FORBIDDEN, text));
    }
    check_ambiguous(&swarm, &engine, &reference).await?;
    if let Some(network) = bridge(&engine, &reference) {
        return match engine.containers().remove_network(&network.id) {
            // Docker returns 403 for a network that is in use.
            Err(Error::Conflict(text)) => Err(ApiError::new(StatusCode::FORBIDDEN, text)),
            removed => Ok(removed.map(|_| StatusCode::NO_CONTENT)?),
        };
    }
    if swarm.cluster.control().is_none() && assigned(&swarm, &reference).is_none() {
        return Err(ApiError::not_found(format!("network {reference} not found")));
    }
    let control = swarm.control().await?;
    let request = v1::GetRequest { reference };
    swarm.retry_during_removal(|| control.remove_network(swarm.call(request.clone()))).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The ids of networks that a service or task uses.
async fn in_use(swarm: &Swarm) -> Result<BTreeSet<String>, ApiError> {
    if swarm.cluster.control().is_none() {
        return Ok(BTreeSet::new());
    }
    let views = swarm.list_services().await?;
    let services = views.into_iter().filter_map(|view| view.service).flat_map(|service| {
        let specs = [service.spec, service.previous_spec];
        specs
            .into_iter()
            .flatten()
            .filter_map(|spec| spec.task)
            .flat_map(|task| task.networks)
            .map(|attachment| attachment.target)
    });
    let mut used: BTreeSet<String> = services.collect();
    let tasks = swarm.list_tasks(v1::ListTasksRequest::default()).await?;
    used.extend(
        tasks
            .into_iter()
            .filter_map(|view| view.task)
            .flat_map(|task| task.networks)
            .map(|attachment| attachment.network_id),
    );
    Ok(used)
}

pub(crate) async fn prune(
    swarm: Swarm,
    State(engine): State<Engine>,
    State(events): State<Arc<EventHub>>,
    params: Params,
) -> Result<Json<Value>, ApiError> {
    let filters = params.filters(&["until", "label", "label!"])?;
    let until = filters.until_ns()?;
    let kept = |labels: &BTreeMap<String, String>, created_ns: i64| created_ns > until || !filters.prunes(labels);
    let mut deleted = Vec::new();
    for network in engine.networks().list() {
        // The engine refuses to remove a network with containers.
        if network.name != skep_engine::DEFAULT_NETWORK
            && !kept(&network.labels, network.created_ns)
            && engine.containers().remove_network(&network.id).is_ok()
        {
            deleted.push(network.name.clone());
        }
    }
    // Only a manager can remove networks of the swarm.
    if let Some(control) = swarm.cluster.control() {
        let used = in_use(&swarm).await?;
        for network in of_swarm(&swarm).await? {
            let spec = network.spec.unwrap_or_default();
            let annotations = spec.annotations.unwrap_or_default();
            let created_ns = network.meta.unwrap_or_default().created_ns;
            if spec.ingress || kept(&annotations.labels, created_ns) || used.contains(&network.id) {
                continue;
            }
            // If the network is in use by now, the manager refuses to remove it.
            if control.remove_network(swarm.call(v1::GetRequest { reference: network.id })).await.is_ok() {
                deleted.push(annotations.name);
            }
        }
    }
    events.pruned(EventKind::Network, 0);
    Ok(Json(json!({ "NetworksDeleted": super::convert::inspect::list(&deleted) })))
}

pub(crate) async fn connect(
    State(engine): State<Engine>,
    Path(network): Path,
    JsonBody(body): JsonBody<NetworkConnectRequest>,
) -> Result<Response, ApiError> {
    let settings = local_container::attachment(network.clone(), body.endpoint_config.unwrap_or_default())?;
    let warning = (!settings.link_local_addresses.is_empty()).then_some("link-local addresses have no effect");
    match engine.containers().connect(&body.container, &network, settings).await {
        // Docker returns 403 for a network that the container is on already.
        Err(Error::Conflict(text)) => Err(ApiError::new(StatusCode::FORBIDDEN, text)),
        connected => Ok(connected.map(|()| with_warning(StatusCode::OK, warning))?),
    }
}

pub(crate) async fn disconnect(
    State(engine): State<Engine>,
    Path(network): Path,
    JsonBody(body): JsonBody<NetworkDisconnectRequest>,
) -> Result<StatusCode, ApiError> {
    engine.containers().disconnect(&body.container, &network).await?;
    Ok(StatusCode::OK)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::containers::ContainerState;
    use crate::containers::endpoints::ContainerNetwork;

    #[test]
    fn only_running_containers_are_on_a_network() {
        let container = |name: &str, state| {
            let record = Arc::new(v1::LocalContainer { id: name.into(), name: name.into(), ..Default::default() });
            let networks = vec![ContainerNetwork { id: "n".to_owned(), ..ContainerNetwork::default() }];
            let mut container = Container { record, networks, ..Container::default() };
            container.status.state = state;
            container
        };
        let all = [container("up", ContainerState::Running), container("over", ContainerState::Exited)];
        for (network, expected) in [("n", vec!["up"]), ("other", vec![])] {
            let found = on_network(&all, network);
            let names: Vec<_> =
                found.as_object().into_iter().flatten().map(|(_, container)| container["Name"].clone()).collect();
            assert_eq!(names, expected, "{network}");
        }
    }
}
