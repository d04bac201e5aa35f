//! Generates the reference of the API in `docs/reference/`, and fails if the files there differ. `INSTA_UPDATE=always`
//! writes them.

#![allow(clippy::unwrap_used)]
use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Value, json};
use skep_admission::access::Right;
use skep_model::ErrorBody;
use utoipa::OpenApi;

use super::table;
use crate::protocol::route::{Forwarding, Merged, On, Route};
use crate::protocol::target::{PathPattern, pattern};
use crate::{MAX_VERSION, MIN_VERSION, containers, nodes, services, stacks, swarm, system, volumes};

/// The routes that Skep has in addition to those of the Docker Engine API.
#[derive(OpenApi)]
#[openapi(
    paths(
        crate::access::handlers::whoami,
        crate::access::handlers::list_tokens,
        crate::access::handlers::create_token,
        crate::access::handlers::revoke_token,
        crate::access::handlers::list_grants,
        crate::access::handlers::list_quotas,
        crate::access::handlers::change_grants,
        crate::access::handlers::change_quotas,
        crate::access::handlers::audit,
        containers::exec::kill,
        containers::port_forward::connect,
        nodes::forecast_drain,
        nodes::drain,
        nodes::reset_drain_order,
        services::dashboard::publish,
        services::progress,
        services::history,
        services::runs,
        services::rebalance,
        services::rebalance_all,
        services::restart,
        services::one_off::run,
        stacks::list,
        stacks::inspect,
        stacks::remove,
        stacks::deploy,
        stacks::rollback,
        stacks::settings,
        stacks::set,
        stacks::source::follow,
        stacks::source::pause,
        stacks::source::preview,
        stacks::source::unfollow,
        stacks::source::poll,
        stacks::source::files,
        stacks::source::refuse,
        swarm::settings,
        swarm::backup::restore,
        swarm::backup::follow,
        swarm::recovery::inspect,
        swarm::recovery::enable,
        swarm::recovery::disable,
        swarm::recovery::begin_round,
        swarm::recovery::save,
        swarm::recovery::snapshots,
        swarm::recovery::restore,
        swarm::recovery::recover,
        swarm::changes::follow,
        swarm::paths::measure,
        swarm::paths::list,
        swarm::conditions::list,
        swarm::conditions::failures,
        services::host_names::list,
        services::host_names::local_ca,
        services::host_names::settings,
        services::host_names::update_settings,
        services::host_names::renew,
        swarm::import::import,
        swarm::notifications::list,
        swarm::notifications::add,
        swarm::notifications::remove,
        swarm::notifications::test,
        system::certificate::inspect,
        system::metrics::metrics,
        system::metrics::history,
        system::binary::facts,
        system::binary::replace,
        system::usage::usage,
        volumes::backups::back_up,
        volumes::backups::remove_plan,
        volumes::backups::list,
        volumes::backups::restore,
        volumes::moves::inspect,
        volumes::moves::start,
        volumes::moves::cancel,
        volumes::swarm::list,
    ),
    components(schemas(ErrorBody))
)]
struct OwnRoutes;

fn method(route: &Route) -> String {
    format!("{:?}", route.verb).to_lowercase()
}

fn access(route: &Route) -> &'static str {
    match route.access.needs() {
        _ if route.access == crate::protocol::route::Access::Following => "admin, all stacks; Git sync",
        (_, On::Machine) => "admin, all stacks",
        (Right::View, On::AllStacks) => "view, all stacks",
        (Right::View, _) => "view",
        (Right::Logs, _) => "logs",
        (Right::Exec, _) => "exec",
        (Right::Deploy, _) => "deploy",
        (Right::Admin, _) => "admin",
    }
}

fn answering_node(route: &Route) -> &'static str {
    match route.forwarding {
        Forwarding::Never => "this node",
        Forwarding::Node(..) => "the node in the filter `node`",
        Forwarding::Container(..) | Forwarding::ContainerInBody => "the container's node",
        Forwarding::Exec(..) => "the process's node",
        Forwarding::Volume(..) => "the volume's node",
        Forwarding::OwnContainer => "this node, for its own containers",
        Forwarding::Merged(Merged::Containers | Merged::Volumes) => "the nodes in the filters `scope` and `node`",
        Forwarding::Merged(Merged::Usage | Merged::History | Merged::Paths) => "all nodes",
        Forwarding::Merged(Merged::Events) => "all nodes, with the filter `scope=cluster`",
    }
}

