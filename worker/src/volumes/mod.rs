//! Connects the volumes of this node to the managers: passes their claims to the engine, applies their plans for
//! backups, and reports which named volumes the node has.

mod sizes;

use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use skep_common::labels::BackupPlan;
use skep_engine::{LastBackup, TaskContainer, VolumeClaims, VolumeInventory, Volumes};
use skep_lifecycle::volume::DATA_VERSION_INTERVAL;
use skep_proto::time::{NS_PER_SECOND, UnixTime};
use skep_proto::v1::{MountType, NodeVolumes, VolumeClaim, VolumeFacts};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::assignments::Assignments;
use crate::facts::Facts;
use sizes::Sizes;

/// Time between two checks whether the directories of claimed volumes are still there.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The same without claims, when only the free space can change unnoticed.
const SPACE_INTERVAL: Duration = Duration::from_secs(60);
/// Smaller changes of the free space are not reported, in bytes. On a full disk, each write changes it by a tenth.
const SPACE_STEP: u64 = 64 << 20;
/// Size limit of a report in bytes. It is enough for some thousand volumes.
const MAX_REPORT_BYTES: usize = 350 << 10;
/// The most copies from before moves in a report, and the most incomplete ones. Each take at most a fifth of it.
const MAX_RETAINED: usize = 256;
/// The most anonymous volumes of ended tasks in a report. They take at most a tenth of it.
const MAX_LEFT: usize = 256;
/// Time between two checks whether such volumes have expired.
const EXPIRY_INTERVAL: Duration = Duration::from_hours(1);
/// How long the first report of a new daemon waits for the disk.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time of a backup is reported to the minute, because a schedule may be much shorter.
const MINUTE_NS: i64 = 60 * NS_PER_SECOND;

/// What the managers expect of this node's volumes. `None`: no manager has said it yet.
pub(crate) fn claims(assignments: &Assignments, containers: &[Arc<TaskContainer>]) -> Option<VolumeClaims> {
    let listed = assignments.node()?.volumes.iter();
    let mut claims: VolumeClaims = listed.map(|claim| (claim.name.clone(), claim.clone())).collect();
    // Managers have no objects for the volumes of global jobs, nor for names that depend on the node.
    let mounts = containers.iter().flat_map(|task| &task.container.spec).flat_map(|spec| &spec.mounts);
    for mount in mounts.filter(|mount| mount.r#type() == MountType::Volume && !mount.source.is_empty()) {
        let unlisted = || VolumeClaim { name: mount.source.clone(), ..VolumeClaim::default() };
        claims.entry(mount.source.clone()).or_insert_with(unlisted).needed = true;
    }
    Some(claims)
}

/// Reports the volumes after each change. No facts are sent before the first result: managers would forget the volumes.
pub(crate) fn report(volumes: Volumes, facts: Facts) -> impl Future<Output = ()> + Send + 'static {
    let hold = facts.hold();
    volumes.set_reported(Some(0));
    async move {
        let (inventories, sizes) = (watch::Sender::new(Arc::default()), watch::Sender::new(Sizes::new()));
        let mut first = inventories.subscribe();
        let release = async move {
            drop(tokio::time::timeout(FIRST_REPORT_TIMEOUT, first.changed()).await);
            drop(hold);
        };
        let measure = sizes::measure(&volumes, inventories.subscribe(), &sizes);
        tokio::join!(
            release,
            measure,
            advance_data_versions(&volumes),
            review_anonymous(&volumes),
            follow(&volumes, &facts, &inventories, sizes.subscribe())
        );
    }
}

/// Advances the data versions. Apart from `follow`, so that no report waits for a write.
async fn advance_data_versions(volumes: &Volumes) {
    let (mut changes, mut due) = (volumes.changes(), Instant::now() + DATA_VERSION_INTERVAL);
    loop {
        let is_due = Instant::now() >= due;
        if is_due {
            due = Instant::now() + DATA_VERSION_INTERVAL;
        }
        volumes.advance_data_versions(is_due).await;
        let has_claims = volumes.claims().is_some_and(|claims| !claims.is_empty());
        tokio::select! {
            _ = changes.changed() => {}
            () = tokio::time::sleep_until(due), if has_claims => {}
        }
    }
}

/// Apart from `follow`, because it reads whole volumes.
async fn review_anonymous(volumes: &Volumes) {
    let mut changes = volumes.changes();
    loop {
        volumes.review_anonymous().await;
        drop(tokio::time::timeout(EXPIRY_INTERVAL, changes.changed()).await);
    }
}

