//! Converts the swarm's settings, its root certificate and its join tokens.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bollard_stubs::models::{self, SwarmSpecCaConfigExternalCasProtocolEnum as Protocol};
use serde_json::Value;
use skep_model::swarm::{DataPath, UnlockKey};
use skep_proto::v1;

use super::{
    Error, annotations, created, lossless, map_in, map_out, name_of, signed, some_each, some_map, some_number,
    some_text, unsigned, updated, version, write,
};
use crate::convert::unlock_key;

/// Name of the cluster object; clients expect this one.
const NAME: &str = "default";

/// Raft settings as Docker reports them. Skep's Raft has its own; clients send these values back in updates.
const ELECTION_TICK: i64 = 10;
const HEARTBEAT_TICK: i64 = 1;
const LOG_ENTRIES_FOR_SLOW_FOLLOWERS: u64 = 500;
/// The highest number of ended tasks that managers keep per slot. A negative limit, which means all in Docker, becomes
/// this one.
const MAX_TASK_HISTORY: i64 = 1000;

/// Converts the swarm's settings. Fields that the client leaves out are zero, or `None` where zero has a meaning.
pub(crate) fn spec_in(mut model: models::SwarmSpec) -> Result<v1::ClusterSpec, Error> {
    let limit = model.orchestration.as_mut().and_then(|settings| settings.task_history_retention_limit.as_mut());
    if let Some(limit) = limit.filter(|limit| !(0..=MAX_TASK_HISTORY).contains(*limit)) {
        *limit = MAX_TASK_HISTORY;
    }
    let given = write(&model);
    let raft = model.raft.unwrap_or_default();
    let ca = model.ca_config.unwrap_or_default();
    let limit = model.orchestration.and_then(|orchestration| orchestration.task_history_retention_limit);
    let spec = v1::ClusterSpec {
        annotations: annotations(model.name, model.labels),
        task_history_limit: limit.and_then(|limit| u32::try_from(limit).ok()),
        heartbeat_ns: duration(
            "Dispatcher.HeartbeatPeriod",
            model.dispatcher.and_then(|dispatcher| dispatcher.heartbeat_period),
        )?,
        certificate_expiry_ns: duration("CAConfig.NodeCertExpiry", ca.node_cert_expiry)?,
        auto_lock: model.encryption_config.and_then(|config| config.auto_lock_managers).unwrap_or(false),
        snapshot_interval: raft.snapshot_interval.unwrap_or(0),
        snapshots_kept: raft.keep_old_snapshots.unwrap_or(0),
        log_entries_for_slow_followers: raft.log_entries_for_slow_followers.unwrap_or(0),
        external_cas: ca.external_cas.unwrap_or_default().into_iter().map(external_ca_in).collect(),
        force_rotate: ca.force_rotate.unwrap_or(0),
        // The leader sets it from its label.
        disconnected_timeout_ns: None,
        // Docker's settings lack it. A swarm that is imported from Docker keeps this value.
        data_path: v1::DataPath::Plain.into(),
    };
    lossless::check(&given, &write(&to_model(&spec)))?;
    Ok(spec)
}

fn external_ca_in(model: models::SwarmSpecCaConfigExternalCas) -> v1::ExternalCa {
    v1::ExternalCa {
        url: model.url.unwrap_or_default(),
        options: map_in(model.options),
        certificate_pem: model.ca_cert.unwrap_or_default(),
    }
}

fn external_ca_out(ca: &v1::ExternalCa) -> models::SwarmSpecCaConfigExternalCas {
    models::SwarmSpecCaConfigExternalCas {
        protocol: Some(Protocol::CFSSL),
        url: some_text(&ca.url),
        options: some_map(&ca.options),
        ca_cert: some_text(&ca.certificate_pem),
    }
}

fn duration(field: &str, given: Option<i64>) -> Result<i64, Error> {
    unsigned(field, given).map(signed)
}

fn to_model(spec: &v1::ClusterSpec) -> models::SwarmSpec {
    models::SwarmSpec {
        name: name_of(spec.annotations.as_ref()),
        labels: Some(map_out(&spec.shown_labels())),
        orchestration: Some(models::SwarmSpecOrchestration {
            task_history_retention_limit: spec.task_history_limit.map(i64::from),
        }),
        raft: Some(models::SwarmSpecRaft {
            snapshot_interval: Some(spec.snapshot_interval),
            keep_old_snapshots: Some(spec.snapshots_kept),
            log_entries_for_slow_followers: Some(match spec.log_entries_for_slow_followers {
                0 => LOG_ENTRIES_FOR_SLOW_FOLLOWERS,
                entries => entries,
            }),
            election_tick: Some(ELECTION_TICK),
            heartbeat_tick: Some(HEARTBEAT_TICK),
        }),
        dispatcher: Some(models::SwarmSpecDispatcher { heartbeat_period: some_number(spec.heartbeat_ns) }),
        ca_config: Some(models::SwarmSpecCaConfig {
            node_cert_expiry: some_number(spec.certificate_expiry_ns),
            external_cas: some_each(&spec.external_cas, external_ca_out),
            force_rotate: (spec.force_rotate != 0).then_some(spec.force_rotate),
            ..Default::default()
        }),
        encryption_config: Some(models::SwarmSpecEncryptionConfig { auto_lock_managers: Some(spec.auto_lock) }),
        task_defaults: Some(models::SwarmSpecTaskDefaults { log_driver: None }),
    }
}