/// The descriptions of the handlers, with what the table declares about their routes.
fn document() -> Value {
    let mut document = serde_json::to_value(OwnRoutes::openapi()).unwrap();
    document["info"] = json!({
        "title": "Skep",
        "description": "The routes that Skep has in addition to those of the Docker Engine API.",
        "version": MAX_VERSION.to_string(),
    });
    for route in table::all().iter().filter(|route| route.is_own) {
        let operation = &mut document["paths"][route.path][method(route)];
        let mut parameters = operation["parameters"].as_array().cloned().unwrap_or_default();
        let parameter = |name: &str, place: &str, description: &str| {
            let (required, schema) = (place == "path", json!({ "type": "string" }));
            json!({ "name": name, "in": place, "required": required, "description": description, "schema": schema })
        };
        if let Some(PathPattern { name, .. }) = pattern(route.path) {
            parameters.insert(0, parameter(name, "path", "The id or name of the object."));
        }
        if matches!(route.forwarding, Forwarding::Node(..) | Forwarding::Volume(..)) {
            parameters.push(parameter("filters", "query", "On a manager, `{\"node\":[\"NAME\"]}` selects a node."));
        }
        operation["parameters"] = parameters.into();
        operation["tags"] = json!([route.path.split('/').nth(1)]);
        operation["x-access"] = access(route).into();
        operation["responses"]["default"] = json!({
            "description": "The request has failed.",
            "content": { "application/json": { "schema": { "$ref": "#/components/schemas/ErrorBody" } } },
        });
    }
    document
}

fn page() -> String {
    let (document, mut own, mut of_docker) = (document(), String::new(), String::new());
    for route in &table::all() {
        let request = format!("`{} {}`", method(route).to_uppercase(), route.path);
        let row = format!("| {request} | {} | {} |", access(route), answering_node(route));
        match document["paths"][route.path][method(route)]["summary"].as_str() {
            Some(summary) => own += &format!("{row} {} |\n", summary.replace('\n', " ")),
            None => of_docker += &format!("{row}\n"),
        }
    }
    format!(
        "\
# API

<!-- Generated from daemon/api/src/routes/table.rs by `INSTA_UPDATE=always cargo test -p skep-api --lib reference`. -->

Every node serves the [Docker Engine API](https://docs.docker.com/reference/api/engine/), versions {MIN_VERSION} to {MAX_VERSION}, so
Docker's SDKs and tools work with Skep. Skep adds its own routes for features such as stacks, tokens and backups. This
page shows how to call the API, and lists all routes with the permissions that they need.

## Call the API on a node

On a node, use the socket `/run/skep/skep.sock`. You don't need a token there: access to the socket gives full control.
The host name in the URL does not matter.

```sh
# List the services, as with Docker
curl --unix-socket /run/skep/skep.sock http://skep/services

# List the problems that `skep status` shows
curl --unix-socket /run/skep/skep.sock http://skep/conditions
```

You can put an API version before any path, as in `/v{MAX_VERSION}/services`. A request that fails returns an error status
and a body of the form `{{\"message\": \"…\"}}`.

## Call the API from another machine

First [open the TLS port](../guides/access.md) of a manager. Then create a token, and save the cluster's root
certificate:

```sh
skep token create ci --role deploy --stack shop
skep info --format '{{{{.Swarm.Cluster.TLSInfo.TrustRoot}}}}' > ca.pem
```

Send the token as a bearer token. In these examples, it is in the variable `SKEP_TOKEN`:

```sh
# Show the revisions of the stack shop, and the progress of its deployment
curl --cacert ca.pem --header \"Authorization: Bearer $SKEP_TOKEN\" \\
  https://manager.example.com:2376/stacks/shop

# Show the revisions of one of its services
curl --cacert ca.pem --header \"Authorization: Bearer $SKEP_TOKEN\" \\
  https://manager.example.com:2376/services/shop_web/history
```

A client with a TLS client certificate needs no token.

## How to read the tables

**Access** is the role or right that a [token](../guides/access.md) needs. A token that is limited to some stacks can
use a route only for the objects of those stacks, and sees only those objects in lists. Routes marked *all stacks* need
a token without this limit. *Git sync* means that the stack's Git sync service can call the route too.

**Answered by** is the node that handles the request. *This node* is the node that you are connected to. A manager
forwards the other requests for you, and accepts names such as `n2/data` for a container or volume on another node.
A worker never forwards requests.

## Skep's own routes

[openapi.json](openapi.json) describes the parameters, request bodies and responses of these routes.

| Route | Access | Answered by | Description |
|---|---|---|---|
{own}
## Docker's routes

Docker's documentation describes these routes, and [the compatibility page](../compatibility.md) lists the differences.
Skep does not support plugins: `GET /plugins` returns an empty list, and the other plugin routes return an error.

| Route | Access | Answered by |
|---|---|---|
{of_docker}"
    )
}

fn assert_is_current(name: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference").join(name);
    if std::env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always") {
        std::fs::write(&path, generated).unwrap();
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|stored| stored == generated);
    assert!(is_current, "docs/reference/{name} is out of date; run this test with INSTA_UPDATE=always");
}

#[test]
fn the_openapi_document_describes_exactly_skep_s_own_routes() {
    let document = serde_json::to_value(OwnRoutes::openapi()).unwrap();
    let described = document["paths"].as_object().unwrap().iter().flat_map(|(path, operations)| {
        operations.as_object().unwrap().keys().map(move |method| format!("{method} {path}"))
    });
    let own = table::all().into_iter().filter(|route| route.is_own);
    let own = own.map(|route| format!("{} {}", method(&route), route.path));
    assert_eq!(described.collect::<BTreeSet<_>>(), own.collect());
}

#[test]
fn the_reference_is_current() {
    assert_is_current("openapi.json", &format!("{:#}\n", document()));
    assert_is_current("api.md", &page());
}
