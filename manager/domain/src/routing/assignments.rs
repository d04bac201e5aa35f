//! What a node with a router receives. It is the same for all of them. The tasks come with the ingress network.

use skep_common::labels::{HostName, HttpSettings};
use skep_proto::id::HostCertificateId;
use skep_proto::v1::{HostAssignment, Service, SiteAssignment};
use skep_state::{Difference, State};

use super::secrets::{self, OwnCertificate};
use super::stack_check;
use super::table::{RouteTable, RoutedService, Signer};
use crate::rollout::Rollout;

/// Whether the assignments of routers may differ between two states.
pub fn may_differ(difference: &Difference) -> bool {
    let is_routed = |service: &&Service| !service.removing && service.spec().task_http_port().is_some();
    let of_services = difference.services.iter().any(|(old, new)| {
        let [old, new] = [old, new].map(|version| {
            let service = version.as_deref().filter(is_routed)?;
            Some((service.labels(), is_stopped(service), is_updating(service), service.revision))
        });
        old != new
    });
    let of_stacks = difference.stacks.iter().any(|(old, new)| {
        let [old, new] = [old, new].map(|version| {
            let stack = version.as_deref()?;
            Some((stack_check::of_stack(stack)?, stack.work().steps.len()))
        });
        old != new
    });
    of_services || of_stacks || difference.routing || difference.cluster || difference.has_files()
}

/// The services and the host names. Both are empty if no router is needed.
pub fn all(state: &State) -> (Vec<SiteAssignment>, Vec<HostAssignment>) {
    let table = RouteTable::of(state);
    let sites = table.services.values().filter(|_| !table.is_empty()).map(|routed| site(state, &table, routed));
    (sites.collect(), table.hosts.iter().filter_map(|(name, signer)| host(state, name, signer)).collect())
}

fn is_stopped(service: &Service) -> bool {
    service.spec().replicas() == Some(0)
}

fn is_updating(service: &Service) -> bool {
    Rollout::of(service) != Rollout::Done
}

fn site(state: &State, table: &RouteTable, RoutedService { service, http }: &RoutedService) -> SiteAssignment {
    let mut labels = service.labels().clone();
    labels.retain(|label, _| HttpSettings::uses(label));
    let shadowed = http.addresses().filter(|address| table.rival(address, service).is_some());
    let users = |name: &str| secrets::users(&secrets::named(state, name).ok()?.spec().data).ok();
    SiteAssignment {
        service_id: service.id.clone(),
        name: service.name().to_owned(),
        labels,
        is_stopped: is_stopped(service),
        is_updating: is_updating(service),
        stack_check: stack_check::of_service(state, service),
        shadowed: shadowed.map(|address| address.to_string()).collect(),
        // Without users, routers admit nobody.
        users: http.basic_auth.as_deref().and_then(users).unwrap_or_default(),
    }
}

fn host(state: &State, name: &HostName, signer: &Signer) -> Option<HostAssignment> {
    let (pem, challenge) = match signer {
        Signer::Nobody => return None,
        Signer::Secret(secret) => {
            let data = secrets::named(state, secret).ok()?.spec().data.clone();
            // No other kind of secret reaches nodes this way.
            OwnCertificate::parse(&data).ok()?;
            (String::from_utf8_lossy(&data).into_owned(), None)
        }
        Signer::LocalCa | Signer::Acme => {
            let record = state.host_certificate(HostCertificateId::new(name.as_str()))?;
            let pem = record.signed.as_ref().map(|signed| signed.pem.clone()).unwrap_or_default();
            (pem, record.order.as_ref().and_then(|order| order.challenge.clone()))
        }
    };
    Some(HostAssignment { host: name.to_string(), pem, challenge })
}
