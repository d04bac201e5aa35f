//! Measures the volumes for reports. A measurement reads all directories of a volume, and each new value is written to
//! the managers' log, so both are rare. A volume that nothing uses is measured once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_engine::{ContentUsage, VolumeInventory, Volumes};
use tokio::sync::watch;
use tokio::time::Instant;

/// The pause after a container has started or ended. It doubles with each measurement, up to [`MAX_PAUSE`].
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(600);
/// A pause is at least this many times as long as the measurement before it.
const PAUSE_PER_WORK: u32 = 200;
/// For a volume with very many files, the pauses grow beyond [`MAX_PAUSE`], to this many times a measurement.
const STEADY_PAUSE_PER_WORK: u32 = 5000;
/// The time of the last change of a volume in use is reported again when it has advanced by this much.
const CHANGE_STEP: Duration = Duration::from_secs(3600);

/// The reported values by the name of the volume.
pub(super) type Sizes = BTreeMap<String, ContentUsage>;

/// When a volume is measured.
#[derive(Debug)]
struct Pace {
    /// `None`: its content does not change.
    due: Option<Instant>,
    /// Not before this moment, whatever happens.
    earliest: Instant,
    pause: Duration,
}

/// Keeps `sizes` up to date, one volume at a time.
pub(super) async fn measure(
    volumes: &Volumes,
    mut inventories: watch::Receiver<Arc<VolumeInventory>>,
    sizes: &watch::Sender<Sizes>,
) {
    let mut paces: BTreeMap<String, Pace> = BTreeMap::new();
    loop {
        let (inventory, now) = (Arc::clone(&inventories.borrow_and_update()), Instant::now());
        // A server that does not answer would block the measurement.
        let local = inventory.present.iter().filter(|volume| !volume.record.is_shared());
        let open: BTreeMap<&str, bool> = local.map(|volume| (volume.record.name.as_str(), volume.is_open)).collect();
        paces.retain(|name, _| open.contains_key(name.as_str()));
        sizes.send_if_modified(|sizes| {
            sizes.retain(|name, _| open.contains_key(name.as_str()));
            false
        });
        let touched = volumes.take_touched();
        for name in open.keys() {
            let pace =
                paces.entry((*name).to_owned()).or_insert(Pace { due: Some(now), earliest: now, pause: MIN_PAUSE });
            if touched.contains(*name) {
                let soon = (now + MIN_PAUSE).max(pace.earliest);
                (pace.due, pace.pause) = (Some(pace.due.map_or(soon, |due| due.min(soon))), MIN_PAUSE);
            }
        }
        for (name, pace) in paces.iter_mut().filter(|(_, pace)| pace.due.is_some_and(|due| due <= now)) {
            let (began, is_open) = (Instant::now(), open.get(name.as_str()) == Some(&true));
            match volumes.usage(name).await {
                Ok(usage) => {
                    _ = sizes.send_if_modified(|sizes| {
                        let is_new =
                            sizes.get(name).is_none_or(|reported| is_worth_reporting(*reported, usage, is_open));
                        if is_new {
                            sizes.insert(name.clone(), usage);
                        }
                        is_new
                    })
                }
                Err(error) => tracing::debug!(volume = name, %error, "the volume can't be measured"),
            }
            pace.earliest = Instant::now() + began.elapsed() * PAUSE_PER_WORK;
            pace.pause = (pace.pause * 2).min(MAX_PAUSE.max(began.elapsed() * STEADY_PAUSE_PER_WORK));
            pace.due = is_open.then(|| (Instant::now() + pace.pause).max(pace.earliest));
        }
        let next = paces.values().filter_map(|pace| pace.due).min();
        tokio::select! {
            changed = inventories.changed() => if changed.is_err() { return },
            () = tokio::time::sleep_until(next.unwrap_or(now)), if next.is_some() => {}
        }
    }
}

/// The last values of a volume are exact, because users choose between copies by them. Those of a volume in use are
/// not.
fn is_worth_reporting(reported: ContentUsage, measured: ContentUsage, is_open: bool) -> bool {
    if !is_open {
        return reported != measured;
    }
    reported.size.abs_diff(measured.size) > reported.size / 10
        || measured.changed.since(reported.changed) >= CHANGE_STEP
}

#[cfg(test)]
mod tests {
    use skep_proto::time::UnixTime;

    use super::*;

    #[test]
    fn a_volume_that_is_written_steadily_is_reported_once_an_hour() {
        let usage =
            |size, minutes: u64| ContentUsage { size, changed: UnixTime::EPOCH + Duration::from_secs(minutes * 60) };
        for (measured, is_open, expected) in [
            (usage(1000, 0), false, false),
            (usage(1000, 1), false, true),
            (usage(1090, 59), true, false),
            (usage(1000, 60), true, true),
            (usage(1110, 1), true, true),
            (usage(0, 1), true, true),
        ] {
            assert_eq!(
                is_worth_reporting(usage(1000, 0), measured, is_open),
                expected,
                "{measured:?}, open: {is_open}"
            );
        }
    }
}
