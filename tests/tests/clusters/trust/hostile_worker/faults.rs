//! The faults that n3 reports.

use anyhow::{Result, ensure};
use skep_proto::v1::node_fault::Kind;
use skep_proto::v1::{self, DiskState, NodeFacts, NodeFault};
use skep_tests::eventually;
use skep_tests::status::findings;

use super::Scene;
use super::impostor::ESCAPES;

pub(super) fn faults_describe_only_the_own_node(scene: &Scene) -> Result<()> {
    let (n2, error) = (scene.ok("node inspect --format {{.ID}} n2")?, || ESCAPES.repeat(100));
    let db = scene.ok("service inspect --format {{.ID}} db")?;
    let extreme = v1::VolumeFacts { size_bytes: Some(u64::MAX), backup_ns: i64::MIN, ..Default::default() };
    let facts = |kinds: Vec<Kind>| NodeFacts {
        id: n2.clone(),
        faults: kinds.into_iter().map(|kind| NodeFault { since_ns: i64::MIN, kind: Some(kind) }).collect(),
        images: vec![v1::ImageAnswer { request_id: error(), error: error() }; 3],
        floating: Some(v1::FloatingReport { held_address: error(), error: error() }),
        volumes: Some(v1::NodeVolumes {
            present: [error(), "a".into()].into_iter().map(|name| (name, extreme.clone())).collect(),
            removed: vec![error()],
            partial: false,
            retained: [(error(), i64::MAX)].into(),
            retained_versions: [(error(), extreme.data_version.unwrap_or_default())].into(),
            left: [(error(), error())].into(),
            incomplete: vec![error()],
            free_bytes: Some(u64::MAX),
            restored: true,
        }),
        ..NodeFacts::default()
    };
    let requests = || v1::RequestFault { status: u32::MAX, failures: u32::MAX, route: error(), ..Default::default() };
    let consumer = |kind: v1::DiskConsumerKind, name: String, task_id: String| v1::DiskConsumer {
        kind: kind.into(),
        name,
        task_id,
        used: u64::MAX,
        growth: u64::MAX,
        partial: true,
    };
    let consumers = vec![
        consumer(v1::DiskConsumerKind::WritableLayer, String::new(), scene.db.task.clone()),
        consumer(v1::DiskConsumerKind::Logs, error(), String::new()),
        consumer(v1::DiskConsumerKind::Volume, error(), String::new()),
        consumer(v1::DiskConsumerKind::PoolHeadroom, error(), String::new()),
        consumer(v1::DiskConsumerKind::Volume, "a".into(), String::new()),
    ];
    let huge = Kind::Network(v1::NetworkFault { error: "a".repeat(3 << 19) });
    ensure!(scene.impostor.report_facts(facts(vec![huge])).is_err(), "huge facts were accepted");
    scene.impostor.report_facts(facts(vec![
        Kind::Disk(v1::DiskFault { state: DiskState::Failed.into(), error: error(), consumers, ..Default::default() }),
        Kind::Disk(v1::DiskFault { volume: "a".into(), free: u64::MAX, ..Default::default() }),
        Kind::Limit(v1::LimitFault { container_id: "\x1b[2J".into(), ..Default::default() }),
        Kind::Memory(v1::MemoryFault { available_bytes: u64::MAX, total_bytes: 0 }),
        Kind::Clock(v1::ClockFault { ahead_ns: i64::MIN }),
        Kind::Certificate(v1::CertificateFault { expires_ns: i64::MAX }),
        Kind::Network(v1::NetworkFault { error: error() }),
        Kind::Firewall(v1::FirewallFault { error: error(), advice: error() }),
        Kind::Overlay(v1::OverlayFault {
            node_ids: vec![error()],
            encrypted_node_ids: vec![error(); 40],
            isolated: true,
        }),
        Kind::Requests(v1::RequestFault { service_id: error(), ..requests() }),
        Kind::Requests(v1::RequestFault { service_id: db, ..requests() }),
        Kind::Backup(v1::BackupFault { volume: "a".into(), at_ns: i64::MIN, error: error() }),
    ]))?;
    let found = eventually("the faults", || {
        let found = findings(&scene.cluster.lab, "n1")?;
        ensure!(found.iter().any(|finding| finding.kind == "disk-error" && finding.object == "n3"), "{found:?}");
        Ok(found)
    })?;
    ensure!(found.iter().all(|finding| finding.object != "n2"), "{found:?}");
    ensure!(found.iter().all(|finding| finding.kind != "disk-usage" || finding.object == "a"), "{found:?}");
    scene.shown("status --all")?;
    Ok(scene.impostor.report_facts(facts(Vec::new()))?)
}
