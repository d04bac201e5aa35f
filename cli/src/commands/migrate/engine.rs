//! Takes over what belongs to this machine: images, volumes, networks and containers.

use std::path::Path;

use anyhow::{Context, Result, bail};
use skep_client::containers::{ListOptions, RemoveOptions};
use skep_client::{Client, Filters};
use skep_migrate::engine::{Container, Engine, Image};
use skep_migrate::takeover::{self, Journal, MovedVolume};

use crate::ui::output::{error_text, line, warning};

/// The advice for images that are not found.
pub(super) const UNKNOWN_IMAGE_STORE: &str = "Docker's images were not found. Those in a registry are pulled when a task needs them; for \
                                              others, while Docker runs: docker save IMAGE | skep load";

/// Gives the images to Skep. An image that can't be taken over is reported, and pulled or copied when a task needs it.
pub(super) fn images(engine: &Engine, data_dir: &Path) -> Result<()> {
    if engine.has_unknown_image_store() {
        warning(UNKNOWN_IMAGE_STORE);
    }
    let store = takeover::open_store(data_dir)?;
    let mut adoption = store.adoption()?;
    let (mut count, mut failed) = (0, 0);
    let unpacked = used_images(engine)?.into_iter();
    let unpacked = unpacked.map(|image| image.and_then(|image| takeover::adopt_image(&mut adoption, &image)));
    let stored = engine.stored_images()?.into_iter();
    let stored = stored.map(|image| image.and_then(|image| takeover::load_image(&store, data_dir, &image)));
    for result in unpacked.chain(stored) {
        match result {
            Ok(()) => count += 1,
            Err(error) => {
                failed += 1;
                warning(&error_text(&error.into()));
            }
        }
    }
    line(format!(
        "Took over {count} images.{}",
        if failed > 0 { format!(" {failed} could not be read.") } else { String::new() }
    ))
}

/// The images that have a name or a container. Others are steps of builds.
pub(super) fn used_images(engine: &Engine) -> Result<Vec<skep_migrate::Result<Image>>> {
    let containers = engine.containers()?;
    let is_used =
        |image: &Image| !image.names.is_empty() || containers.iter().any(|container| container.image == image.id);
    Ok(engine.images()?.into_iter().filter(|image| image.as_ref().map_or(true, is_used)).collect())
}

/// Ends the containers that Docker left running: two containers must never write to one volume.
pub(super) fn end_containers(engine: &Engine) -> Result<()> {
    let running = takeover::running(engine);
    if running.is_empty() {
        return Ok(());
    }
    let count = running.len();
    let left = takeover::end(running);
    if !left.is_empty() {
        let ids: Vec<&str> = left.iter().map(|container| &container.id[..12.min(container.id.len())]).collect();
        bail!(
            "these containers of Docker can't be ended: {}; restart the machine and repeat the command",
            ids.join(", ")
        );
    }
    line(format!("Ended {count} containers that Docker left running."))
}

/// Creates the volumes, and moves their content.
pub(super) async fn volumes(
    client: &Client,
    engine: &Engine,
    journal: &mut Journal,
    data_dir: &Path,
    copy: bool,
) -> Result<()> {
    let mut count = 0;
    for volume in engine.volumes()? {
        if !volume.is_local() {
            warning(&format!("volume {} has the driver {}, which Skep does not have", volume.name, volume.driver));
            continue;
        }
        if journal.volumes.iter().any(|moved| moved.name == volume.name) {
            continue;
        }
        let is_new = client.volumes().get(&volume.name).await.is_err_and(|error| error.is_not_found());
        let created = client.volumes().create(&volume.request()).await?;
        count += 1;
        let Some(original) = volume.content.filter(|_| volume.options.is_empty()) else { continue };
        let current = created.mountpoint.into();
        let moved = MovedVolume { name: volume.name, original, current, pending: false };
        journal.volumes.push(MovedVolume { pending: true, ..moved.clone() });
        journal.write(data_dir)?;
        if let Err(error) = takeover::move_volume(&moved.original, &moved.current, copy) {
            // Remove the new volume, or `--undo` would leave it empty. The error of the move is reported, even if the
            // removal fails too.
            if is_new {
                let _ = client.volumes().remove(&moved.name, false).await;
            }
            return Err(error).with_context(|| format!("failed to migrate Docker volume {}", moved.name));
        }
        journal.volumes.pop();
        journal.volumes.push(moved);
        journal.write(data_dir)?;
    }
    journal.write(data_dir)?;
    line(format!("Took over {count} volumes."))
}

