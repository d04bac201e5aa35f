//! Reports the images of which the store has discarded a damaged layer, and pulls those of tasks again. Images that no
//! registry has are replaced on the nodes that keep their copies: see [`super::requests`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_common::timer;
use skep_image::{Image, Reference};
use skep_proto::v1::ImageFault;
use skep_proto::v1::node_fault::Kind;
use skep_registry::Credentials;
use tokio::sync::watch;

use super::arrivals::Transfer;
use super::{FetchError, Images, fetch_from_registry};
use crate::assignments::Assignments;
use crate::facts::{Facts, FaultSource};

/// Each round reads the record of each image. The damage is not urgent, because containers use the unpacked files.
const INTERVAL: Duration = Duration::from_secs(60);
/// The most images in a report. Managers store no more.
const MAX_REPORTED: usize = 32;

/// Runs until it is dropped.
pub(crate) async fn watch(images: Arc<Images>, facts: Facts, assigned: watch::Receiver<Arc<Assignments>>) {
    loop {
        let store = Arc::clone(images.registries.store());
        let found = tokio::task::spawn_blocking(move || store.damaged_images()).await;
        // The monitor reports a disk that can't be read.
        let damaged = found.ok().and_then(Result::ok).unwrap_or_default();
        let names = damaged.iter().take(MAX_REPORTED).map(display_name).collect();
        let fault = (!damaged.is_empty()).then_some(Kind::Image(ImageFault { names }));
        facts.set_faults(FaultSource::Images, fault);
        if !damaged.is_empty() {
            let used = images_of_tasks(&assigned.borrow());
            for (pinned, auth) in used {
                if let Err(error) = Box::pin(repair(&images, &pinned, &auth)).await {
                    tracing::warn!(image = pinned, %error, "failed to pull a damaged image again");
                }
            }
        }
        tokio::time::sleep_until(timer::aligned(timer::epoch(), Instant::now(), INTERVAL).into()).await;
    }
}

fn display_name(image: &Image) -> String {
    image.references.first().or(image.digests.first()).unwrap_or(&image.id).clone()
}

/// The credentials for each image.
fn images_of_tasks(assignments: &Assignments) -> BTreeMap<String, String> {
    let specs = assignments.tasks().filter_map(|task| task.spec.as_ref()?.container.as_ref());
    specs.map(|spec| (skep_proto::image::pinned(spec), spec.registry_auth.clone())).collect()
}

/// Pulls an image if it lacks a layer and a registry has it.
async fn repair(images: &Images, pinned: &str, auth: &str) -> Result<(), FetchError> {
    let (name, credentials) = (Reference::parse(pinned)?, Credentials::from_header(auth)?);
    let (store, key) = (Arc::clone(images.registries.store()), pinned.to_owned());
    let needs_pull = move || matches!((store.has_layer_blobs(&key), store.built_here(&key)), (Ok(false), Ok(None)));
    // A tag may name another image by now.
    if name.digest().is_none() || !tokio::task::spawn_blocking(needs_pull).await? {
        return Ok(());
    }
    let registries = images.registries_for(&images.trust(pinned).await);
    fetch_from_registry(&registries, &name, &credentials, &Transfer::default()).await
}
