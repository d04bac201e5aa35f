//! Writes the stack file of each version of a scenario, for Skep or for Docker Swarm with Traefik.

use serde_json::{Value, json};

use super::images::Application;
use super::scenarios::{Api, Scenario};
use crate::stage::Engine;

/// The network of Traefik and its services.
pub(super) const PROXY_NETWORK: &str = "proxy";

/// The host name of a stack.
pub(super) fn host(stack: &str) -> String {
    format!("{stack}.test")
}

/// Version 0 is the first deployment.
pub(super) fn file(scenario: &Scenario, engine: Engine, stack: &str, version: usize) -> Value {
    let (web_version, api_version) = if scenario.api == Some(Api::Released) { (0, version) } else { (version, 0) };
    let mode = scenario.mode_of(web_version);
    let mut file = json!({"version": "3.8"});
    let mut web = service(scenario.application, scenario.replicas, mode, web_version);
    if scenario.api.is_some() {
        // One replica, because it keeps the used tokens in memory.
        file["services"]["api"] = service(Application::Shop, 1, scenario.mode_of(api_version), api_version);
        web["environment"]["API"] = json!("api");
    }
    if mode == "sqlite" {
        web["volumes"] = json!(["data:/data"]);
        file["volumes"] = json!({"data": {}});
    }
    if mode == "database" {
        let (image, deploy) = (scenario.application.image(), json!({"replicas": usize::from(version == 0)}));
        file["services"]["db"] = json!({"image": image, "command": "httpd -f -p 5432", "init": true, "deploy": deploy});
    }
    if engine == Engine::Skep {
        web["deploy"]["labels"] = json!({
            "skep.http": host(stack),
            "skep.http.port": "8000",
            "skep.http.tls": "false",
            "skep.http.h2c": (mode == "grpc").to_string(),
            "skep.http.sticky": scenario.is_sticky.to_string(),
        });
    } else {
        route_with_traefik(&mut web, stack, mode);
        file["networks"][PROXY_NETWORK] = json!({"external": true});
    }
    file["services"]["web"] = web;
    file
}

fn service(application: Application, replicas: usize, mode: &str, version: usize) -> Value {
    json!({
        "image": application.image(),
        "command": ["/releases/start", application.name()],
        "environment": {"MODE": mode, "VERSION": version.to_string()},
        "stop_signal": application.stop_signal(),
        "deploy": {"replicas": replicas, "resources": {"limits": {"memory": "64M"}}},
    })
}

fn route_with_traefik(web: &mut Value, stack: &str, mode: &str) {
    let order = if mode == "sqlite" { "stop-first" } else { "start-first" };
    web["deploy"]["labels"] = json!([
        format!("traefik.http.routers.{stack}.rule=Host(`{}`)", host(stack)),
        format!("traefik.http.services.{stack}.loadbalancer.server.port=8000"),
    ]);
    web["deploy"]["update_config"] = json!({"order": order, "failure_action": "rollback"});
    web["deploy"]["rollback_config"] = json!({"order": order});
    // A virtual address needs IPVS, which not every kernel has. Traefik uses the addresses of tasks anyway.
    web["deploy"]["endpoint_mode"] = json!("dnsrr");
    web["networks"] = json!([PROXY_NETWORK]);
}