/// The swarm as in `GET /swarm` and `GET /info`. `tokens`: whether to include the join tokens.
pub(crate) fn cluster_out(cluster: &v1::Cluster, tokens: bool) -> Value {
    let meta = cluster.meta.as_ref();
    let mut spec = cluster.spec.as_ref().map(to_model).unwrap_or_default();
    if spec.name.as_deref() == Some("") {
        spec.name = Some(NAME.to_owned());
    }
    let given = cluster.join_tokens.as_ref().filter(|_| tokens);
    let mut value = write(&models::Swarm {
        id: Some(cluster.id.clone()),
        version: version(meta),
        created_at: created(meta),
        updated_at: updated(meta),
        spec: Some(spec),
        tls_info: Some(tls_out(&cluster.root_ca().certificate_pem, &cluster.issuer().certificate_pem)),
        root_rotation_in_progress: Some(cluster.root_rotation.is_some()),
        data_path_port: Some(cluster.data_path_port),
        default_addr_pool: Some(cluster.default_address_pools.clone()),
        subnet_size: Some(cluster.subnet_size),
        join_tokens: given.map(|tokens| models::JoinTokens {
            worker: Some(tokens.worker.clone()),
            manager: Some(tokens.manager.clone()),
        }),
    });
    if let Some(members) = value.as_object_mut() {
        let data_path = if cluster.is_encrypted() { DataPath::Encrypted } else { DataPath::Plain };
        members.insert("DataPath".to_owned(), write(&data_path));
        if !tokens {
            members.remove("JoinTokens");
        }
    }
    value
}

pub(crate) fn data_path_in(data_path: DataPath) -> v1::DataPath {
    match data_path {
        DataPath::Plain => v1::DataPath::Plain,
        DataPath::Encrypted => v1::DataPath::Encrypted,
    }
}

/// The root certificate that is trusted, and the subject and the public key of the CA that signs certificates, in
/// base64. Clients compare a node's with the swarm's to find outdated certificates.
pub(super) fn tls_out(root_pem: &str, issuer_pem: &str) -> models::TlsInfo {
    let issuer = x509_parser::pem::parse_x509_pem(issuer_pem.as_bytes()).ok().map(|(_, pem)| pem);
    let issuer = issuer.as_ref().and_then(|pem| pem.parse_x509().ok());
    models::TlsInfo {
        trust_root: Some(root_pem.to_owned()),
        cert_issuer_subject: issuer.as_ref().map(|issuer| STANDARD.encode(issuer.subject().as_raw())),
        cert_issuer_public_key: issuer.as_ref().map(|issuer| STANDARD.encode(issuer.public_key().raw)),
    }
}

/// Takes the new root CA out of the settings. The swarm has it as its own CA, and not among its settings.
///
/// # Errors
/// There is a key without a certificate.
pub(crate) fn new_root_in(model: &mut models::SwarmSpec) -> Result<Option<v1::RootCa>, Error> {
    let Some(ca) = &mut model.ca_config else { return Ok(None) };
    let (certificate_pem, key_pem) = (ca.signing_ca_cert.take(), ca.signing_ca_key.take().unwrap_or_default());
    match certificate_pem.filter(|pem| !pem.is_empty()) {
        Some(certificate_pem) => Ok(Some(v1::RootCa { certificate_pem, key_pem, ..v1::RootCa::default() })),
        None if key_pem.is_empty() => Ok(None),
        None => Err(Error::value("CAConfig.SigningCAKey", "give the certificate of the root CA, too (SigningCACert)")),
    }
}

/// Parses the availability in requests that create or join a swarm.
pub(crate) fn availability_in(word: &str) -> Result<v1::Availability, Error> {
    match word {
        "" | "active" => Ok(v1::Availability::Active),
        "pause" => Ok(v1::Availability::Pause),
        "drain" => Ok(v1::Availability::Drain),
        other => {
            Err(Error::value("Availability", format!("invalid availability {other:?}: use active, pause or drain")))
        }
    }
}

/// The unlock key of managers; empty if they are not locked.
pub(crate) fn unlock_key_out(cluster: &v1::Cluster) -> UnlockKey {
    UnlockKey { unlock_key: unlock_key::text(&cluster.unlock_key) }
}