/// Removes Docker's firewall rules and links.
pub(super) async fn clean_up(engine: &Engine, exec_root: &Path) -> Result<()> {
    let networks = engine.networks()?;
    let bridges: Vec<String> = networks.iter().map(skep_migrate::engine::Network::bridge).collect();
    let firewall = takeover::remove_firewall(&bridges)?;
    let links = takeover::remove_links(engine, &networks, exec_root).await?;
    line(format!("Removed {} firewall rules and {} bridges of Docker.", firewall.removed, links.len()))?;
    for rule in &firewall.kept {
        warning(&format!("your own firewall rule stays, and applies to the containers of Skep: {rule}"));
    }
    Ok(())
}

/// Creates the networks and containers of users. Returns those that were not created, with the reasons.
pub(super) async fn networks_and_containers(
    client: &Client,
    engine: &Engine,
    journal: &mut Journal,
    data_dir: &Path,
) -> Result<Vec<String>> {
    let mut failed = Vec::new();
    for network in engine.networks()?.into_iter().filter(|network| !network.is_predefined()) {
        if journal.networks.contains(&network.name) {
            continue;
        }
        match client.networks().create(&network.request()).await {
            Ok(_) => journal.networks.push(network.name),
            Err(error) => failed.push(format!("network {}: {}", network.name, error_text(&error.into()))),
        }
        journal.write(data_dir)?;
    }
    let local = ListOptions { filters: Filters::by("scope", "local"), all: true, limit: None };
    let existing = client.containers().list(&local).await.unwrap_or_default();
    let exists = |name: &str| {
        let mut names = existing.iter().flat_map(|container| &container.names).flatten();
        names.any(|other| other.trim_start_matches('/') == name)
    };
    let mut count = 0;
    for mut container in engine.containers()?.into_iter().filter(|container| !container.is_task) {
        if exists(&container.name) {
            continue;
        }
        match create(client, &mut container).await {
            Ok(id) => {
                count += 1;
                journal.containers.push(id);
                journal.write(data_dir)?;
            }
            Err(error) => failed.push(format!("container {}: {}", container.name, error_text(&error))),
        }
    }
    if count + journal.networks.len() > 0 {
        line(format!("Created {} networks and {count} containers.", journal.networks.len()))?;
    }
    Ok(failed)
}

/// Creates a container with the same settings, and starts it if it ran. Removes it if that fails. Returns its id.
async fn create(client: &Client, container: &mut Container) -> Result<String> {
    // The name may belong to a newer image by now, such as the next major version of a database.
    let id_of = async |image: &str| client.images().id(image).await.ok();
    let own = id_of(&container.image).await;
    if own.is_some() && own != id_of(container.image_name()).await {
        container.pin_image();
    }
    let id = client.containers().recreate(&container.name, &container.request).await?.id;
    let complete = async {
        for (network, settings) in &container.networks {
            client.networks().connect(network, &id, settings).await?;
        }
        if container.is_started { client.containers().start(&id).await } else { Ok(()) }
    };
    if let Err(error) = complete.await {
        // The first error is more useful than an error of the removal.
        let _ = client.containers().remove(&id, RemoveOptions { force: true, volumes: false }).await;
        return Err(error.into());
    }
    Ok(id)
}
