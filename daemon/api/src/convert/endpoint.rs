//! Converts published ports and virtual addresses.

use bollard_stubs::models;
use skep_common::labels::{InvalidLabel, Labels};
use skep_model::service::{Endpoint, Port};
use skep_proto::v1;

use super::network::{self, Networks};
use super::{Error, some_each, some_text};

/// Converts the requested ports and the resolution mode.
pub(super) fn spec_in(model: models::EndpointSpec) -> Result<v1::EndpointSpec, Error> {
    let mode = match model.mode {
        Some(models::EndpointSpecModeEnum::DNSRR) => v1::ResolutionMode::Dnsrr,
        Some(models::EndpointSpecModeEnum::VIP | models::EndpointSpecModeEnum::EMPTY) | None => v1::ResolutionMode::Vip,
    };
    let ports = model.ports.unwrap_or_default().into_iter().map(port_in).collect::<Result<_, _>>()?;
    Ok(v1::EndpointSpec { mode: mode.into(), ports })
}

/// Sets the allowed client subnets of ports from the labels.
pub(super) fn apply_allow_from(ports: &mut [v1::PortConfig], labels: &Labels) -> Result<(), Error> {
    let refusal = |InvalidLabel { name, reason, .. }| Error::value(&format!("Labels.{name}"), reason.to_string());
    skep_proto::set_sources(ports, labels).map_err(refusal)
}

pub(super) fn spec_out(spec: &v1::EndpointSpec) -> models::EndpointSpec {
    models::EndpointSpec {
        mode: Some(match spec.mode() {
            v1::ResolutionMode::Vip => models::EndpointSpecModeEnum::VIP,
            v1::ResolutionMode::Dnsrr => models::EndpointSpecModeEnum::DNSRR,
        }),
        ports: some_each(&spec.ports, port_out),
    }
}

pub(crate) fn port_in(model: models::EndpointPortConfig) -> Result<v1::PortConfig, Error> {
    use models::{EndpointPortConfigProtocolEnum as Protocol, EndpointPortConfigPublishModeEnum as Mode};
    let number = |field: &str, value: Option<i64>| {
        u16::try_from(value.unwrap_or(0)).map(u32::from).map_err(|_| {
            Error::value(&format!("EndpointSpec.Ports.{field}"), "a port must be a number from 1 to 65535")
        })
    };
    let protocol = match model.protocol {
        Some(Protocol::UDP) => v1::Protocol::Udp,
        Some(Protocol::SCTP) => v1::Protocol::Sctp,
        Some(Protocol::TCP | Protocol::EMPTY) | None => v1::Protocol::Tcp,
    };
    let mode = match model.publish_mode {
        Some(Mode::HOST) => v1::PublishMode::Host,
        Some(Mode::INGRESS | Mode::EMPTY) | None => v1::PublishMode::Ingress,
    };
    let target_port = number("TargetPort", model.target_port)?;
    if target_port == 0 {
        return Err(Error::value("EndpointSpec.Ports.TargetPort", "a port must be a number from 1 to 65535"));
    }
    Ok(v1::PortConfig {
        name: model.name.unwrap_or_default(),
        protocol: protocol.into(),
        target_port,
        published_port: number("PublishedPort", model.published_port)?,
        mode: mode.into(),
        ..v1::PortConfig::default()
    })
}

fn port_out(port: &v1::PortConfig) -> models::EndpointPortConfig {
    use models::{EndpointPortConfigProtocolEnum as Protocol, EndpointPortConfigPublishModeEnum as Mode};
    models::EndpointPortConfig {
        name: some_text(&port.name),
        protocol: Some(match port.protocol() {
            v1::Protocol::Tcp => Protocol::TCP,
            v1::Protocol::Udp => Protocol::UDP,
            v1::Protocol::Sctp => Protocol::SCTP,
        }),
        target_port: Some(i64::from(port.target_port)),
        published_port: (port.published_port != 0).then_some(i64::from(port.published_port)),
        publish_mode: Some(match port.mode() {
            v1::PublishMode::Ingress => Mode::INGRESS,
            v1::PublishMode::Host => Mode::HOST,
        }),
    }
}

/// A port that is published now, with its addresses.
pub(super) fn published_out(port: &v1::PortConfig) -> Port {
    Port { config: port_out(port), host_ips: port.host_ips.clone() }
}

/// The ports of a service's endpoint. Ports in host mode are not allocated, so they are taken from the spec.
fn ports_of<'a>(
    endpoint: &'a v1::Endpoint,
    spec: Option<&'a v1::ServiceSpec>,
) -> impl Iterator<Item = &'a v1::PortConfig> {
    let is_host = |port: &v1::PortConfig| port.mode() == v1::PublishMode::Host;
    let is_missing = move |port: &&v1::PortConfig| {
        is_host(port) && !endpoint.ports.iter().any(|other| is_host(other) && other.target_port == port.target_port)
    };
    endpoint.ports.iter().chain(spec.into_iter().flat_map(|spec| &spec.endpoint().ports).filter(is_missing))
}

/// The endpoint of a service.
pub(super) fn out(endpoint: Option<&v1::Endpoint>, spec: Option<&v1::ServiceSpec>, networks: &Networks) -> Endpoint {
    let Some(endpoint) = endpoint else { return Endpoint::default() };
    let virtual_ips = endpoint
        .virtual_ips
        .iter()
        .filter(|vip| !vip.address.is_empty())
        .map(|vip| models::ServiceEndpointVirtualIps {
            network_id: Some(vip.network_id.clone()),
            addr: network::with_prefix(networks, vip.network_id(), &vip.address).into_iter().next(),
        })
        .collect();
    Endpoint {
        spec: endpoint.spec.as_ref().or(spec.and_then(|spec| spec.endpoint.as_ref())).map(spec_out).unwrap_or_default(),
        ports: ports_of(endpoint, spec).map(published_out).collect(),
        virtual_ips,
    }
}
