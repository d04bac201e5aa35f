//! Converts nodes.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bollard_stubs::models;
use serde_json::Value;
use skep_model::swarm::NodeDetails;
use skep_proto::v1;

use super::{
    Error, annotations, cluster, created, lossless, map_out, name_of, some_map, some_text, updated, version, write,
};

pub(crate) fn spec_in(model: models::NodeSpec) -> Result<v1::NodeSpec, Error> {
    use models::{NodeSpecAvailabilityEnum as Availability, NodeSpecRoleEnum as Role};
    let given = write(&model);
    let role = match model.role {
        Some(Role::MANAGER) => v1::Role::Manager,
        Some(Role::WORKER) => v1::Role::Worker,
        Some(Role::EMPTY) | None => return Err(Error::value("Role", "give worker or manager")),
    };
    let availability = match model.availability {
        Some(Availability::ACTIVE) => v1::Availability::Active,
        Some(Availability::PAUSE) => v1::Availability::Pause,
        Some(Availability::DRAIN) => v1::Availability::Drain,
        Some(Availability::EMPTY) | None => {
            return Err(Error::value("Availability", "give active, pause or drain"));
        }
    };
    let spec = v1::NodeSpec {
        annotations: annotations(model.name, model.labels),
        role: role.into(),
        availability: availability.into(),
        // The leader sets it from its label.
        drain_start_first: false,
    };
    lossless::check(&given, &write(&spec_model(&spec)))?;
    Ok(spec)
}

fn spec_model(spec: &v1::NodeSpec) -> models::NodeSpec {
    models::NodeSpec {
        name: name_of(spec.annotations.as_ref()).filter(|name| !name.is_empty()),
        labels: Some(map_out(&spec.shown_labels())),
        role: Some(match spec.role() {
            v1::Role::Worker => models::NodeSpecRoleEnum::WORKER,
            v1::Role::Manager => models::NodeSpecRoleEnum::MANAGER,
        }),
        availability: Some(match spec.availability() {
            v1::Availability::Active => models::NodeSpecAvailabilityEnum::ACTIVE,
            v1::Availability::Pause => models::NodeSpecAvailabilityEnum::PAUSE,
            v1::Availability::Drain => models::NodeSpecAvailabilityEnum::DRAIN,
        }),
    }
}

/// A node as in `GET /nodes/{id}`.
pub(crate) fn node_out(node: &v1::Node) -> Value {
    let meta = node.meta.as_ref();
    let model = models::Node {
        id: Some(node.id.clone()),
        version: version(meta),
        created_at: created(meta),
        updated_at: updated(meta),
        spec: Some(spec_model(&node.spec.clone().unwrap_or_default())),
        description: Some(description_out(&node.description.clone().unwrap_or_default())),
        status: Some(status_out(&node.status.clone().unwrap_or_default())),
        manager_status: node.manager.as_ref().map(|manager| models::ManagerStatus {
            // Docker leaves the field out when it is false.
            leader: manager.leader.then_some(true),
            reachability: Some(if manager.reachable {
                models::Reachability::REACHABLE
            } else {
                models::Reachability::UNREACHABLE
            }),
            addr: Some(manager.address.clone()),
        }),
    };
    write(&NodeDetails { node: model, behind_nat: node.is_behind_nat() })
}

fn description_out(description: &v1::NodeDescription) -> models::NodeDescription {
    let platform = description.platform.clone().unwrap_or_default();
    let resources = description.resources.unwrap_or_default();
    models::NodeDescription {
        hostname: Some(description.hostname.clone()),
        platform: Some(models::Platform {
            architecture: Some(platform.architecture.clone()),
            os: Some(platform.os.clone()),
        }),
        resources: Some(models::ResourceObject {
            nano_cpus: Some(resources.nano_cpus),
            memory_bytes: Some(resources.memory_bytes),
            generic_resources: None,
        }),
        engine: Some(models::EngineDescription {
            engine_version: Some(description.engine_version.clone()),
            labels: some_map(&description.engine_labels),
            plugins: Some(
                [("Network", "overlay"), ("Network", "bridge"), ("Log", "json-file")]
                    .iter()
                    .map(|(kind, name)| models::EngineDescriptionPlugins {
                        typ: Some((*kind).to_owned()),
                        name: Some((*name).to_owned()),
                    })
                    .collect(),
            ),
        }),
        tls_info: Some(tls_out(description)),
    }
}

fn tls_out(description: &v1::NodeDescription) -> models::TlsInfo {
    match &description.certificate_issuer {
        Some(issuer) => models::TlsInfo {
            trust_root: Some(description.root_ca_pem.clone()),
            cert_issuer_subject: Some(STANDARD.encode(&issuer.subject)),
            cert_issuer_public_key: Some(STANDARD.encode(&issuer.public_key)),
        },
        // The node has reported no issuer, so the root CA stands for it.
        None => cluster::tls_out(&description.root_ca_pem, &description.root_ca_pem),
    }
}

pub(crate) fn status_out(status: &v1::NodeStatus) -> models::NodeStatus {
    models::NodeStatus {
        state: Some(match status.state() {
            v1::NodeState::Unknown => models::NodeState::UNKNOWN,
            v1::NodeState::Down => models::NodeState::DOWN,
            v1::NodeState::Ready => models::NodeState::READY,
            v1::NodeState::Disconnected => models::NodeState::DISCONNECTED,
        }),
        message: some_text(&status.message),
        addr: Some(status.address.clone()),
    }
}

/// The name of a role, as in filters.
pub(crate) fn role_word(role: v1::Role) -> &'static str {
    match role {
        v1::Role::Worker => "worker",
        v1::Role::Manager => "manager",
    }
}