async fn follow(
    volumes: &Volumes,
    facts: &Facts,
    inventories: &watch::Sender<Arc<VolumeInventory>>,
    mut sizes: watch::Receiver<Sizes>,
) {
    let mut free_bytes: Option<u64> = None;
    let mut changes = volumes.changes();
    loop {
        let change = *changes.borrow_and_update();
        let Ok(inventory) = volumes.inventory().await else { return };
        // Each new value is a log entry.
        if free_bytes
            .zip(inventory.free_bytes)
            .is_none_or(|(reported, now)| reported.abs_diff(now) > SPACE_STEP.max(reported / 10))
        {
            free_bytes = inventory.free_bytes;
        }
        let described = NodeVolumes { free_bytes, ..describe(&inventory, &sizes.borrow_and_update()) };
        facts.update(|facts| facts.volumes = Some(described));
        let claims = volumes.claims().unwrap_or_default();
        apply_plans(volumes, &inventory, &claims).await;
        inventories.send_replace(Arc::new(inventory));
        let confirm = async {
            facts.delivered().await;
            volumes.set_reported(Some(change));
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = confirm => {}
            _ = changes.changed() => {}
            _ = sizes.changed() => {}
            () = tokio::time::sleep(if claims.is_empty() { SPACE_INTERVAL } else { CHECK_INTERVAL }) => {}
        }
    }
}

/// Gives volumes the plans for backups that have changed in their services, or that they had on another node.
async fn apply_plans(volumes: &Volumes, inventory: &VolumeInventory, claims: &VolumeClaims) {
    for name in inventory.present.iter().map(|volume| &volume.record.name) {
        if let Some(claim) = claims.get(name).filter(|claim| claim.backup_pending)
            && let Err(error) = volumes.set_backup_labels(name, claim.backup_labels.clone()).await
        {
            tracing::warn!(volume = name, %error, "the volume's backup settings can't be updated");
        }
    }
}

fn describe(inventory: &VolumeInventory, sizes: &Sizes) -> NodeVolumes {
    let left = inventory.left.clone().into_iter().take(MAX_LEFT).collect();
    let mut report = NodeVolumes { removed: inventory.removed.clone(), left, ..NodeVolumes::default() };
    for (name, (time, version)) in inventory.retained.iter().take(MAX_RETAINED) {
        report.retained.insert(name.clone(), time.as_ns());
        report.retained_versions.extend(version.map(|version| (name.clone(), version)));
    }
    report.incomplete = inventory.incomplete.iter().take(MAX_RETAINED).cloned().collect();
    let mut bytes = report.encoded_len();
    for volume in &inventory.present {
        let (record, usage) = (&volume.record, sizes.get(&volume.record.name));
        let LastBackup { good, attempt, has_failed } = &volume.backup;
        let has_target = BackupPlan::has_target(&record.labels);
        let facts = VolumeFacts {
            size_bytes: usage.map(|usage| usage.size),
            changed_ns: usage.map_or(0, |usage| usage.changed.as_ns()),
            shared: record.is_shared(),
            backup_labels: BackupPlan::labels(&record.labels),
            backup_ns: good.as_ref().map_or(0, |good| good.started_ns) / MINUTE_NS * MINUTE_NS,
            backup_failed: *has_failed,
            backup_attempt_ns: has_target.then(|| attempt.map_or(0, UnixTime::as_ns)),
            own_backup: good.clone().filter(|good| BackupPlan::is_target(&record.labels, &good.target)),
            created_ns: record.created_ns,
            stack: record.labels.get(skep_proto::STACK_LABEL).map(|stack| format!("{stack:.64}")).unwrap_or_default(),
            is_plain: record.options.is_empty(),
            data_version: record.data_version,
            subvolume: volume.subvolume.clone().unwrap_or_default(),
        };
        // The entry of the map has a few bytes of its own.
        bytes += record.name.len() + facts.encoded_len() + 8;
        if bytes > MAX_REPORT_BYTES {
            report.partial = true;
            break;
        }
        report.present.insert(record.name.clone(), facts);
    }
    report
}

#[cfg(test)]
mod tests {
    use skep_engine::PresentVolume;
    use skep_proto::v1::LocalVolume;

    use super::*;

    #[test]
    fn a_report_that_would_be_too_large_says_that_it_is_partial() {
        for (count, partial) in [(100, false), (10_000, true)] {
            let volume = |number: usize| PresentVolume {
                record: Arc::new(LocalVolume { name: format!("{number:0>60}"), ..LocalVolume::default() }),
                is_open: false,
                subvolume: None,
                backup: LastBackup::default(),
            };
            let inventory = VolumeInventory { present: (0..count).map(volume).collect(), ..VolumeInventory::default() };
            let report = describe(&inventory, &Sizes::new());
            assert_eq!((report.partial, report.present.len() < count), (partial, partial));
            assert!(report.encoded_len() <= MAX_REPORT_BYTES);
        }
    }
}
