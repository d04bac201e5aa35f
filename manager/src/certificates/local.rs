//! The CA for names that no public CA signs. People add it to their browsers, so its certificate limits it to these
//! names, and it is not the CA of the nodes.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};
use skep_common::labels::{HostName, LOCAL_DOMAINS};
use skep_domain::routing::certificates::{self, NewCertificate};
use skep_domain::routing::settings;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, Routing};
use skep_state::State;

use super::records::CertificateStore;
use crate::ca::root::set_validity;
use crate::store;

const CA_LIFETIME: Duration = Duration::from_hours(20 * 365 * 24);
const LIFETIME: Duration = Duration::from_hours(90 * 24);
/// The most certificates of one round, so that the leader's other loops don't wait.
const MAX_PER_ROUND: usize = 100;

#[derive(Debug, thiserror::Error)]
pub(super) enum LocalCaError {
    #[error(transparent)]
    Sign(#[from] rcgen::Error),
    #[error(transparent)]
    Store(#[from] store::Error),
}

/// Signs for the first of these names, and stores the certificates with other actions.
pub(super) async fn sign(
    store: CertificateStore<'_>,
    hosts: &[HostName],
    mut actions: Vec<Action>,
) -> Result<(), LocalCaError> {
    if !hosts.is_empty() {
        actions.extend(signed(&store.state(), hosts, store.0.clocks.now())?);
    }
    if !actions.is_empty() {
        store.propose(actions).await?;
    }
    Ok(())
}

fn signed(state: &State, hosts: &[HostName], now: SystemTime) -> Result<Vec<Action>, rcgen::Error> {
    let (mut routing, mut actions) = (Arc::unwrap_or_clone(settings::stored(state)), Vec::new());
    if routing.local_ca_pem.is_empty() {
        create_ca(&mut routing, &state.cluster().unwrap_or_default().id, now)?;
        actions.push(Action::put(routing.clone()));
    }
    let issuer = Issuer::from_ca_cert_pem(&routing.local_ca_pem, KeyPair::from_pem(&routing.local_ca_key_pem)?)?;
    for host in hosts.iter().take(MAX_PER_ROUND) {
        debug_assert!(host.is_local(), "clients would refuse a certificate of the local CA for {host}");
        let (key, mut params) = (KeyPair::generate()?, CertificateParams::new([host.to_string()])?);
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "Skep");
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, LIFETIME);
        let pem = params.signed_by(&key, &issuer)?.pem() + &key.serialize_pem();
        let (mut record, now) = (Arc::unwrap_or_clone(certificates::record(state, host)), UnixTime::from(now));
        certificates::record_success(&mut record, NewCertificate { pem, expires: now + LIFETIME }, None, now);
        actions.push(Action::put(record));
    }
    Ok(actions)
}

fn create_ca(routing: &mut Routing, cluster_id: &str, now: SystemTime) -> Result<(), rcgen::Error> {
    let (key, mut params) = (KeyPair::generate()?, CertificateParams::default());
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("Skep local CA {cluster_id:.12}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let all_addresses = [CidrSubnet::from_v4_prefix([0; 4], 0), CidrSubnet::from_v6_prefix([0; 16], 0)];
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: LOCAL_DOMAINS.map(|domain| GeneralSubtree::DnsName(domain.to_owned())).into(),
        excluded_subtrees: all_addresses.map(GeneralSubtree::IpAddress).into(),
    });
    set_validity(&mut params, now, CA_LIFETIME);
    (routing.local_ca_pem, routing.local_ca_key_pem) = (params.self_signed(&key)?.pem(), key.serialize_pem());
    Ok(())
}
