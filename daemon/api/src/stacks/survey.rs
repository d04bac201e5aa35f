//! Collects the facts about a service that the replicated state lacks: those of its image, and what the nodes say about
//! its paths and host-mode ports. The leader decides with them whether a deployment is possible.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use skep_admission::untrusted::PortFacts;
use skep_common::text;
use skep_image::ImageConfig;
use skep_proto::HOST_NETWORK;
use skep_proto::RequiredPath;
use skep_proto::v1::{FindPortOwnersRequest, Mount, MountType, PortConfig, PublishMode, ServiceSpec, ServiceSurvey};

use crate::Swarm;
use crate::backends::ImageResolver;
use crate::services::published_ports;

/// The most architectures of an image, and the most characters of each. They come from a registry.
const MAX_ARCHITECTURES: usize = 32;

/// Surveys the services of one document.
pub(super) struct Surveyor<'a> {
    pub(super) swarm: &'a Swarm,
    pub(super) resolver: &'a dyn ImageResolver,
    /// All services of the document.
    pub(super) specs: &'a [ServiceSpec],
    /// The services of the swarm, by name.
    pub(super) existing: &'a BTreeMap<String, ServiceSpec>,
    /// The names of those with a task that runs or has completed.
    pub(super) running: &'a BTreeSet<String>,
}

impl Surveyor<'_> {
    /// The facts about a service, and the configuration of its image if that was read.
    pub(super) async fn survey(&self, spec: &ServiceSpec) -> (ServiceSurvey, Option<ImageConfig>) {
        let (name, container) = (&spec.annotations().name, spec.task().container());
        let mut survey = ServiceSurvey { node_refusals: self.node_refusals(spec).await, ..ServiceSurvey::default() };
        // So an unchanged stack needs no further request to a registry.
        if self.running.contains(name) && self.existing.get(name).is_some_and(|old| uses_image_alike(old, spec)) {
            return (survey, None);
        }
        let (image, architectures) =
            futures::join!(self.resolver.config(container), self.resolver.architectures(container));
        survey.image_digest = skep_proto::image::digest(container).unwrap_or_default().to_owned();
        let needs_port = spec.task_http_port() == Some(0);
        let refusal = image.as_ref().and_then(|image| skep_engine::check_image(container, image, needs_port).err());
        (survey.image_refusal, survey.image_hint) =
            refusal.map(|refusal| (refusal.message, refusal.hint)).unwrap_or_default();
        let architectures = architectures.iter().flatten().map(|name| text::line(name, MAX_ARCHITECTURES));
        let architectures: BTreeSet<String> = architectures.collect();
        if architectures.len() <= MAX_ARCHITECTURES {
            survey.architectures = architectures.into_iter().collect();
        }
        (survey, image)
    }

    /// Why nodes would reject the tasks, by their ids. A caller with limited rights must not learn what nodes have.
    async fn node_refusals(&self, spec: &ServiceSpec) -> BTreeMap<String, String> {
        let mut paths = spec.task().container().required_paths();
        let others = self.specs.iter().filter(|other| other.annotations().name != spec.annotations().name);
        let mounts = others.flat_map(|other| &other.task().container().mounts);
        paths.retain(|required| !mounts.clone().any(|mount| may_provide(mount, &required.path)));
        // The scheduler knows the ports of services, and their tasks may be about to end.
        let of_services = self.existing.values().flat_map(|other| &other.endpoint().ports);
        // So may an old task on the network of its node, which has no published ports.
        let old = self.existing.get(&spec.annotations().name);
        let was_on_host =
            old.is_some_and(|old| old.task().networks.iter().any(|network| network.target == HOST_NETWORK));
        let mut ports = if was_on_host { Vec::new() } else { published_ports(spec) };
        ports.retain(|port| {
            port.mode() == PublishMode::Host
                && port.published_port != 0
                && !of_services.clone().any(|other| other.published_port == port.published_port)
        });
        if self.swarm.caller.permit().is_some() || (paths.is_empty() && ports.is_empty()) {
            return BTreeMap::new();
        }
        let request = FindPortOwnersRequest {
            ports: ports.clone(),
            paths: paths.iter().map(|required| required.path.clone()).collect(),
        };
        let answers = self.swarm.cluster.survey_nodes(request).await.into_iter();
        answers
            .filter_map(|answer| Some((answer.node_id.to_string(), refusal(&answer.facts, &paths, &ports)?)))
            .collect()
    }
}

/// Whether the checks of the image have the same result for two specifications.
fn uses_image_alike(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let [a, b] = [old, new].map(|spec| {
        let container = spec.task().container();
        let program = (skep_proto::image::digest(container), &container.command, &container.args);
        (program, spec.task_http_port(), spec.task().placement())
    });
    a == b
}

/// Whether the node or the task of another service may create a path during the deployment.
fn may_provide(mount: &Mount, path: &str) -> bool {
    let is_inside = || Path::new(path).parent().is_some_and(|parent| parent.starts_with(&mount.source));
    mount.creates(path) || (mount.r#type() == MountType::Bind && !mount.read_only && is_inside())
}

fn refusal(facts: &PortFacts, paths: &[RequiredPath], ports: &[PortConfig]) -> Option<String> {
    let is_missing = |address: Option<_>| address.is_some_and(|address| facts.missing_addresses.contains(&address));
    if let Some(path) = paths.iter().find(|required| facts.missing_paths.contains(&required.path)) {
        Some(format!("{path} does not exist"))
    } else if let Some(port) = ports.iter().find(|port| port.addresses().all(is_missing)) {
        Some(format!("no interface has the address {} for port {}", port.host_ips.join(" or "), port.published_port))
    } else {
        facts.owner.as_ref().map(|found| format!("port {} is already in use by {}", found.port, found.owner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_service_provides_what_it_creates_or_can_write() {
        for (source, read_only, create_source, expected) in [
            ("/srv/site", true, true, true),
            ("/srv/site/css", false, true, true),
            ("/srv", false, false, true),
            ("/srv", true, false, false),
            ("/srv/site", false, false, false),
            ("/srv/site2", false, true, false),
        ] {
            let (r#type, source) = (MountType::Bind.into(), source.to_owned());
            let mount = Mount { r#type, source, read_only, create_source, ..Mount::default() };
            assert_eq!(may_provide(&mount, "/srv/site"), expected, "{mount:?}");
        }
    }
}
